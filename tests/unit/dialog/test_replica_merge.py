"""Tests that all nodes resolve conflicting records of one call identically."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.cluster.store import RecordExpiryCutoffs
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.header import format_cdr_dialog_id
from proxy.dialog.encoding.record_checks import is_valid_dialog_entry, is_valid_dialog_key
from proxy.dialog.encoding.tombstone import is_dialog_tombstone, make_dialog_tombstone
from proxy.dialog.feature_state.bridge import Bridge
from proxy.dialog.legs.cseq_shift import allocate_cseq, continue_cseq_after_transfer, translate_cseq_for_forwarding
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.replication.peer_sync import DialogReplicationTimestamps
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.rules import DialogTrackingSettings
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.store import DialogStore, is_dialog_abandoned
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import DialogView
from proxy.limits import bounds
from proxy.limits import counters as counter_ids
from proxy.shm.dialog_table import DialogTable
from proxy.shm.little_endian import put_u32
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.shared_cluster_state import PEERS_HEARTBEAT_LATE, PEERS_IN_SYNC, PEERS_RESYNC_PENDING, SharedClusterState
from proxy.versions.hlc import HybridClock
from proxy.versions.record_codec import merge_peer_record
from tests.support.calls.call_messages import WALL_MS, invite, response
from tests.support.cluster.peer_states import set_peer_state
from workers.control.commands.dialog_base import mark_dialog_for_termination

CODEC = DialogCodec()
KEY = b"call\0from"
CREATED = 1_700_000_000_000
LISTENER = b"192.0.2.9:5060"


def record(**more: Any) -> DialogRecord:
    dialog_record = DialogRecord(
        KEY,
        node=1,
        dialog_id_epoch=7,
        dialog_id_serial_number=3,
        state=DialogState.CONFIRMED,
        version=9 << 16,
        owner_node=1,
        created_ms=CREATED,
        answered_ms=CREATED + 5_000,
        invite_cseq=3,
        from_uri=b"sip:alice@example.com",
        variables={b"account": b"4711"},
        profiles=[(b"caller", b"alice"), (b"all", b"")],
        caller=LegRecord(b"from", b"sip:a@192.0.2.1", b"<sip:p;lr>", LISTENER),
        callees=[
            LegRecord(b"x", b"sip:x@192.0.2.3", b"", LISTENER, DialogState.DELETED, 0, 1),
            LegRecord(b"to", b"sip:b@192.0.2.2", b"", LISTENER, DialogState.CONFIRMED, 0, 3, 9, 11),
        ],
    )
    dialog_record.caller.sdp = b"v=0\r\n"
    return replace(dialog_record, **more)


def body(**more: Any) -> bytes:
    return encode_dialog_record(record(**more))


def ended(**more: Any) -> bytes:
    return body(state=DialogState.DELETED, end_reason=EndReason.UPSTREAM_BYE, **more)


def record_of(version: int, owner: int, created: int, counter: int, answered: bool, end: int, flags: int) -> bytes:
    encoded = body(
        version=version,
        owner_node=owner,
        created_ms=CREATED + created,
        dialog_id_serial_number=counter,
        answered_ms=CREATED + 9 if answered else 0,
        state=DialogState.DELETED if end else DialogState.CONFIRMED,
        flags=layout.FLAG_CDR_WRITE_STARTED if end > 1 else 0,
        user_flags=flags,
    )
    return bytes(make_dialog_tombstone(encoded)) if end == 3 else encoded


BODIES = st.builds(
    record_of,
    st.integers(1, 4),
    st.integers(1, 2),
    st.integers(0, 1),
    st.integers(1, 2),
    st.booleans(),
    st.integers(0, 3),
    st.integers(0, 1),
)


@given(BODIES, BODIES)
def test_merge_is_commutative(a, b):
    assert CODEC.is_valid_body(a)
    assert CODEC.merge(a, b) == CODEC.merge(b, a)


@given(BODIES, BODIES, BODIES)
def test_merge_is_associative(a, b, c):
    assert CODEC.merge(a, CODEC.merge(b, c)) == CODEC.merge(CODEC.merge(a, b), c)


@given(BODIES, BODIES)
def test_merge_is_idempotent(a, b):
    assert CODEC.merge(a, bytes(bytearray(a))) is a
    once = CODEC.merge(a, b)
    assert CODEC.merge(once, b) is once
    assert CODEC.merge(once, a) is once


@given(BODIES, BODIES)
def test_different_records_have_different_fingerprints(a, b):
    assert (CODEC.data_and_tombstone_checksums(a) == CODEC.data_and_tombstone_checksums(b)) == (a == b)
    live, dead = CODEC.data_and_tombstone_checksums(a)
    is_over = decode_dialog_record(KEY, a).state == DialogState.DELETED
    assert (live == 0, dead == 0) == (is_over, not is_over)


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        (body(version=2), body(version=1)),
        (body(owner_node=2), body(owner_node=1)),
        (ended(version=2), body(version=1)),
        # a node that missed a transfer has pinged the call since
        (body(version=1, bridge_state=Bridge(b"to").encode()), body(version=2, owner_node=2)),
        # a node partitioned during ringing gave up the call after another node saw it answered
        (body(version=1), ended(version=2, answered_ms=0)),
        # the CDR is being written, so updates from a node unaware of that are ignored
        (ended(version=1, flags=layout.FLAG_CDR_WRITE_STARTED), body(version=2)),
        (bytes(make_dialog_tombstone(ended(version=1))), ended(version=2, flags=layout.FLAG_CDR_WRITE_STARTED)),
        # a new call with the same key
        (body(version=1, created_ms=CREATED + 1), bytes(make_dialog_tombstone(ended(version=2)))),
        # in the same millisecond, on two nodes
        (body(version=1, node=2, answered_ms=0), body(version=2)),
        (body(version=1, dialog_id_serial_number=4, answered_ms=0), body(version=2)),
        (body(dialog_id_serial_number=4), ended(callees=[LegRecord(b"to", state=5, flags=layout.LEG_FLAG_BYE_SEEN)])),
    ],
)
def test_merge_prefers_more_advanced_record(winner, loser):
    assert CODEC.merge(winner, loser) is winner
    assert CODEC.merge(loser, winner) is winner


ANSWERED, HUNG_UP = CREATED + 5_000, CREATED + 7_000


def answered_leg(state: DialogState = DialogState.CONFIRMED, **more: Any) -> LegRecord:
    return LegRecord(b"to", b"sip:b@192.0.2.2", state=state, answered_at_ms=ANSWERED, **more)


def ended_leg(flags: int = layout.LEG_FLAG_BYE_SEEN, ended_ms: int = HUNG_UP) -> LegRecord:
    end = {"ended_at_ms": ended_ms, "end_reason": EndReason.UPSTREAM_BYE}
    return answered_leg(DialogState.DELETED, flags=flags, **end)


@pytest.mark.parametrize("flags", [layout.LEG_FLAG_BYE_SEEN, 0])
def test_call_end_survives_merge_with_higher_version(flags):
    ringing = LegRecord(b"x", state=DialogState.EARLY)
    live = body(version=9, callees=[ringing, answered_leg()], user_flags=7)
    over = ended(version=2, owner_node=2, callees=[ended_leg(flags)])
    both = CODEC.merge(live, over)
    assert both == CODEC.merge(over, live)
    assert CODEC.is_valid_body(both)
    dialog_record = decode_dialog_record(KEY, both)
    assert (dialog_record.version, dialog_record.user_flags) == (9, 7)
    assert (dialog_record.state, dialog_record.ended_ms) == (DialogState.DELETED, HUNG_UP)
    assert dialog_record.end_reason == EndReason.UPSTREAM_BYE
    assert dialog_record.next_check_at == HUNG_UP // 1_000 + 5
    assert [leg.state for leg in dialog_record.callees] == [DialogState.DELETED] * 2
    for original in (live, over):
        assert CODEC.merge(both, original) is both
        assert CODEC.merge(original, both) is both


@pytest.mark.parametrize("late", [0, 1])
def test_merged_call_ends_with_its_last_callee(late):
    ends = [HUNG_UP, HUNG_UP]
    ends[late] += 2_000
    live = body(version=9, callees=[answered_leg(), replace(answered_leg(), tag=b"x")])
    legs = [ended_leg(ended_ms=ends[0]), replace(ended_leg(ended_ms=ends[1]), tag=b"x")]
    dialog_record = decode_dialog_record(KEY, CODEC.merge(live, body(version=2, owner_node=2, callees=legs)))
    assert (dialog_record.state, dialog_record.ended_ms) == (DialogState.DELETED, HUNG_UP + 2_000)


@pytest.mark.parametrize(("loser_own_cseq", "next_cseq"), [(3, 4), (6, 7)], ids=["in step", "pinged meanwhile"])
def test_cseq_of_a_replaced_party_does_not_survive_the_merge_with_a_bridged_record(loser_own_cseq, next_cseq):
    def build(caller_cseq: int, own_cseq: int, **more: Any) -> bytes:
        call = DialogView(KEY, body(callees=[answered_leg()], **more))
        continue_cseq_after_transfer(call.callees[0], own_cseq, caller_cseq)
        return call.encoded_record

    bridge = Bridge(b"to", has_caller_left=1, bridged_dialog_key=b"other\0call").encode()
    bridged = build(1, 3, flags=layout.FLAG_HAS_BRIDGE_STATE, bridge_state=bridge)
    merged = CODEC.merge(build(2, loser_own_cseq, owner_node=2), bridged)
    callee = DialogView(KEY, merged).callees[0]
    assert translate_cseq_for_forwarding(callee, 2) == next_cseq
    assert allocate_cseq(callee) == next_cseq
    assert translate_cseq_for_forwarding(callee, 2) == next_cseq + 1


def test_branch_that_failed_later_does_not_set_the_end_of_a_merged_call():
    busy = LegRecord(b"x", state=DialogState.DELETED, ended_at_ms=HUNG_UP + 9_000)
    live = body(version=9, callees=[busy, answered_leg()])
    dialog_record = decode_dialog_record(KEY, CODEC.merge(live, ended(version=2, owner_node=2, callees=[ended_leg()])))
    assert (dialog_record.ended_ms, dialog_record.end_reason) == (HUNG_UP, EndReason.UPSTREAM_BYE)


CALLEES = st.builds(
    lambda tag, state, flags, answered, ended: LegRecord(
        tag,
        state=state,
        flags=flags,
        answered_at_ms=CREATED + answered if answered or state in (3, 4) else 0,
        ended_at_ms=CREATED + answered + ended if state == DialogState.DELETED else 0,
    ),
    st.sampled_from([b"one", b"two"]),
    st.integers(2, 5),
    st.sampled_from([0, layout.LEG_FLAG_BYE_SEEN]),
    st.integers(0, 3),
    st.integers(0, 2),
)


def call_of(version: int, owner: int, callees: list[LegRecord]) -> bytes:
    states = [leg.state for leg in callees if leg.is_confirmed]
    answered = min((leg.answered_at_ms for leg in callees if leg.answered_at_ms), default=0)
    state = max(states, default=DialogState.DELETED if answered else DialogState.EARLY)
    return body(version=version, owner_node=owner, state=state, answered_ms=answered, callees=callees, next_check_at=9)


CALLS = st.builds(
    call_of, st.integers(1, 9), st.integers(1, 3), st.lists(CALLEES, max_size=2, unique_by=lambda leg: leg.tag)
)


def test_same_invite_on_two_anycast_nodes_gets_same_dialog_id(tmp_path):
    nodes = TwoNodes(tmp_path)
    nodes.table.set_opensips_hash_size(4_096)
    dialogs = []
    for tracker in (nodes.one, nodes.two):
        tracker.store.rules = DialogTrackingSettings(node_id=tracker.store.rules.node_id, is_anycast_cluster=True)
        dialog = tracker.create(invite(), b"s:1")
        dialogs.append((dialog.did, dialog.encoded_record))
        # not yet replicated to the other node
        nodes.table.commit(dialog.key, dialog.cas_token, None, 0, 0)
    (did, first), (same, later) = dialogs
    assert did == same
    assert first != later
    assert nodes.one.create(invite(cseq=2), b"s:1").did != did, "a new INVITE gets a new dialog ID"
    for version in (1, 1 << 62):
        rings = encode_dialog_record(
            replace(decode_dialog_record(KEY, first), state=DialogState.EARLY, version=version)
        )
        assert CODEC.merge(later, rings) is rings is CODEC.merge(rings, later)


@pytest.mark.parametrize(
    ("state", "outage_ms", "later_ms", "has_tombstone", "is_shared"),
    [
        (PEERS_HEARTBEAT_LATE, 700, 500, False, True),
        (PEERS_RESYNC_PENDING, 2_000, 500, False, True),
        (PEERS_IN_SYNC, 0, 500, False, False),
        (PEERS_RESYNC_PENDING, 60_000, 500, False, False),
        (PEERS_RESYNC_PENDING, 2_000, 3_600_000, False, True),
        (PEERS_RESYNC_PENDING, 2_000, 500, True, False),
    ],
)
def test_pair_repeats_a_dialog_id_only_in_a_takeover(untagged, state, outage_ms, later_ms, has_tombstone, is_shared):
    untagged.table.set_opensips_hash_size(4_096)
    ids, cdr_ids = set(), set()
    for tracker, now_ms in ((untagged.one, WALL_MS), (untagged.two, WALL_MS + later_ms)):
        store = tracker.store
        store.rules = DialogTrackingSettings(node_id=store.rules.node_id, replicated=True)
        store.set_time(now_ms), set_peer_state(store.cluster, state)
        DialogReplicationTimestamps(store.table).on_dialogs_synced_with_peers(now_ms - outage_ms, 0, 0)
        ids.add((call := tracker.create(invite(), b"s:1")).did)
        cdr_ids.add(format_cdr_dialog_id(call.encoded_record).split(".", 1)[1])
        call.on_failure(486)
        remains = bytes(make_dialog_tombstone(call.encoded_record)) if has_tombstone else None
        store.table.commit(call.key, call.cas_token, remains, 0, 0)
    assert (len(ids) == 1) == is_shared
    assert len(cdr_ids) == 2 or later_ms < 1_000


@pytest.mark.parametrize("later_ms", [-500, 500])
def test_observed_answer_wins_over_one_that_another_node_has_inferred_for_the_same_invite(untagged, later_ms):
    observed = untagged.call().encoded_record
    times = {"created_ms": WALL_MS + later_ms, "answered_ms": WALL_MS + 6_000}
    other = replace(decode_dialog_record(KEY, observed), node=2, flags=layout.FLAG_ANSWER_INFERRED_FROM_BYE, **times)
    inferred = encode_dialog_record(other)
    assert CODEC.merge(observed, inferred) == observed == CODEC.merge(inferred, observed)


@given(st.lists(CALLS, min_size=3, max_size=3))
def test_nodes_converge_after_exchanging_records(calls):
    nodes = list(calls)
    for _ in range(3):
        for receiver, sender in ((0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)):
            nodes[receiver] = CODEC.merge(nodes[receiver], nodes[sender])
            assert CODEC.is_valid_body(nodes[receiver])
    assert nodes[0] == nodes[1] == nodes[2]
    assert CODEC.merge(nodes[0], bytes(bytearray(nodes[0]))) is nodes[0]


def test_ack_survives_merge():
    second = replace(answered_leg(DialogState.CONFIRMED_NA), tag=b"x")
    waits = body(version=9, state=3, callees=[answered_leg(DialogState.CONFIRMED_NA), second])
    both = CODEC.merge(waits, body(version=2, callees=[answered_leg()]))
    dialog_record = decode_dialog_record(KEY, both)
    assert (dialog_record.state, dialog_record.callees[0].state) == (DialogState.CONFIRMED, DialogState.CONFIRMED)


@pytest.mark.parametrize("known_legs", [[LegRecord(b"to", state=DialogState.EARLY)], []])
def test_bye_that_overtakes_2xx_survives_merge(known_legs):
    """The node that sees the 2xx last has the higher version because its clock is ahead."""
    over = {"ended_at_ms": HUNG_UP, "end_reason": EndReason.DOWNSTREAM_BYE}
    hung_up = LegRecord(b"to", state=DialogState.EARLY, flags=layout.LEG_FLAG_BYE_SEEN, caller_cseq=7, **over)
    ringing = {"state": DialogState.EARLY, "answered_ms": 0}
    both = CODEC.merge(body(version=9, callees=known_legs, **ringing), body(version=2, callees=[hung_up], **ringing))
    dialog_record = decode_dialog_record(KEY, both)
    assert (dialog_record.version, dialog_record.state) == (9, DialogState.EARLY)
    assert [(leg.state, leg.flags) for leg in dialog_record.callees] == [(DialogState.EARLY, layout.LEG_FLAG_BYE_SEEN)]
    assert known_legs or dialog_record.callees[0].caller_cseq == 7
    answered = CODEC.merge(both, body(version=10, callees=[answered_leg()]))
    assert decode_dialog_record(KEY, answered).state == DialogState.DELETED


@pytest.mark.parametrize("others", [15, 16])
def test_leg_known_only_to_losing_record_is_merged_up_to_leg_limit(others):
    routing = b"sip:b@h", b"<sip:p;lr>", LISTENER
    leg = LegRecord(
        b"to", *routing, DialogState.EARLY, layout.LEG_FLAG_BYE_SEEN, destination=b"d:1", nat_address=b"r:1"
    )
    ringing = [LegRecord(b"%d" % number, state=DialogState.EARLY) for number in range(others)]
    early = partial(body, state=DialogState.EARLY, answered_ms=0)
    both = CODEC.merge(early(version=9, callees=ringing), early(version=2, callees=[leg]))
    assert decode_dialog_record(KEY, both).callees == [*ringing, leg][:16]


def test_bye_wins_regardless_of_answer_time_on_other_node():
    live = body(version=9, callees=[replace(answered_leg(), answered_at_ms=ANSWERED + 1)])
    both = CODEC.merge(live, ended(version=2, callees=[ended_leg()]))
    assert decode_dialog_record(KEY, both).state == DialogState.DELETED


def test_2xx_after_end_of_call_survives_merge():
    late_answer = replace(answered_leg(), answered_at_ms=HUNG_UP + 1)
    live = body(version=9, callees=[late_answer])
    assert CODEC.merge(live, ended(version=2, callees=[ended_leg(0)])) is live
    other = LegRecord(b"y", state=DialogState.CONFIRMED, answered_at_ms=HUNG_UP + 1)
    live = body(version=9, callees=[ended_leg(), other])
    assert CODEC.merge(live, ended(version=2, callees=[ended_leg()])) is live


def test_codec_reports_record_version():
    assert CODEC.highest_replication_version(body(version=2**64 - 1)) == 2**64 - 1


def test_tombstone_keeps_only_identity_and_end_of_call():
    full = ended(flags=layout.FLAG_CANCEL_CROSSED_2XX, invite_branch_hash=77)
    tombstone = bytes(make_dialog_tombstone(full))
    assert len(tombstone) == layout.RECORD_HEADER_BYTES
    assert CODEC.is_valid_body(tombstone)
    assert is_dialog_tombstone(tombstone)
    assert not is_dialog_tombstone(full)
    left, was = decode_dialog_record(KEY, tombstone), decode_dialog_record(KEY, full)
    assert (left.did, left.version, left.created_ms) == (was.did, was.version, was.created_ms)
    assert (left.answered_ms, left.end_reason, left.invite_branch_hash) == (was.answered_ms, 1, 77)
    assert left.flags == layout.FLAG_CANCEL_CROSSED_2XX | layout.FLAG_CDR_WRITE_STARTED | layout.FLAG_CDR_WRITTEN
    assert (left.profiles, left.callees, left.from_uri) == ([], [], b"")
    assert left.next_check_at == layout.NO_DEADLINE
    hung_up = LegRecord(b"to", state=DialogState.DELETED, flags=layout.LEG_FLAG_BYE_SEEN)
    assert CODEC.merge(tombstone, ended(callees=[hung_up])) is tombstone


def test_tombstone_is_pruned_once_all_nodes_have_it():
    tombstone = bytes(make_dialog_tombstone(ended(version=7)))
    for before, is_kept in ((7, True), (8, False)):
        assert (CODEC.copy_without_expired_entries(tombstone, 1, 10**9, 0, before) is tombstone) == is_kept
        assert (merge_peer_record(CODEC, None, tombstone, RecordExpiryCutoffs(1, 0, 0, before)) is tombstone) == is_kept
    for other in (body(version=7), ended(version=7), ended(version=7, flags=layout.FLAG_CDR_WRITE_STARTED)):
        assert CODEC.copy_without_expired_entries(other, 1, 10**9, 0, 8) is other, "kept until its CDR is written"


def corrupt_body(where: int, value: int) -> bytes:
    draft = bytearray(body())
    draft[where : where + 2] = value.to_bytes(2, "little")
    return bytes(draft)


def leg_with(**more: Any) -> bytes:
    return body(callees=[replace(record().callees[1], **more)])


@pytest.mark.parametrize(
    "hostile",
    [
        b"",
        bytes(layout.RECORD_HEADER_BYTES),
        body()[:-1],
        body(version=0),
        body(owner_node=0),
        body(node=0),
        body(created_ms=2**64 - 1),
        body(answered_ms=2**63),
        body(ended_ms=2**62),
        body(end_reason=max(EndReason) + 1),
        body(invite_cseq=bounds.MAX_CSEQ + 1),
        body(from_uri=b"sip:a@b\r\nEvil: 1"),
        body(to_uri=b"x" * (bounds.MAX_DIALOG_URI_BYTES + 1)),
        body(sharing_tag=b"\0"),
        body(profiles=[(b"n" * 32, b"")]),
        body(profiles=[(b"n", b"%d" % number) for number in range(65)]),
        body(variables={b"%d" % number: b"x" * 1_000 for number in range(9)}),
        body(callees=[LegRecord(state=DialogState.EARLY)] * (bounds.MAX_DIALOG_LEGS + 1)),
        body(caller=LegRecord(b"from", b"sip:a@b>\r\n")),
        body(caller=LegRecord(sdp=b"x" * (bounds.MAX_DIALOG_SDP_BYTES + 1))),
        corrupt_body(layout.PROFILE_COUNT_OFFSET, 1),
        corrupt_body(layout.STATE_OFFSET, 6),
        corrupt_body(
            layout.RECORD_HEADER_BYTES + layout.LEG_STRING_LENGTHS_OFFSET + 2 * layout.LEG_OPTIONAL_FIELDS_INDEX, 9_999
        ),
        # overlaps the strings of other fields
        corrupt_body(layout.RECORD_HEADER_BYTES + layout.LEG_HEADER_BYTES + layout.LEG_STRINGS_OFFSET, 0),
        leg_with(route_set=b"<sip:p;lr>\nRoute: <sip:q>"),
        leg_with(tag=b"t" * (bounds.MAX_FROM_TO_TAG_BYTES + 1)),
        leg_with(destination=b"\x7f"),
        leg_with(proxy_cseq_to_callee=2**32 - 1),
        leg_with(cseq=2**32 - 1),
        leg_with(callee_cseq_at_last_proxy_request=2**32 - 1),
        leg_with(ended_at_ms=2**62),
        leg_with(end_reason=99),
        body(flags=layout.FLAG_CDR_WRITTEN | layout.FLAG_CDR_WRITE_STARTED),
        body(flags=layout.FLAG_CDR_WRITE_STARTED),
        ended(flags=layout.FLAG_CDR_WRITTEN | layout.FLAG_CDR_WRITE_STARTED),
    ],
)
def test_impossible_record_is_rejected(hostile):
    assert CODEC.is_valid_body(body())
    assert not CODEC.is_valid_body(hostile)


def test_record_with_maximum_values_is_accepted():
    last, text = 0xFFFFFFFF * 1_000, b"x" * 512
    sides = {"contact": text, "route_set": b"r" * 2_048, "socket": b"s" * 64, "sdp": b"\r\n" + b"v" * 4_094}
    numbers = dict.fromkeys(
        ("cseq", "caller_cseq", "proxy_cseq_to_callee", "previous_cseq_offset_to_caller"), 2**31 - 1
    )
    times = {"answered_at_ms": last, "ended_at_ms": last, "end_reason": max(EndReason)}
    leg = LegRecord(b"t" * 255, state=DialogState.DELETED, destination=b"d" * 64, **sides, **numbers)
    largest = ended(
        created_ms=last,
        invite_cseq=2**31 - 1,
        from_uri=text,
        to_uri=b"\t" + text[1:],
        source=b"s" * 64,
        variables={b"n" * 255: b"v" * 3_841},
        profiles=[(b"n" * 31, b"%096d" % number) for number in range(64)],
        caller=LegRecord(b"from", **sides),
        callees=[replace(leg, **times)] * 16,
    )
    assert CODEC.is_valid_body(largest)
    assert not is_dialog_abandoned(body(timeout_at=0), 2**31), "a dialog without a timeout is never overdue"


def test_unterminated_lists_are_rejected():
    for field, blob in ((layout.PROFILES_INDEX, b"\x05n"), (layout.VARIABLES_INDEX, b"\x01n\xff\xff"), (6, b"\x09")):
        whole = body(variables={b"0123456789": b""}, profiles=[(b"0123456789", b"")])
        start = layout.RECORD_HEADER_BYTES + 2 * layout.LEG_HEADER_BYTES
        for before in range(field):
            start += int.from_bytes(whole[layout.STRING_LENGTHS_OFFSET + 2 * before :][:2], "little")
        hostile = bytearray(whole)
        hostile[start : start + len(blob)] = blob
        assert CODEC.is_valid_body(whole)
        assert not CODEC.is_valid_body(bytes(hostile))


def test_leg_overlapping_optional_fields_of_another_is_rejected():
    first = LegRecord(b"x", unknown_optional_fields=[(b"colour", b"red")])
    whole = bytearray(body(callees=[first, LegRecord(b"to")]))
    assert CODEC.is_valid_body(bytes(whole))
    whole[layout.RECORD_HEADER_BYTES + layout.LEG_HEADER_BYTES + layout.LEG_STRINGS_OFFSET] -= 1
    assert not CODEC.is_valid_body(bytes(whole))
    assert not CODEC.is_valid_body(body(callees=[first]).replace(b"\x06colour", b"\x60colour"))


def test_key_requires_call_id_and_tag():
    for key in (b"call\0from", b"call\0from\x001.2.3", b"c" * 255 + b"\0t"):
        assert is_valid_dialog_key(key)
        assert is_valid_dialog_entry(key, body())
        assert not is_valid_dialog_entry(key, b"")
    wrong = b"", b"call", b"call\0", b"\0tag", b"a\0b\0c\0d", b"a\r\nb\0c", b"c" * 256 + b"\0t"
    for key in wrong:
        assert not is_valid_dialog_key(key)
        assert not is_valid_dialog_entry(key, body())


@given(st.integers(0, len(body()) - 4), st.integers(0, 2**32 - 1))
def test_every_accepted_record_can_be_decoded(where, value):
    draft = bytearray(body())
    put_u32(draft, where, value)
    accepted = bytes(draft)
    if CODEC.is_valid_body(accepted):
        dialog_record = decode_dialog_record(KEY, accepted)
        assert len(dialog_record.callees) <= bounds.MAX_DIALOG_LEGS
        assert dialog_record.end_reason_text is not None
        assert CODEC.merge(accepted, bytes(draft)) is accepted


# -- One node is responsible for a call: the one active for its sharing tag, or its last owner ----


LIFETIME = 43_200
SETUP = 301


class TwoNodes:
    """Nodes 1 and 2 sharing one table, simulating instant replication."""

    def __init__(self, directory: Path, tag: str = "") -> None:
        self.table = DialogTable.create(str(directory / "dialogs.table"), 100)
        self.table.reseed_dialog_id_generator(WALL_MS // 1000)
        self.members = DialogProfileTable.create(None, 100, 1_000)
        self.slots = ProcessTable.create(None, 2, counter_ids.COUNTER_COUNT)
        self.pages = [SharedClusterState.create(None, node, ("vip",)) for node in (1, 2)]
        self.one, self.two = (self.tracker(page, tag) for page in self.pages)

    def tracker(self, page: SharedClusterState, tag: str) -> DialogTracker:
        rules = DialogTrackingSettings(
            node_id=page.local_node_id,
            default_sharing_tag=tag.encode(),
            timer_settings=DialogTimerSettings(ended_dialog_retention_s=5),
        )
        profiles = DialogProfiles(self.members, (), ())
        counters = self.slots.counters(page.local_node_id - 1)
        store = DialogStore(self.table, profiles, rules, HybridClock(), counters, page)
        store.set_time(WALL_MS)
        return DialogTracker(store)

    def call(self, tag: bytes = b"") -> Dialog:
        """Create an answered call on node 1."""
        dialog = self.one.create(invite(), b"s:1", sharing_tag=tag)
        dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
        return dialog

    def sweep(self, node: int, after_s: int) -> int:
        """Run the sweep on `node` after `after_s` seconds; return the call's state, 0 if removed."""
        tracker = self.one if node == 1 else self.two
        tracker.store.set_time(WALL_MS + after_s * 1000)
        DialogSweep(tracker).process_due_dialogs()
        rows, _ = self.table.scan(0, 10)
        return rows[0][1][2] if rows else 0


@pytest.fixture
def untagged(tmp_path: Path) -> TwoNodes:
    return TwoNodes(tmp_path)


@pytest.fixture
def tagged(tmp_path: Path) -> TwoNodes:
    return TwoNodes(tmp_path, "vip")


def test_standalone_node_is_responsible_for_all_calls(tmp_path):
    nodes = TwoNodes(tmp_path)
    store = nodes.one.store
    standalone = DialogStore(
        store.table, store.profiles, DialogTrackingSettings(node_id=9), HybridClock(), store.counters
    )
    assert standalone.is_owned_by_this_node(nodes.call().encoded_record)
    assert standalone.is_owned_by_this_node(nodes.call(b"vip").encoded_record)


def test_last_writer_is_responsible_for_untagged_call(untagged):
    call, stores = untagged.call(), (untagged.one.store, untagged.two.store)
    assert [store.is_owned_by_this_node(call.encoded_record) for store in stores] == [True, False]
    assert untagged.sweep(2, LIFETIME + 1) == DialogState.CONFIRMED_NA
    other = untagged.two.get_dialog(call.key)
    assert other.set_variable(b"account", b"17")
    assert [store.is_owned_by_this_node(other.encoded_record) for store in stores] == [False, True]
    assert untagged.sweep(1, LIFETIME + 1) == DialogState.CONFIRMED_NA
    assert untagged.sweep(2, LIFETIME + 1) == DialogState.DELETED


def test_profile_with_only_remote_counts_expires(untagged):
    untagged.members.store_peer_dialog_count(b"all\0", 2, 1, 4, WALL_MS // 1_000 + 9, WALL_MS // 1_000)
    for seconds in (8, 9):
        untagged.one.store.set_time(WALL_MS + seconds * 1_000)
        DialogSweep(untagged.one).remove_stale_profile_members()
        assert untagged.members.has_profile_entry(b"all\0") == (seconds == 8)


def test_anycast_call_is_handled_by_its_creator_unless_overdue(untagged):
    stores = untagged.one.store, untagged.two.store
    for store in stores:
        store.rules = DialogTrackingSettings(node_id=store.rules.node_id, is_anycast_cluster=True)
    call = untagged.two.get_dialog(untagged.call().key)
    call.callee_leg_offset = layout.RECORD_HEADER_BYTES
    assert call.on_bye_response(2, 200)  # on node 2; node 1 may have seen the same BYE
    assert [store.is_owned_by_this_node(call.encoded_record) for store in stores] == [True, False]
    for late, is_responsible in ((9, [True, False]), (10, [False, True])):
        for store in stores:
            store.set_time(WALL_MS + (store.rules.ended_dialog_retention_s + late) * 1000)
        assert [store.is_owned_by_this_node(call.encoded_record) for store in stores] == is_responsible
    cdr_started = bytearray(call.encoded_record)
    put_u32(cdr_started, layout.FLAGS_OFFSET, layout.FLAG_CDR_WRITE_STARTED)
    stores[0].set_time(WALL_MS)
    assert not stores[0].is_owned_by_this_node(bytes(cdr_started))


def test_node_active_for_sharing_tag_is_responsible(tagged):
    payload = tagged.call().encoded_record
    assert not tagged.one.store.is_owned_by_this_node(payload)
    tagged.pages[1].set_sharing_tag_state(b"vip", 1, is_active=True)
    assert tagged.two.store.is_owned_by_this_node(payload)
    assert not tagged.one.store.is_owned_by_this_node(payload)
    assert tagged.sweep(1, LIFETIME + 1) == DialogState.CONFIRMED_NA
    assert tagged.sweep(2, LIFETIME + 1) == DialogState.DELETED
    tagged.pages[1].set_sharing_tag_state(b"vip", 2, is_active=False)
    assert tagged.sweep(2, LIFETIME + 30) == DialogState.DELETED
    tagged.pages[0].set_sharing_tag_state(b"vip", 3, is_active=True)
    assert tagged.sweep(1, LIFETIME + 30) == 0


@pytest.mark.parametrize(("tag", "is_responsible"), [(b"vip", [False, True]), (b"former", [True, False])])
def test_call_may_have_its_own_sharing_tag(untagged, tag, is_responsible):
    """A tag that is no longer configured is treated as no tag."""
    payload = untagged.call(tag).encoded_record
    untagged.pages[1].set_sharing_tag_state(b"vip", 1, is_active=True)
    assert [node.store.is_owned_by_this_node(payload) for node in (untagged.one, untagged.two)] == is_responsible


def test_call_of_failed_node_is_adopted_after_ten_minutes(untagged):
    untagged.call()
    over = LIFETIME + 600
    assert untagged.sweep(2, over - 1) == DialogState.CONFIRMED_NA
    assert untagged.sweep(2, over) == DialogState.DELETED


def test_call_with_sharing_tag_is_never_adopted(tagged):
    tagged.call()
    assert tagged.sweep(2, LIFETIME + 6_000) == DialogState.CONFIRMED_NA


@pytest.mark.parametrize(
    ("state", "due_s"), [("answered", LIFETIME), ("up", LIFETIME), ("invited", SETUP), ("ended", 5), ("wanted", 0)]
)
def test_call_is_adopted_when_overdue_for_ten_minutes(untagged, state, due_s):
    """Overdue pings do not count. A call is adopted only to end it and write its CDR."""
    dialog, wall = (untagged.one.create(invite(), b"s:1", layout.FLAG_OPTIONS_PING_CALLER), WALL_MS // 1000)
    if state != "invited":
        dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    if state == "up":
        dialog.callee_leg_offset = layout.RECORD_HEADER_BYTES
        dialog.on_ack()
    elif state == "ended":
        dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
        assert not untagged.two.store.remove_dialog_if_finished(dialog.key)
    assert state != "wanted" or dialog.update(partial(mark_dialog_for_termination, now=wall))
    assert [is_dialog_abandoned(dialog.encoded_record, wall + due_s + late) for late in (599, 600)] == [False, True]


def test_active_node_detects_intermediate_failover(tagged):
    call = tagged.call()
    tagged.pages[0].set_sharing_tag_state(b"vip", 5, is_active=True)
    since = call.sharing_tag_epoch()
    tagged.pages[0].set_sharing_tag_state(b"vip", 6, is_active=False)
    tagged.pages[0].set_sharing_tag_state(b"vip", 7, is_active=True)
    assert call.is_owned()
    assert call.sharing_tag_epoch() != since
