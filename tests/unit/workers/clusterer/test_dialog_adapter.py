"""Tests for dialog replication: both nodes know every call, and profiles count it once."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from proxy.cluster.change_encoder import ChangeEncoder
from proxy.cluster.digests import AntiEntropyDigests
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout as dialog_layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.timers.sweep import DialogSweep
from proxy.errors import TableFull
from proxy.limits import counters as counter_ids
from proxy.registrar.binding import Binding, encode_bindings
from proxy.shm import layout
from proxy.shm.batch_scan import iter_batches
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.location_table import LocationTable
from proxy.shm.table_ids import DIALOGS_TABLE_ID, LOCATION_TABLE_ID
from tests.support.calls.call_messages import in_dialog_request, invite, response
from tests.support.cluster.dialog_node import ALL, KEY, WALL_MS, Node
from workers.clusterer.store import ReplicatedTableStore
from workers.clusterer.table_adapters import BindingsReplicationAdapter


class Pair:
    """Two nodes, with helpers that set up a call on the first."""

    def __init__(self, directory: Path) -> None:
        self.a, self.b = Node(directory, 1), Node(directory, 2)

    def ringing(self) -> Dialog:
        dialog = self.a.tracker.create(invite(), b"s:1")
        assert dialog is not None
        dialog.join_profile(b"all", b"", 1)
        dialog.join_profile(b"caller", b"alice", 1)
        dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
        assert self.b.replicate_from(self.a)
        return dialog

    def up(self) -> Dialog:
        dialog = self.ringing()
        dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
        assert self.b.replicate_from(self.a)
        return dialog

    def are_equal(self) -> bool:
        return self.a.body() == self.b.body()


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair(tmp_path)


def test_replica_is_byte_identical(pair):
    pair.up()
    assert pair.are_equal()
    assert not pair.b.replicate_from(pair.a)
    assert not pair.a.replicate_from(pair.b)
    assert pair.b.table.count_early_and_active() == (0, 1)
    assert pair.b.table.expires_at(KEY) == pair.a.table.expires_at(KEY)


def test_call_of_either_node_is_in_profile_on_both(pair):
    pair.ringing()
    assert (pair.a.profile_size(), pair.b.profile_size()) == (1, 1)
    assert pair.b.members.list_dialog_hashes(b"caller\0alice") == [pair.b.table.hash_key(KEY)]
    other = pair.b.tracker.create(invite(2), b"s:1")
    assert other is not None
    assert not other.join_profile(b"all", b"", 1), "the limit counts the other node's call"
    assert other.join_profile(b"all", b"", 2)
    assert pair.a.replicate_from(pair.b, dialog_key(b"call-2", b"a"))
    assert (pair.a.profile_size(), pair.b.profile_size()) == (2, 2)


def test_replicated_profile_members_ignore_limit_and_count_once(pair):
    dialog = pair.up()
    for number in range(3):
        dialog.set_variable(b"n", b"%d" % number)
        assert pair.b.replicate_from(pair.a)
    assert pair.b.profile_size() == 1
    dialog.leave_profile(b"all", b"")
    dialog.join_profile(b"caller", b"bob", 0)
    pair.b.replicate_from(pair.a)
    assert (pair.b.profile_size(), pair.b.profile_size(b"caller\0bob")) == (0, 1)


def test_commit_that_loses_race_leaves_no_profile_member(pair):
    pair.ringing()
    body = pair.a.body()
    assert body is not None
    other = Node(Path(pair.b.table.arena.path).parent, 3)
    assert not other.adapter.write_merged_record(KEY, 77, None, body), "the record has changed meanwhile"
    assert other.profile_size() == 0


def test_undeclared_profile_is_ignored(pair):
    dialog = pair.up()
    record = dialog.record()
    record.profiles = [(b"other", b""), (b"all", b"x"), (b"caller", b"alice")]
    record.version += 1
    assert pair.b.merge(KEY, encode_dialog_record(record))
    assert [row[0] for row in pair.b.members.dialog_counts_by_key_prefix(b"", 0)] == [b"caller\0alice"]


def test_bye_on_one_node_ends_dialog_on_both(pair):
    pair.up()
    matched = pair.b.tracker.match_dialog(in_dialog_request(b"BYE", 2))
    assert matched is not None
    assert matched.on_bye_response(2, 200)
    assert pair.a.replicate_from(pair.b)
    assert (pair.a.profile_size(), pair.b.profile_size()) == (0, 0)
    assert pair.a.table.count_early_and_active() == pair.b.table.count_early_and_active() == (0, 0)
    assert pair.a.dialog().record().owner_node == 2, "the node that changed the dialog last owns it"


def test_dialog_is_owned_by_node_that_last_changed_it(pair):
    dialog = pair.up()
    assert dialog.record().owner_node == 1
    matched = pair.b.tracker.match_dialog(in_dialog_request(b"INFO", 2))
    assert matched is not None
    matched.on_in_dialog_request(in_dialog_request(b"INFO", 2))
    pair.a.replicate_from(pair.b)
    assert pair.are_equal()
    assert pair.a.dialog().record().owner_node == 2
    assert pair.a.dialog().set_variable(b"n", b"1")
    assert pair.a.dialog().record().owner_node == 1


def test_peer_matches_retransmitted_invite_to_dialog(pair):
    dialog = pair.ringing()
    again = pair.b.tracker.create(invite(), b"s:1")
    assert again is not None
    assert again.did == dialog.did
    assert pair.b.tracker.find_dialog_created_by_invite(response(200), b"z9hG4bKx") is not None
    assert pair.b.tracker.find_dialog_created_by_invite(response(200), b"z9hG4bKother") is None


def test_2xx_may_arrive_at_other_node(pair):
    pair.ringing()
    matched = pair.b.tracker.find_dialog_created_by_invite(response(200), b"z9hG4bKx")
    assert matched is not None
    matched.on_answer(response(200), b"s:2", b"")
    assert pair.b.table.count_early_and_active() == (0, 1)
    # the first node has not learned of the answer and times the call out
    pair.a.pass_time(60_000)
    assert pair.a.dialog().end(DialogEvent.INVITE_FAILED, EndReason.FAILED, 408)
    assert pair.a.profile_size() == 0
    assert pair.a.replicate_from(pair.b)
    assert not pair.b.replicate_from(pair.a)
    assert pair.a.dialog().state == DialogState.CONFIRMED_NA
    assert (pair.a.profile_size(), pair.b.profile_size()) == (1, 1)


def test_worker_change_conflicts_with_replicated_change(pair):
    dialog = pair.up()
    matched = pair.b.tracker.match_dialog(in_dialog_request(b"BYE", 2))
    assert matched is not None
    matched.on_bye_response(2, 200)
    pair.a.replicate_from(pair.b)
    # a worker of the first node still holds the old state of the call
    dialog.callee_leg_offset, dialog.from_caller = dialog_layout.RECORD_HEADER_BYTES, True
    assert not dialog.on_bye_response(3, 200)
    assert dialog.state == DialogState.DELETED
    assert dialog.record().version > pair.b.dialog().record().version


def test_late_bye_response_does_not_change_tombstone(pair):
    pair.up()
    matched = pair.b.tracker.match_dialog(in_dialog_request(b"BYE", 2))
    assert matched is not None
    pair.a.dialog().end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    pair.a.sweep_to_tombstone()
    assert pair.b.replicate_from(pair.a)
    assert not matched.on_bye_response(2, 200)
    matched.on_ack()
    matched.on_in_dialog_request(in_dialog_request(b"INFO", 9))
    assert pair.are_equal()


def test_callee_leg_is_found_after_peer_reorders_legs(pair):
    dialog = pair.up()
    matched = pair.b.tracker.match_dialog(in_dialog_request(b"BYE", 2))
    assert matched is not None

    def reorder(call) -> bytearray:
        record = call.record()
        record.callees.insert(0, LegRecord(b"other", b"sip:c@192.0.2.3", state=DialogState.DELETED))
        return bytearray(encode_dialog_record(record))

    sender = matched.sender()
    assert dialog.update(reorder)
    pair.b.replicate_from(pair.a)
    assert matched.on_bye_response(2, 200)
    assert [leg.cseq for leg in matched.record().callees] == [0, 0]
    assert [leg.caller_cseq for leg in matched.record().callees] == [0, 2]
    assert (sender.callee_tag, sender.cseq) == (b"b", 2), "a party follows its leg too"


def test_ended_call_leaves_tombstone_until_all_nodes_have_it(pair):
    dialog = pair.up()
    dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    full = pair.a.body()
    assert full is not None
    pair.a.sweep_to_tombstone()
    pair.b.replicate_from(pair.a)
    assert pair.are_equal()
    assert not pair.b.merge(KEY, full), "a late copy does not revive the dialog"
    for node in (pair.a, pair.b):
        sweep = DialogSweep(node.tracker)
        version = node.dialog().record().version
        node.pass_time(5_000)
        assert sweep.sweep_tombstones(version) == 0
        assert sweep.sweep_tombstones(version + 1) == 1
        assert node.table.count == 0
        assert node.process_table.counter_total(counter_ids.DIALOGS_DROPPED_UNREPLICATED) == 0, (
            "every node has the tombstone"
        )


def test_tombstones_are_evicted_to_make_space_for_calls(tmp_path):
    node = Node(tmp_path, 1)
    sweep = DialogSweep(node.tracker)
    for number in range(50):
        dialog = node.tracker.create(invite(number), b"s:1")
        assert dialog is not None
        dialog.end(DialogEvent.INVITE_FAILED, EndReason.FAILED, 486)
    node.pass_time(60_000)
    assert sweep.process_due_dialogs() == 50
    assert sweep.sweep_tombstones(0) == 0
    node.pass_time(3_000)
    assert sweep.sweep_tombstones(0) == 50
    assert node.process_table.counter_total(counter_ids.DIALOGS_DROPPED_UNREPLICATED) == 50


def test_reused_call_id_and_tag_create_new_dialog_on_all_nodes(pair):
    dialog = pair.ringing()
    dialog.on_failure(407)
    pair.b.replicate_from(pair.a)
    again = pair.a.tracker.create(invite(cseq=2, branch=b"z9hG4bKx2"), b"s:1")
    assert again is not None
    assert again.did != dialog.did
    assert again.key == KEY
    pair.b.replicate_all_from(pair.a)
    assert pair.are_equal()
    assert pair.b.dialog().did == again.did
    assert pair.b.table.count == pair.a.table.count == 2
    assert pair.b.table.count_early_and_active() == (0, 0)


def test_reused_call_id_and_tag_replace_tombstone(pair):
    pair.ringing().on_failure(486)
    pair.a.sweep_to_tombstone()
    pair.b.replicate_from(pair.a)
    again = pair.b.tracker.create(invite(cseq=2, branch=b"z9hG4bKx2"), b"s:1")
    assert again is not None
    assert pair.b.table.count == 1
    assert pair.a.replicate_from(pair.b)
    assert pair.are_equal()


def test_new_dialog_wins_even_after_clock_rollback(pair):
    dialog = pair.ringing()
    dialog.on_failure(407)
    pair.b.replicate_from(pair.a)
    pair.b.store.set_time(WALL_MS - 3_600_000)
    again = pair.b.tracker.create(invite(cseq=2, branch=b"z9hG4bKx2"), b"s:1")
    assert again is not None
    assert pair.a.replicate_from(pair.b)
    assert pair.a.dialog().did == again.did


def test_cdr_is_finalized_once(pair):
    """The node that finalizes the CDR writes it; a peer's later view of the end is ignored."""
    dialog = pair.up()
    dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    late = replace(decode_dialog_record(KEY, dialog.encoded_record), version=dialog.record().version + 99, owner_node=2)
    pair.a.sweep_to_tombstone()
    assert not pair.a.merge(KEY, encode_dialog_record(late))
    assert pair.b.merge(KEY, encode_dialog_record(late))
    assert pair.b.replicate_from(pair.a)
    assert pair.are_equal()


def test_record_that_peer_would_reject_is_not_sent(pair):
    dialog = pair.up()
    invalid = replace(dialog.record(), from_uri=b"sip:a\x01@b")
    payload = encode_dialog_record(invalid)
    assert pair.a.table.commit(KEY, dialog.cas_token, payload, invalid.next_check_at, 0)
    assert pair.a.body() is None
    assert pair.a.adapter.encode_record_for_peers(b"no key of a call", dialog.encoded_record) is None
    assert pair.a.process_table.counters(1).get(counter_ids.CORRUPT_SHM_RECORDS) == 2


def test_corrupt_record_is_replaced(pair):
    assert pair.b.table.commit(KEY, 0, b"garbage", 0, 0)
    body = encode_dialog_record(DialogRecord(KEY, state=DialogState.EARLY, profiles=[(b"all", b"")]))
    assert pair.b.adapter.write_merged_record(KEY, pair.b.table.read_with_cas_token(KEY)[1], b"garbage", body)
    assert pair.b.profile_size() == 1


def test_profile_member_added_before_crash_counts_once(pair):
    dialog = pair.a.tracker.create(invite(), b"s:1")
    assert dialog is not None
    dialog.join_profile(b"all", b"", 0)
    did = dialog.encoded_record[dialog_layout.DIALOG_ID_OFFSET : dialog_layout.OFFSET_AFTER_DIALOG_ID]
    pair.b.members.add_dialog_within_limit(ALL, did, pair.b.table.hash_key(KEY), 0, 1)
    assert pair.b.replicate_from(pair.a)
    assert pair.b.profile_size() == 1


def test_locked_profile_does_not_block_replication(pair):
    members = pair.b.members
    stripe_at = layout.HEADER_BYTES + (members.hash_profile_key(ALL) & 255) * layout.CACHE_LINE_BYTES
    members.arena.lock(stripe_at)
    pair.up().end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert (pair.b.profile_size(), pair.b.profile_size(b"caller\0alice")) == (0, 1)
    assert pair.b.replicate_from(pair.a)
    members.arena.unlock(stripe_at)
    assert pair.b.profile_size(b"caller\0alice") == 0
    assert pair.b.process_table.counters(1).get(counter_ids.LOCK_TIMEOUTS) == 2, (
        "one timeout for joining and one for leaving"
    )


def test_call_is_replicated_even_if_profile_table_is_full(tmp_path):
    pair = Pair(tmp_path)
    for number in range(100_000):
        with suppress(TableFull):
            pair.b.members.add_dialog_within_limit(ALL, number.to_bytes(16, "little"), 1, 0, 1)
        if pair.b.profile_size() == pair.b.members.member_slot_count:
            break
    dialog = pair.a.tracker.create(invite(), b"s:1")
    assert dialog is not None
    dialog.join_profile(b"all", b"", 0)
    assert pair.b.replicate_from(pair.a), "the call is replicated, and the full profile table is counted"
    assert pair.b.process_table.counters(1).get(counter_ids.DIALOG_PROFILE_TABLE_FULL_ERRORS) == 1


def test_store_replicates_and_scans_both_tables(pair, tmp_path):
    phone = Binding(b"sip:a@192.0.2.1", b"call", 1)
    phone.replication_version, phone.origin_node = 1, 1
    location = BindingsReplicationAdapter(LocationTable.create(str(tmp_path / "location.table"), 64))
    ring = ChangeLogRingBuffer.create(None, 1_024)
    store = ReplicatedTableStore(ring, [pair.a.adapter, location])
    assert store.tables == (LOCATION_TABLE_ID, DIALOGS_TABLE_ID), "the order is the same on every node"
    for adapter in store.adapters.values():
        adapter.table.enable_change_log(ring, adapter.table_id)
    for number in range(40):
        assert pair.a.tracker.create(invite(number), b"s:1") is not None
        assert location.table.commit(b"u%d@example.com" % number, 0, encode_bindings([phone]), 0, 1)
    encoder = ChangeEncoder(AntiEntropyDigests(), store.record_codec_by_table_id, set())
    encoder.begin_change_batch(0)
    assert store.encode_unread_changes(1_000, 0, encoder) == encoder.change_count == 80
    for limit in (7, 1_000):
        tables = [table for batch in iter_batches(store.scan_records, limit) for table, _, _ in batch]
        assert Counter(tables) == {LOCATION_TABLE_ID: 40, DIALOGS_TABLE_ID: 40}
    for excluded, expected in (
        ({LOCATION_TABLE_ID}, {DIALOGS_TABLE_ID: 40}),
        (set(), {LOCATION_TABLE_ID: 40, DIALOGS_TABLE_ID: 40}),
    ):
        store.set_tables_excluded_from_replication(excluded)
        records = [record for batch in iter_batches(store.scan_records, 1_000) for record in batch]
        assert Counter(table for table, _, _ in records) == expected
        for table, key, _ in [(LOCATION_TABLE_ID, b"gone", b""), *records]:
            ring.append_change(table, key)
        assert store.encode_unread_changes(7, 0, encoder) == 7
        assert store.encode_unread_changes(1_000, 0, encoder) == len(records) + (not excluded) - 7
