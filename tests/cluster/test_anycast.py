"""Anycast: all nodes share one address, and each datagram reaches a random node."""

import json

import pytest


@pytest.mark.parametrize("arguments", [[], ["--nodes", "3", "--lose"]], ids=["two nodes", "three nodes, one crashes"])
def test_all_calls_complete_with_anycast(arguments, run_load_test):
    done = run_load_test("loadtests.reliability.anycast", "--calls", "28", "--seed", "1", *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["ended"] == 28


def test_consecutive_messages_may_reach_different_nodes(run_load_test):
    done = run_load_test("loadtests.reliability.anycast_siblings", "--nodes", "3", "--rounds", "3")
    assert done.returncode == 0, done.stdout + done.stderr
