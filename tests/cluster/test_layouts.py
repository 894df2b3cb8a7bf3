"""Calls in every state across failovers, and with anycast, on real nodes in network namespaces."""

import shutil

import pytest

from tests.support.servers.load_runs import run

pytestmark = pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")


def count_cases(layout, *options):
    report = run("reliability.layouts", "--quick", "--ping-interval=1", "--seed=1", "--layouts", layout, *options)
    return report[layout]["cases"]


def test_all_calls_complete_after_a_move_and_after_a_failback():
    assert count_cases("pair", "--scenarios", "call", "states", "--faults", "move", "failback") == 24


def test_all_calls_complete_if_each_datagram_reaches_a_random_node_and_one_crashes():
    options = "--nodes=3", "--routing=random", "--faults", "power cut"
    assert count_cases("anycast", *options, "--scenarios", "call", "states") == 12


def test_consecutive_messages_may_reach_different_nodes():
    options = "--nodes=3", "--routing=alternating", "--strict", "--repeat=3", "--faults=none"
    assert count_cases("anycast", *options, "--scenarios", "messages", "push") == 21


def test_anchored_call_is_transferred_to_a_ringing_call_of_another_site():
    assert count_cases("sites", "--scenarios", "semi-attended", "--faults=none") >= 2
