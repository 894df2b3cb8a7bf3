"""Failover and network faults with real nodes in network namespaces."""

import json

import pytest

from loadtests.nodes.servers import parse_last_json_line


@pytest.mark.parametrize("fault", ["move", "return"])
def test_all_calls_complete_after_failover(fault, run_load_test):
    arguments = ["--calls", "15", "--lifetime", "8", "--how", fault, "--seed", "1"]
    done = run_load_test("loadtests.reliability.failover", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["records"] == report["answered"] + report["cancelled"] == 15


def test_blf_state_is_correct_after_failover(run_load_test):
    """No watcher resubscribes, and some calls end while no node is active."""
    arguments = ["--only", "node", "--phones", "60", "--rate", "5", "--pause", "2", "--bar", "30"]
    done = run_load_test("loadtests.reliability.blf_faults", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["lit"], report["wrong"], [*report["longest_s"]]) == (0, 0, ["node"])


# -- Link faults neither lose confirmed bindings nor restore removed ones -------------------------


def test_three_nodes_lose_nothing(run_load_test):
    """The faults are packet loss, cut links, killed processes and frozen nodes."""
    arguments = ["everything", "--seconds", "5", "--seed", "1"]
    done = run_load_test("loadtests.reliability.faults", *arguments)
    report = parse_last_json_line([line.partition(" ")[2] for line in done.stdout.splitlines()])
    assert report["acknowledged"] > 400
    assert (report["lost"], report["resurrected"], report["refused"]) == (0, 0, 0), report["tales"]
    assert report["equal_after_load_s"] is not None
    assert report["table_clean"]
    assert not report["internal_errors"]


# -- Two real nodes never exceed a carrier's concurrent call limit --------------------------------


@pytest.mark.parametrize("limit", ["1", "30"])
def test_two_nodes_never_exceed_carrier_call_limit(run_load_test, limit):
    arguments = ["--brief", "--attempts", "200", "--seconds", "1", "--limit", limit]
    done = run_load_test("loadtests.reliability.trunks", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert [result["most"] for result in report["rounds"].values()] == [report["limit"]] * 2
