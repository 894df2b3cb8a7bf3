"""Failover and network faults with real nodes in network namespaces."""

import pytest

from loadtests.nodes.servers import parse_last_json_line
from tests.support.servers.load_runs import run, run_unchecked


def test_blf_state_is_correct_after_failover():
    """No watcher resubscribes, and some calls end while no node is active."""
    arguments = ["--only", "node", "--phones", "60", "--rate", "5", "--pause", "2", "--bar", "30"]
    report = run("reliability.blf_faults", *arguments)
    assert (report["lit"], report["wrong"], [*report["longest_s"]]) == (0, 0, ["node"])


# -- Link faults neither lose confirmed bindings nor restore removed ones -------------------------


def test_three_nodes_lose_nothing():
    """The faults are packet loss, cut links, killed processes and frozen nodes."""
    arguments = ["everything", "--seconds", "5", "--seed", "1"]
    _, output = run_unchecked("reliability.faults", *arguments)
    report = parse_last_json_line([line.partition(" ")[2] for line in output.splitlines()])
    assert report["acknowledged"] > 400
    assert (report["lost"], report["resurrected"], report["refused"]) == (0, 0, 0), report["tales"]
    assert report["equal_after_load_s"] is not None
    assert report["table_clean"]
    assert not report["internal_errors"]


# -- Two real nodes never exceed a carrier's concurrent call limit --------------------------------


@pytest.mark.parametrize("limit", ["1", "30"])
def test_two_nodes_never_exceed_carrier_call_limit(limit):
    arguments = ["--brief", "--attempts", "200", "--seconds", "1", "--limit", limit]
    report = run("reliability.trunks", *arguments)
    assert [result["most"] for result in report["rounds"].values()] == [report["limit"]] * 2
