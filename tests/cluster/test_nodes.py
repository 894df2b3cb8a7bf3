"""Failover and network faults with real nodes in network namespaces."""

import json

import pytest

from loadtests.nodes.servers import parse_last_json_line


@pytest.mark.parametrize("how", ["move", "return"])
def test_all_calls_complete_after_failover(how, perform):
    words = ["--calls", "15", "--lifetime", "8", "--how", how, "--seed", "1"]
    done = perform("loadtests.reliability.failover", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["records"] == report["answered"] + report["cancelled"] == 15


def test_blf_state_is_correct_after_failover(perform):
    """No watcher resubscribes, and some calls end while no node is active."""
    words = ["--only", "node", "--phones", "60", "--rate", "5", "--pause", "2", "--bar", "30"]
    done = perform("loadtests.reliability.blf_faults", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["lit"], report["wrong"], [*report["longest_s"]]) == (0, 0, ["node"])


# -- Link faults neither lose confirmed bindings nor restore removed ones -------------------------


def test_three_nodes_lose_nothing(perform):
    """The faults are packet loss, cut links, killed processes and frozen nodes."""
    words = ["everything", "--seconds", "5", "--seed", "1"]
    done = perform("loadtests.reliability.faults", *words)
    found = parse_last_json_line([line.partition(" ")[2] for line in done.stdout.splitlines()])
    assert found["acknowledged"] > 400
    assert (found["lost"], found["resurrected"], found["refused"]) == (0, 0, 0), found["tales"]
    assert found["equal_after_load_s"] is not None
    assert found["table_clean"]
    assert not found["internal_errors"]


# -- Two real nodes never exceed a carrier's concurrent call limit --------------------------------


@pytest.mark.parametrize("limit", ["1", "30"])
def test_two_nodes_never_exceed_carrier_call_limit(perform, limit):
    words = ["--brief", "--attempts", "200", "--seconds", "1", "--limit", limit]
    done = perform("loadtests.reliability.trunks", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert [each["most"] for each in report["rounds"].values()] == [report["limit"]] * 2
