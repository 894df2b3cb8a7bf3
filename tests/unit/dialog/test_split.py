"""Calls whose messages reach different nodes of a split pair get one CDR with their true times."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import Any

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.clock_steps import SteadyClock
from proxy.dialog.billing.duplicate_cdrs import rank_duplicate_cdr
from proxy.dialog.billing.last_seen import observe_lost_call
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.optional_fields import CALLED_NUMBER_FIELD, FAILED_ATTEMPTS_FIELD, GATEWAYS_TRIED_FIELD
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.replication.placeholder import make_placeholder_for_unreplicated_dialog
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogEvent, EndReason
from proxy.dialog.store import DialogStore
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.shm.shared_cluster_state import (
    PEERS_IN_SYNC,
    PEERS_RESYNC_PENDING,
    SharedClusterState,
)
from proxy.shm.table_integrity import set_intact_since_timestamp_if_unset
from proxy.shm.verdicts import PublishedVerdict, Verdict, read_verdict, write_verdict
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.cluster.dialog_node import KEY, WALL_MS, Node
from tests.support.cluster.peer_states import NODE_ISOLATED, set_peer_state

BOOT_S = 1_000.0  # the monotonic clock at `WALL_MS`


class BillingSweep(DialogSweep):
    """A sweep that collects the CDRs."""

    cdrs: list[Any]

    def on_ongoing_dialog_timer(self, dialog: Dialog) -> None:
        """Do nothing, because the tests end their calls."""

    def clean_up_ended_dialog(self, dialog: Dialog) -> None:
        self.cdrs.append(build_cdr(dialog.record()))
        super().clean_up_ended_dialog(dialog)


class TaggedNode(Node):
    """A node with a sharing tag, a steady clock and a sweep."""

    def __init__(self, directory: Path, number: int, cdrs: list[Any]) -> None:
        super().__init__(directory, number)
        self.page = SharedClusterState.create(None, number, ["vip"])
        rules = DialogTrackingSettings(node_id=number, replicated=True, default_sharing_tag=b"vip")
        parts = self.store.profiles, rules, HybridClock(), self.store.counters, self.page
        self.store = DialogStore(self.table, *parts)
        self.tracker = DialogTracker(self.store)
        self.sweep = BillingSweep(self.tracker)
        self.sweep.cdrs = cdrs
        self.step_ms = 0
        SteadyClock(self.table).start(WALL_MS, int(BOOT_S * 1_000))

    def set_time(self, seconds: int) -> None:
        self.store.set_time(WALL_MS + 1_000 * seconds + self.step_ms, BOOT_S + seconds)

    def in_dialog(self, did: bytes, tag: bytes = b"b", by_caller: bool = True) -> Dialog:
        """Return the handle to which the call tracker reports an ACK or BYE."""
        tags = (b"a", tag) if by_caller else (tag, b"a")
        dialog = self.tracker.match_dialog(in_dialog_request(b"BYE", 2, *tags), did)
        return dialog or make_placeholder_for_unreplicated_dialog(self.store, b"call-1", b"a", tag, by_caller, did)


class Pair:
    """Two nodes with one call. Node 1 is active, and during a split both are."""

    def __init__(self, directory: Path) -> None:
        self.cdrs: list[Any] = []
        self.nodes = self.one, self.two = [TaggedNode(directory, n, self.cdrs) for n in (1, 2)]
        self.seconds = 0
        self.did = b""
        self.heal()

    def split(self, *states: int) -> None:
        self.is_split = True
        for node, state in zip(self.nodes, states or (PEERS_RESYNC_PENDING,) * 2, strict=True):
            node.page.set_sharing_tag_state(b"vip", 1, True)
            set_peer_state(node.page, state)

    def heal(self, active: int = 1, seconds: int = 0) -> None:
        self.is_split = False
        for node in self.nodes:
            node.page.set_sharing_tag_state(b"vip", 2, node.number == active)
            set_peer_state(node.page, PEERS_IN_SYNC)
            node.set_time(self.seconds)
        self.wait(seconds)

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.seconds += 1
            for node, other in (self.nodes, self.nodes[::-1]):
                node.set_time(self.seconds)
                if not self.is_split:
                    node.replicate_all_from(other)
                node.store.retry_failed_commits(self.seconds)
                node.sweep.process_due_dialogs()

    def ring(self) -> None:
        call = self.one.tracker.create(invite(), b"s:1")
        assert call is not None
        assert call.join_profile(b"all", b"", 0)
        call.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
        self.did = call.did
        self.wait(2)

    def answer(self, node: TaggedNode, tag: bytes = b"b", serving_since_ms: int = 0) -> None:
        """Deliver the 2xx and the ACK to a node, to which the traffic has come since that time."""
        verdict = read_verdict(node.page, b"vip")
        write_verdict(node.page, "vip", PublishedVerdict(Verdict.SOLE, serving_since_ms))
        call = node.tracker.get_dialog(KEY)
        if call is not None:
            call.on_answer(response(200, tag), b"s:2", b"192.0.2.2:5060")
        node.in_dialog(self.did, tag).on_ack(True)
        write_verdict(node.page, "vip", verdict)

    def hang_up(self, node: TaggedNode, by_caller: bool = True, tag: bytes = b"b") -> None:
        node.in_dialog(self.did, tag, by_caller).on_bye_response(2, 200)

    def time_out(self, node: TaggedNode) -> None:
        call = node.dialog()
        call.queue_optional_field_for_next_write(b"refuser", b"no answer")
        call.on_failure(480)

    def billed(self) -> list[tuple[int, float]]:
        """Return the code and duration of each CDR, once nothing is left of the call."""
        for node in self.nodes:
            assert (node.profile_size(), node.table.count_early_and_active()) == (0, (0, 0))
            assert node.table.scan_expired(node.store.wall + 10**6, 0, 64) == ([], 0)
        return [(cdr["code"], cdr["duration"]) for cdr in self.cdrs]


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair(tmp_path)


@pytest.mark.parametrize(
    ("is_known", "answering", "ends", "by_caller", "active"),
    list(product((True, False), (0, 1), (0, 1), (True, False), (1, 2))),
)
def test_call_is_billed_once_whichever_node_sees_each_message(pair, is_known, answering, ends, by_caller, active):
    """A node that has missed the answer times the call out meanwhile."""
    if not is_known:
        pair.split()
    pair.ring()
    pair.split()
    pair.answer(pair.nodes[answering])
    pair.wait(12)
    pair.hang_up(pair.nodes[ends], by_caller)
    pair.wait(11)
    if answering or is_known:
        pair.time_out(pair.nodes[1 - answering])
    pair.wait(40)
    pair.heal(active, 12)
    assert pair.billed() == [(200, 12.0)]
    may_be_retransmission = is_known and answering  # the 2xx has reached the node that did not route the call
    assert pair.cdrs[0].get("inferred") == (["answer"] if may_be_retransmission else None)
    assert ("answer_margin" in pair.cdrs[0]) == bool(may_be_retransmission)


@pytest.mark.parametrize("answering", [0, 1], ids=["routed here", "routed by the peer"])
@pytest.mark.parametrize(
    ("is_split", "served_s", "margin_s"),
    [(True, 3, 12.0), (True, 9, None), (False, 3, None)],
    ids=["just taken over", "a retransmission would have come earlier", "the peer is in sync"],
)
def test_answer_just_after_a_takeover_has_a_margin(pair, answering, is_split, served_s, margin_s):
    pair.ring()
    if is_split:
        pair.split()
    pair.wait(10)
    node = pair.nodes[answering]
    pair.answer(node, serving_since_ms=node.store.wall_ms - served_s * 1_000)
    pair.wait(5)
    pair.hang_up(node)
    pair.heal(1, 12)
    assert pair.billed() == [(200, 5.0)]
    assert (pair.cdrs[0].get("inferred"), pair.cdrs[0].get("answer_margin")) == (margin_s and ["answer"], margin_s)


def test_failure_that_both_nodes_see_gets_one_cdr(pair):
    """The callee repeats its response for the node that has taken the call over."""
    pair.ring()
    for node in pair.nodes:
        DialogReplicationTimestamps(node.table).on_dialogs_synced_with_peers(node.store.wall_ms, 0, 0)
    pair.split()
    for node in pair.nodes:
        node.dialog().on_failure(486)
        pair.wait(1)
    pair.wait(10)
    assert len(pair.cdrs) == 1
    pair.heal(1, 12)
    assert pair.billed() == [(486, 0.0)]


@pytest.mark.parametrize(("anycast", "cdr_count"), [(False, 0), (True, 1)])
def test_only_a_failure_that_the_peer_can_see_again_delays_the_cdr(pair, anycast, cdr_count):
    node = pair.nodes[0]
    node.store.rules = DialogTrackingSettings(
        node_id=1, replicated=True, default_sharing_tag=b"vip", is_anycast_cluster=anycast
    )
    pair.ring()
    DialogReplicationTimestamps(node.table).on_dialogs_synced_with_peers(node.store.wall_ms, 0, 0)
    pair.split()
    node.dialog().on_failure(486)
    pair.wait(11)
    assert len(pair.cdrs) == cdr_count


@pytest.mark.parametrize("is_answered", [True, False])
def test_timeout_on_a_node_that_is_cut_off_ends_no_call(pair, is_answered):
    pair.ring()
    if is_answered:
        pair.answer(pair.one)
        pair.wait(1)
    pair.split(PEERS_RESYNC_PENDING, NODE_ISOLATED)
    pair.wait(25)
    assert pair.two.dialog().end(DialogEvent.ENDED_BY_SERVER, EndReason.PING_TIMEOUT, 0)
    pair.wait(10)
    pair.heal(2, 12)
    assert [(node.dialog().is_live, node.profile_size()) for node in pair.nodes] == [(True, 1)] * 2
    assert pair.cdrs == []


def test_setup_timeout_waits_for_the_peer(pair):
    pair.ring()
    pair.split()
    pair.seconds += 400
    pair.wait(1)
    assert pair.two.dialog().is_live
    pair.heal(2, 12)
    assert pair.billed() == [(408, 0.0)]


def test_observed_outcome_is_billed_while_the_peer_is_missing(pair):
    pair.ring()
    pair.split()
    pair.answer(pair.two)
    pair.wait(3)
    pair.hang_up(pair.two)
    pair.wait(5)
    assert [cdr["duration"] for cdr in pair.cdrs] == [3.0]


@pytest.mark.parametrize(
    ("cseq", "branch", "code"), [(1, b"z9hG4bKx", 486), (2, b"z9hG4bKx", 480), (1, b"z9hG4bKy", 480)]
)
def test_failure_forwarded_by_the_other_node_replaces_a_timeout(pair, cseq, branch, code):
    pair.split()
    pair.ring()
    pair.two.tracker.on_invite_failure_without_dialog(response(486, cseq=cseq), branch)
    assert (pair.one.store.is_split_brain(), pair.two.store.is_split_brain()) == (False, True)
    pair.wait(23)
    pair.time_out(pair.one)
    pair.wait(9)
    pair.heal(1, 12)
    assert pair.billed() == [(code, 0.0)]


@pytest.mark.parametrize(("delay_s", "code"), [(0, 480), (3, 480), (5, 487)])
def test_response_to_the_cancel_of_a_timeout_does_not_replace_that_timeout(pair, delay_s, code):
    """A later 487 shows that the node's own messages were lost, and that the caller has cancelled."""
    pair.split()
    pair.ring()
    pair.wait(23)
    pair.time_out(pair.one)
    pair.wait(delay_s)
    pair.two.tracker.on_invite_failure_without_dialog(response(487), b"z9hG4bKx")
    pair.heal(1, 12)
    last = max(pair.cdrs, key=rank_duplicate_cdr)
    assert (last["code"], "inferred" in last) == (code, code == 480)


@pytest.mark.parametrize(
    ("silent", "route"),
    [
        (b'{"destination":"192.0.2.2:5060"}', ("", "")),
        (b'{"destination":"192.0.2.3:5060"}', ("north box", "+4930")),
        (b'{"destination":"192.0.2.2:5060","code":486}', ("north box", "+4930")),
        (b'{"gateway":"north","destination":"192.0.2.2:5060"}', ("box north", "+4930")),
    ],
    ids=["this phone", "another phone", "a phone that has rejected the call", "this gateway"],
)
def test_cdr_has_the_route_of_a_callee_that_was_given_up_but_has_answered_through_the_peer(pair, silent, route):
    pair.split()
    pair.ring()
    pair.answer(pair.two)
    pair.wait(12)
    pair.hang_up(pair.two)
    for name, value in (
        (FAILED_ATTEMPTS_FIELD, b"[%b]" % silent),
        (GATEWAYS_TRIED_FIELD, b"north box"),
        (CALLED_NUMBER_FIELD, b"+4930"),
    ):
        pair.one.dialog().set_optional_field(name, value)
    pair.heal(1, 12)
    assert [(cdr["gateways"], cdr["number"]) for cdr in pair.cdrs] == [route]


def test_call_that_also_reached_voicemail_keeps_its_first_answer(pair):
    pair.split()
    pair.ring()
    pair.answer(pair.two)
    pair.wait(12)
    pair.hang_up(pair.two)
    # evidence of the split
    pair.one.tracker.on_invite_failure_without_dialog(response(486, number=2), b"z9hG4bKx")
    pair.wait(11)
    pair.answer(pair.one, b"box")
    pair.hang_up(pair.one, tag=b"box")
    pair.wait(8)
    pair.heal(1, 12)
    assert pair.billed() == [(200, 12.0)]
    assert [fork["callee_tag"] for fork in pair.cdrs[0]["forks"]] == ["box"]


@pytest.mark.parametrize("guess", ["answer", "end"])
def test_cdr_written_after_the_wait_is_superseded(pair, guess):
    pair.ring()
    pair.split(PEERS_RESYNC_PENDING, PEERS_RESYNC_PENDING)
    pair.answer(pair.one)
    pair.wait(12)
    pair.hang_up(pair.two, False) if guess == "answer" else pair.time_out(pair.two)
    set_peer_state(pair.two.page, PEERS_IN_SYNC)  # it gives up waiting
    pair.wait(8)
    pair.heal(1, 3)
    if guess == "end":
        pair.hang_up(pair.one)
    pair.wait(12)
    assert pair.billed() == ([(200, 0.0), (200, 12.0)] if guess == "answer" else [(480, 0.0), (200, 23.0)])
    first, second = pair.cdrs
    assert (first["did"], first["inferred"]) == (second["did"], [guess])
    assert rank_duplicate_cdr(second) > rank_duplicate_cdr(first)


@pytest.mark.parametrize("is_ended", [False, True])
def test_ack_on_the_other_node_keeps_what_was_stored_with_the_2xx(pair, is_ended):
    pair.ring()
    call = pair.one.dialog()
    call.queue_optional_field_for_next_write(b"gateways", b"north")
    call.on_answer(response(200, b"c"), b"s:2", b"192.0.2.3:5060")
    pair.two.set_time(pair.seconds + 1)
    pair.two.in_dialog(pair.did, b"c").on_ack(True)
    if not is_ended:
        pair.wait(3)
        assert pair.one.body() == pair.two.body()
    pair.hang_up(pair.two, tag=b"c")
    pair.wait(8)
    assert [(cdr["gateways"], cdr["destination"]) for cdr in pair.cdrs] == [("north", "192.0.2.3:5060")]


@pytest.mark.parametrize("is_known", [False, True])
def test_earliest_answer_and_bye_count_if_both_nodes_see_them(pair, is_known):
    """The second 2xx and BYE are retransmissions."""
    if not is_known:
        pair.split()
    pair.ring()
    pair.split()
    pair.answer(pair.two)
    pair.wait(4)
    pair.answer(pair.one)
    if is_known:
        pair.heal(1)
    pair.wait(6)
    pair.hang_up(pair.two)
    pair.wait(2)
    pair.hang_up(pair.one)
    pair.heal(1, 12)
    assert pair.billed() == [(200, 10.0)]


@pytest.mark.parametrize("reason", [EndReason.PING_TIMEOUT, EndReason.MI_TERMINATION])
def test_bye_of_a_party_wins_over_a_later_bye_of_the_other_node(pair, reason):
    pair.ring()
    pair.answer(pair.one)
    pair.wait(1)
    pair.split()
    pair.wait(6)
    pair.hang_up(pair.two)
    pair.wait(2)
    assert pair.one.dialog().end(DialogEvent.ENDED_BY_SERVER, reason, 0)
    pair.heal(1, 12)
    assert pair.billed() == [(200, 7.0)]


def test_merge_keeps_the_cseq_numbers_that_either_node_has_used(pair):
    pair.ring()
    pair.answer(pair.one)
    pair.wait(1)
    pair.split()
    for node, pings in ((pair.one, 2), (pair.two, 1)):
        pair.wait(1)
        for _ in range(pings):
            node.dialog().update(lambda record: allocate_cseq(record.callees[0]) > 0)
    pair.one.in_dialog(pair.did).on_in_dialog_request(in_dialog_request(b"INFO", 7))
    pair.wait(1)
    assert pair.two.dialog().set_variable(b"later", b"change")
    pair.heal(1, 2)
    assert pair.one.body() == pair.two.body()
    assert allocate_cseq(pair.one.dialog().copy().callees[0]) == 7 + 2 + 1


@pytest.mark.parametrize(("step_ms", "ends"), list(product((-3_600_000, -5_000, 30_000), (0, 1))))
def test_clock_step_changes_no_duration(pair, step_ms, ends):
    pair.ring()
    pair.answer(pair.one)
    pair.wait(1)
    pair.nodes[ends].step_ms = step_ms
    pair.heal(ends + 1, 9)
    pair.hang_up(pair.nodes[ends])
    pair.wait(6)
    assert [(cdr["setup_time"], cdr["duration"]) for cdr in pair.cdrs] == [(2.0, 10.0)]


def test_steady_clock_continues_after_a_reboot(pair):
    clock = SteadyClock(pair.one.table)
    clock.save_system_clock_adjustment(WALL_MS + 31_000, 1_001_000)
    clock.start(WALL_MS + 90_000, 7_000)
    assert clock.clock_step_ms(WALL_MS + 91_000, 8_000) == 30_000


@pytest.mark.parametrize("has_lost_records", [False, True])
def test_restored_node_does_not_bring_an_ended_call_back(pair, has_lost_records):
    pair.ring()
    pair.answer(pair.one)
    snapshot = pair.one.body()
    pair.hang_up(pair.one)
    pair.wait(7)
    assert [node.sweep.sweep_tombstones(1 << 63, 1 << 63) for node in pair.nodes] == [1, 1]
    marks = DialogReplicationTimestamps(pair.one.table)
    marks.on_dialogs_synced_with_peers(WALL_MS + 90_000, WALL_MS + 30_000, 2)
    set_intact_since_timestamp_if_unset(pair.one.table, WALL_MS / 1_000 + (100 if has_lost_records else -100))
    assert marks.replicated_until_ms(3) == 0, "a new peer has calls that were never replicated"
    pair.one.adapter.get_stale_call_cutoff_ms = lambda: marks.replicated_until_ms(2)
    assert pair.two.merge(KEY, snapshot)
    pair.heal(2, 2)
    assert [node.profile_size() for node in pair.nodes] == [has_lost_records] * 2
    assert is_dialog_tombstone(pair.two.body()) != has_lost_records
    assert len(pair.cdrs) == 1


def test_full_table_keeps_the_ends_that_an_absent_peer_needs(pair):
    pair.ring()
    DialogReplicationTimestamps(pair.one.table).on_dialogs_synced_with_peers(pair.one.store.wall_ms, 0, 0)
    pair.split()
    pair.one.dialog().on_failure(486)
    pair.wait(6)
    for number in range(2, 52):
        pair.one.tracker.create(invite(number), b"s:1").on_failure(486)
    pair.wait(8)
    assert pair.one.sweep.sweep_tombstones(0) == 50
    assert len(pair.one.body()) == layout.RECORD_HEADER_BYTES


@pytest.mark.parametrize(("sees_ack", "by_caller", "active"), list(product((True, False), (True, False), (1, 2))))
def test_answer_of_one_node_and_bye_of_the_other_outrank_a_failed_ping(pair, sees_ack, by_caller, active):
    """Node 1 finds out by a ping that the call is over. Node 2 may take the ACK of a re-INVITE for the answer."""

    def end_at_last_sign_of_life(callee):
        callee.dialog.flags |= layout.FLAG_OPTIONS_PING_CALLEE
        observe_lost_call(callee)
        return True

    pair.ring()
    pair.split()
    pair.answer(pair.one)
    pair.wait(5)
    if sees_ack:
        pair.two.in_dialog(pair.did).on_ack(True)
    pair.wait(7)
    pair.hang_up(pair.two, by_caller)
    pair.wait(10)
    pair.one.dialog().end(DialogEvent.ENDED_BY_SERVER, EndReason.PING_TIMEOUT, 0)
    pair.one.dialog().callees[0].update(end_at_last_sign_of_life)
    pair.heal(active, 12)
    assert pair.billed() == [(200, 12.0)]
    assert "inferred" not in pair.cdrs[0]


@pytest.mark.parametrize(("first", "kept", "active"), list(product((0, 1), (0, 1), (1, 2))))
def test_callee_that_the_caller_keeps_is_billed_if_each_node_has_another(pair, first, kept, active):
    tags = b"b", b"voicemail"
    pair.ring()
    pair.split()
    for index in (first, 1 - first):
        pair.answer(pair.nodes[index], tags[index])
        pair.wait(1)
    pair.hang_up(pair.nodes[1 - kept], tag=tags[1 - kept])
    pair.heal(active, 3)
    pair.hang_up(pair.nodes[active - 1], tag=tags[kept])
    pair.wait(12)
    assert pair.billed() == [(200, 5.0 if kept == first else 4.0)]
    assert pair.cdrs[0]["callee_tag"] == tags[kept].decode()
