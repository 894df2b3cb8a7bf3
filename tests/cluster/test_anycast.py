"""Anycast: all nodes share one address, and each datagram reaches a random node."""

import pytest

from tests.support.servers.load_runs import run


@pytest.mark.parametrize("arguments", [[], ["--nodes", "3", "--lose"]], ids=["two nodes", "three nodes, one crashes"])
def test_all_calls_complete_with_anycast(arguments):
    report = run("reliability.anycast", "--calls", "28", "--seed", "1", *arguments)
    assert report["ended"] == 28


def test_consecutive_messages_may_reach_different_nodes():
    run("reliability.anycast_siblings", "--nodes", "3", "--rounds", "3")
