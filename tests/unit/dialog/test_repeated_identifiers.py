"""A call that repeats the Call-ID, tag, branch and CSeq of another keeps its own record and CDR on anycast nodes."""

from __future__ import annotations

from itertools import product

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.duplicate_cdrs import select_best_cdrs
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.errors import PolicyAborted
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.cluster.dialog_node import WALL_MS, Node

EVERY_VERSION = 1 << 63


class BillingSweep(DialogSweep):
    def on_ongoing_dialog_timer(self, dialog):
        """Do nothing, because the tests end their calls."""

    def clean_up_ended_dialog(self, dialog):
        self.cdrs.append(build_cdr(dialog.record()))
        super().clean_up_ended_dialog(dialog)


class Anycast:
    """Two nodes that purge their tombstones as early as they may."""

    def __init__(self, directory):
        self.nodes, self.cdrs, self.is_split = [Node(directory, 1), Node(directory, 2)], [], False
        for node in self.nodes:
            rules = DialogTrackingSettings(node_id=node.number, replicated=True, is_anycast_cluster=True)
            page = SharedClusterState.create(None, node.number, [])
            node.store = DialogStore(node.table, node.store.profiles, rules, HybridClock(), node.store.counters, page)
            node.store.set_time(WALL_MS)
            node.tracker = DialogTracker(node.store)
            node.table.set_opensips_hash_size(4_096)
            node.sweep = BillingSweep(node.tracker)
            node.sweep.cdrs = self.cdrs

    def wait(self, seconds):
        for _ in range(seconds):
            for node, other in () if self.is_split else (self.nodes, self.nodes[::-1]):
                node.replicate_all_from(other)
            for node in self.nodes:
                node.sweep.sweep_tombstones(0 if self.is_split else EVERY_VERSION, EVERY_VERSION)
                node.pass_time(1_000)
                node.sweep.process_due_dialogs()

    def connect(self, index, tag):
        """Establish a call through a node, and return a function that ends it there."""
        tracker = self.nodes[index].tracker
        call = tracker.create(invite(), b"s:1")
        assert call.join_profile(b"all", b"", 0)
        call.on_answer(response(200, tag), b"s:2", b"192.0.2.2:5060")

        def match():
            return tracker.match_dialog(in_dialog_request(b"BYE", 2, b"a", tag), call.did)

        match().on_ack(True)
        return lambda: match().on_bye_response(2, 200)

    def billed(self):
        self.is_split = False
        self.wait(60)
        merged = [self.cdrs[position] for position in select_best_cdrs(self.cdrs)]
        assert len({cdr["did"] for cdr in merged}) == len(merged)
        assert [(node.table.count, node.profile_size()) for node in self.nodes] == [(0, 0)] * 2
        return {cdr["callee_tag"]: cdr["duration"] for cdr in merged}


@pytest.fixture
def anycast(tmp_path):
    return Anycast(tmp_path)


@pytest.mark.parametrize(("delay_s", "index", "is_split"), [*product((33, 37, 200), (0, 1), (False, True))])
def test_calls_in_succession_are_all_billed(anycast, delay_s, index, is_split):
    anycast.is_split = is_split
    for number, (node, seconds) in enumerate([(0, 1), (index, 20), (0, 3)]):
        hang_up = anycast.connect(node, b"%d" % number)
        anycast.wait(seconds)
        hang_up()
        anycast.wait(delay_s - seconds)
    assert anycast.billed() == {"0": 1, "1": 20, "2": 3}


@pytest.mark.parametrize(("index", "is_split", "order"), [*product((0, 1), (False, True), (1, -1))])
def test_concurrent_calls_are_all_billed_and_counted(anycast, index, is_split, order):
    anycast.is_split, hang_ups = is_split, []
    for number, node in enumerate((0, index, 0)):
        hang_ups.append(anycast.connect(node, b"%d" % number))
        anycast.wait(40)
    anycast.is_split = False
    anycast.wait(5)
    assert [node.profile_size() for node in anycast.nodes] == [3, 3]
    for hang_up in hang_ups[::order]:
        hang_up()
        anycast.wait(10)
    assert anycast.billed() == {"0": 135 - 10 * order, "1": 95, "2": 55 + 10 * order}


def test_late_retransmission_starts_no_call_even_after_the_cdr(anycast):
    hang_up = anycast.connect(0, b"0")
    anycast.wait(1)
    hang_up()
    anycast.wait(20)
    for node in anycast.nodes:
        with pytest.raises(PolicyAborted):
            node.tracker.create(invite(), b"s:1")


@pytest.mark.parametrize("delay_s", [0, 31])
def test_retransmission_that_the_other_node_routes_in_a_split_is_the_same_call(anycast, delay_s):
    anycast.is_split = True
    anycast.nodes[0].tracker.create(invite(), b"s:1")
    anycast.wait(delay_s)
    hang_up = anycast.connect(1, b"b")
    anycast.wait(7)
    hang_up()
    assert anycast.billed() == {"b": 7}
