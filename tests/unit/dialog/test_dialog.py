"""Tests for dialogs shared between processes: IDs, variables, profiles and timers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding import layout as dialog_layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.optional_fields import ANY_DIALOG_ID_FIELD
from proxy.dialog.encoding.record import read_dialog_id
from proxy.dialog.encoding.record_checks import is_valid_dialog_record
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.feature_state.bridge import Bridge, ParkingState, TransferState
from proxy.dialog.legs.reachability import refresh_targets
from proxy.dialog.legs.route_set import has_contact_uri
from proxy.dialog.profiles import DialogProfiles
from proxy.dialog.replication.placeholder import make_placeholder_for_unreplicated_dialog
from proxy.dialog.retry_queue import RetryQueue
from proxy.dialog.rules import DialogTrackingSettings, parse_dialog_flag_letters
from proxy.dialog.states import (
    DIALOG_EVENT_COUNT,
    DIALOG_TRANSITIONS,
    END_REASON_TEXTS,
    DialogEvent,
    DialogState,
    EndReason,
    transition_table_as_bytes,
)
from proxy.dialog.store import COMMIT_RETRY_BATCH_SIZE, MAX_QUEUED_COMMIT_RETRIES, DialogStore
from proxy.dialog.timers.deadlines import (
    confirm_dialog_without_ack,
    due_keepalive_method,
    is_parked_call_check_due,
    next_dialog_timer_deadline,
    reason_to_end_call_now,
)
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.dialog.timers.removal import is_dialog_removable
from proxy.dialog.timers.session_timers import SessionTimer, encode_session_timers
from proxy.dialog.timers.sweep import DialogSweep
from proxy.dialog.tracker import PLACEHOLDER_DIALOG_ID, DialogTracker
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.dialog.validation import Validity, validate_in_dialog_request
from proxy.errors import LockTimeout, PolicyAborted, TableFull, UnknownDialogProfile
from proxy.features.dialog_tracking.call_setup.early_legs import end_early_dialogs_of_callee
from proxy.limits import counters as counter_ids
from proxy.shm.dialog_table import DIALOG_IDS_PER_BLOCK, DialogTable
from proxy.shm.layout import CACHE_LINE_BYTES, HEADER_BYTES
from proxy.shm.named_values import encode_pairs
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.sip.message import parse
from proxy.versions.hlc import HybridClock
from tests.support.calls.call_messages import WALL_MS, in_dialog_request, invite, response
from tests.support.calls.dialog_views import add_flags, view_of
from workers.control.commands.dialog_base import mark_dialog_for_termination


class TrackerPair:
    """Two dialog trackers over the same shared tables, simulating two processes."""

    def __init__(self, directory: Path, **rules: Any) -> None:
        self.table = DialogTable.create(str(directory / "dialogs.table"), 100)
        self.table.reseed_dialog_id_generator(WALL_MS // 1000)
        self.members = DialogProfileTable.create(None, 100, 1_000)
        self.slots = ProcessTable.create(None, 2, counter_ids.DIALOG_CHANGES_LOST + 1)
        self.one = self.tracker(0, **rules)
        self.other = self.tracker(1, **rules)

    def tracker(self, row: int, **rules: Any) -> DialogTracker:
        profiles = DialogProfiles(self.members, ("caller",), ("all",))
        counters = self.slots.counters(row)
        store = DialogStore(self.table, profiles, DialogTrackingSettings(**rules), HybridClock(), counters)
        store.set_time(WALL_MS)
        return DialogTracker(store)

    def create(self, number: int = 1) -> Dialog:
        dialog = self.one.create(invite(number), b"s:1")
        assert dialog is not None
        return dialog

    def confirmed(self, number: int = 1) -> Dialog:
        dialog = self.create(number)
        dialog.on_answer(response(200, number=number), b"s:2", b"192.0.2.2:5060")
        return dialog

    def count(self, name: str) -> int:
        return self.slots.counter_total(counter_ids.COUNTER_NAMES.index(name))


@pytest.fixture
def trackers(tmp_path: Path) -> TrackerPair:
    return TrackerPair(tmp_path)


def test_dialog_ids_are_never_reused(trackers, tmp_path):
    seen = set()
    for round_ in range(3):
        trackers.table.reseed_dialog_id_generator(5)  # the clock was set back
        for tracker in (trackers.tracker(0), trackers.tracker(1)):
            seen |= {tracker.store.new_dialog_id() for _ in range(5_000)}
        assert len(seen) == 10_000 * (round_ + 1)
    trackers.table.close(is_clean_shutdown=True)
    again = DialogTable.open_and_recover(str(tmp_path / "dialogs.table"))
    epoch = again.dialog_id_generator_seed()
    assert again.reseed_dialog_id_generator(5) == epoch + 1
    assert again.reseed_dialog_id_generator(2**31) == 2**31, "a new file takes its epoch from the time"
    assert again.reserve_dialog_id_block() >= 30_000


def test_dialog_id_consists_of_counter_epoch_and_node(trackers):
    """Each process allocates IDs from its own block of counter values."""
    store, epoch = (trackers.tracker(0, node_id=0xABCD).store, trackers.table.dialog_id_generator_seed())
    assert store.new_dialog_id()[8:] == epoch.to_bytes(4, "little") + b"\xcd\xab\0\0"
    other_id = trackers.other.store.new_dialog_id()
    assert other_id[:8] not in {store.new_dialog_id()[:8] for _ in range(DIALOG_IDS_PER_BLOCK)}


def test_dialog_and_record_format_the_dialog_id_identically(trackers):
    dialog = trackers.create()
    assert dialog.did.decode() == dialog.record().did


def test_new_record_contains_all_initial_call_data(trackers):
    trackers.one.store.rules = DialogTrackingSettings(default_sharing_tag=b"usual")
    flags, later = (
        dialog_layout.FLAG_OPTIONS_PING_CALLER | dialog_layout.FLAG_STORE_CALLER_SDP,
        encode_pairs([(b"account", b"a@x")]),
    )
    message = parse(invite(cseq=7).data.replace(b"\r\n\r\n", b"\r\nContent-Length: 3\r\n\r\nv=0"))
    fields = b"s:1", flags, 20, b"192.0.2.1:5060", b"192.0.2.9:1"
    dialog = trackers.one.create(message, *fields, b"vip", later)
    record = dialog.record()
    caller = LegRecord(b"a", b"sip:a@192.0.2.1", b"", b"s:1", DialogState.UNCONFIRMED, sdp=b"v=0")
    caller.nat_address = b"192.0.2.9:1"
    assert record == DialogRecord(
        dialog.key,
        node=1,
        owner_node=1,
        dialog_id_epoch=record.dialog_id_epoch,
        dialog_id_serial_number=record.dialog_id_serial_number,
        version=record.version,
        invite_branch_hash=record.invite_branch_hash,
        created_ms=WALL_MS,
        next_check_at=WALL_MS // 1_000 + trackers.one.store.rules.setup_timeout_s,
        lifetime_s=20,
        flags=flags,
        invite_cseq=7,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        sharing_tag=b"vip",
        source=b"192.0.2.1:5060",
        caller_account=b"a@x",
        caller=caller,
    )
    dialog.staged_optional_fields = {b"phrase": b"Gone"}
    dialog.on_answer(response(200, cseq=7), b"s:2", b"192.0.2.2:5060")
    record = dialog.record()
    assert (record.caller_account, record.rejection_phrase, dialog.staged_optional_fields) == (b"a@x", b"Gone", None)
    assert trackers.create(2).record().sharing_tag == b"usual"
    assert record.timeout_at == record.next_check_at == WALL_MS // 1_000 + 20
    dialog.update(Dialog.put_optional_field, b"phrase", b"Back")
    assert dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0, sends_byes=True)
    assert (dialog.record().rejection_phrase, dialog.record().flags) == (
        b"Back",
        flags | dialog_layout.BYE_PENDING_FLAGS | dialog_layout.FLAG_END_REQUESTED,
    )


def test_large_cseq_and_lifetime_are_stored(trackers):
    first = 0x7FFE_FFFF
    dialog = trackers.one.create(invite(cseq=first), b"s:1", 0, 86_400)
    dialog.on_provisional(response(180, b"c", cseq=first), b"s:2", b"d")
    dialog.on_answer(response(200, cseq=first), b"s:2", b"d")
    record = dialog.record()
    assert [leg.caller_cseq for leg in record.callees] == [first, first]
    assert record.timeout_at == WALL_MS // 1_000 + 86_400
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2))
    for number in (first + 2, first + 1):
        assert not matched.on_bye_response(number, 503)
    assert matched.record().callees[1].caller_cseq == first + 2


@pytest.mark.parametrize("accepts_any_id", [False, True])
def test_other_dialog_id_matches_only_a_call_that_a_failed_node_may_have_forwarded(trackers, accepts_any_id):
    dialog = trackers.one.create(invite(), b"s:1", 0, 86_400)
    dialog.on_answer(response(200), b"s:2", b"d")
    if accepts_any_id:
        dialog.update_or_retry(type(dialog).put_optional_field, ANY_DIALOG_ID_FIELD, b"1")
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2), b"0123456789abcdef")
    assert (matched and matched.did) == (dialog.did if accepts_any_id else None)
    assert trackers.one.match_dialog(in_dialog_request(b"BYE", 2), PLACEHOLDER_DIALOG_ID) is None


def test_long_uris_and_routes_are_limited_to_what_peers_accept(trackers):
    contact = b"sip:%b@h" % (b"x" * 506)
    long = invite(contact=b"<%b>" % contact).data.replace(b"@example.com>", b"@%b>" % (b"h" * 600))
    long = long.replace(b"From:", b"Record-Route: <sip:%b;lr>\r\nFrom:" % (b"p" * 2_040))
    record = trackers.one.create(parse(long), b"s:1").record()
    assert record.caller.route_set == b""
    assert (len(record.from_uri), len(record.to_uri), record.caller.contact) == (512, 512, contact)


def test_flag_letters_match_opensips():
    assert (
        parse_dialog_flag_letters("PpP")
        == dialog_layout.FLAG_OPTIONS_PING_CALLER | dialog_layout.FLAG_OPTIONS_PING_CALLEE
    )
    with pytest.raises(ValueError, match="not x"):
        parse_dialog_flag_letters("Px")


def test_watcher_is_notified_once_per_state_change(trackers):
    notifications = []
    trackers.one.store.on_dialog_state_change = lambda key, before, now: notifications.append(
        (before, now[dialog_layout.STATE_OFFSET])
    )
    assert trackers.confirmed().set_variable(b"account", b"17")
    matched = trackers.one.match_dialog(in_dialog_request(b"ACK", 1))
    matched.on_ack()
    assert notifications == [(1, 3), (3, 4)]
    assert matched.record().next_check_at == matched.record().timeout_at, "only the lifetime is still due"


def test_second_call_with_same_key_has_later_creation_time(trackers):
    """This holds even within one millisecond, because other nodes order calls by that time."""
    first = trackers.create()
    assert first.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    second = trackers.one.create(invite(cseq=2, branch=b"z9hG4bKnew"), b"s:1")
    assert second.record().created_ms > first.record().created_ms
    assert trackers.table.read(first.key + b"\0" + first.did) == first.encoded_record


def test_new_call_replaces_one_already_set_aside_by_crashed_worker(trackers):
    first = trackers.create()
    assert first.on_failure(407)
    assert trackers.one.store.commit_record(first.key + b"\0" + first.did, 0, first.encoded_record)
    assert trackers.one.create(invite(cseq=2), b"s:1").key == first.key


@pytest.mark.parametrize(
    ("flags", "count"),
    [
        (dialog_layout.FLAG_CDR_WRITE_STARTED, 2),
        (dialog_layout.FLAG_CDR_WRITE_STARTED | dialog_layout.FLAG_CDR_WRITTEN, 1),
    ],
)
def test_ended_call_is_kept_beside_its_successor_until_cdr_is_written(trackers, flags, count):
    dialog = trackers.create()
    assert dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert dialog.update(add_flags, flags)
    assert trackers.one.create(invite(cseq=2, branch=b"z9hG4bKnew"), b"s:1") is not None
    assert trackers.table.count == count


@pytest.mark.parametrize(("seconds", "refresher", "due"), [(90, b"", 60), (600, b"", 568), (600, b"INVITE", 300)])
def test_session_timer_refreshes_at_half_interval_and_ends_before_expiry(seconds, refresher, due):
    assert SessionTimer(seconds, 1_000, refresher).refresh_or_bye_due_at == 1_000 + due


CHANGES: list[Callable[[Dialog], object]] = [
    lambda call: call.on_provisional(response(180, b"c"), b"s:2", b"d"),
    lambda call: call.on_answer(response(200), b"s:2", b"d"),
    lambda call: call.on_ack(is_for_2xx=True),
    lambda call: call.on_bye_response(2, 200),
    lambda call: call.on_in_dialog_request(in_dialog_request(b"INFO", 2)),
    lambda call: refresh_targets(call, (b"sip:new", b"")),
    lambda call: call.store_rewritten_uris(b"sip:new", b"", b""),
    lambda call: call.on_failure(486),
    lambda call: call.extend_setup_deadline(),
    lambda call: call.update(lambda record: True),
    lambda call: call.update(Dialog.put_optional_field, b"phrase", b"No"),
    lambda call: call.set_variable(b"other", b""),
    lambda call: call.join_profile(b"caller", b"alice", 0),
    lambda call: call.leave_profile(b"all", b""),
]


@pytest.mark.parametrize("change", CHANGES)
def test_change_is_applied_to_latest_record(trackers, change):
    trackers.create().on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    call = trackers.one.match_dialog(in_dialog_request(b"INFO", 2))
    assert call.join_profile(b"all", b"", 0)
    elsewhere = trackers.other.get_dialog(call.key)
    assert elsewhere.set_variable(b"account", b"17")
    trackers.one.store.set_time(WALL_MS + 200_000)
    change(call)
    newest = trackers.other.get_dialog(call.key)
    assert (newest.encoded_record, newest.variable(b"account")) == (call.encoded_record, b"17")
    assert newest.record().version > elsewhere.record().version


def test_only_one_process_ends_a_dialog(trackers):
    dialog = trackers.confirmed()
    elsewhere = trackers.other.get_dialog(dialog.key)
    assert elsewhere.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert not dialog.end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0)
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")  # retransmission
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2))
    assert not matched.on_bye_response(2, 200)
    assert (matched.record().end_reason_text, matched.record().end_code) == ("MI Termination", 200)
    assert trackers.count("dialog:failed_dialogs") == 0


def test_which_bye_responses_end_the_dialog(trackers):
    """RFC 5057 §5.1."""
    ends, call = set(), 1
    trackers.confirmed(call)
    for number, status in enumerate((200, *range(299, 700)), 2):
        if trackers.one.match_dialog(in_dialog_request(b"BYE", number, number=call)).on_bye_response(number, status):
            ends.add(status)
            call = number
            trackers.confirmed(call)
    ending_statuses = {403, 404, 405, 408, 410, 416, 480, 481, 482, 483, 484, 485, 501, 502, 604}
    assert ends == {200, 299} | ending_statuses


# -500: the BYE arrived during ringing
@pytest.mark.parametrize(("bye_delay_ms", "ended"), [(1_000, 1_000), (-500, 0)])
def test_call_ends_on_bye_response_with_bye_arrival_as_end_time(trackers, bye_delay_ms, ended):
    trackers.confirmed()
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2))
    matched.bye_received_ms = WALL_MS + bye_delay_ms
    trackers.one.store.set_time(WALL_MS + 9_000)
    assert matched.on_bye_response(2, 200)
    record = matched.record()
    (leg,) = record.callees
    assert (record.ended_ms, leg.ended_at_ms) == (WALL_MS + ended, WALL_MS + ended)
    assert record.end_reason == leg.end_reason == EndReason.DOWNSTREAM_BYE
    delay = trackers.one.store.rules.ended_dialog_retention_s
    assert record.next_check_at == WALL_MS // 1_000 + 9 + delay, "the delete delay starts at the response"


@pytest.mark.parametrize("spare_status", [200, 408])
@pytest.mark.parametrize("order", [(b"c", b"b"), (b"b", b"c")], ids=["in order", "the spare leg's result is late"])
def test_call_with_two_answers_ends_at_its_last_bye_whatever_the_order_of_the_responses(trackers, order, spare_status):
    trackers.confirmed().on_answer(response(200, b"c"), b"s:2", b"192.0.2.3:5060")
    byes = {tag: trackers.one.match_dialog(in_dialog_request(b"BYE", 2, b"a", tag)) for tag in order}
    byes[b"c"].bye_received_ms, byes[b"b"].bye_received_ms = WALL_MS + 10, WALL_MS + 12_000
    trackers.one.store.set_time(WALL_MS + 32_000)
    assert [byes[tag].on_bye_response(2, spare_status if tag == b"c" else 200) for tag in order] == [False, True]
    assert byes[order[-1]].record().ended_ms == WALL_MS + 12_000


@pytest.mark.parametrize("replicated", [True, False])
def test_2xx_after_bye_ends_call_only_if_replicated(tmp_path, replicated):
    trackers = TrackerPair(tmp_path, replicated=replicated)
    dialog = trackers.create()
    dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    assert dialog.join_profile(b"all", b"", 0)
    matched = trackers.other.match_dialog(in_dialog_request(b"BYE", 2))
    matched.bye_received_ms = WALL_MS - 5
    assert not matched.on_bye_response(2, 200)
    (leg,) = matched.record().callees
    assert (leg.ended_at_ms, leg.end_reason) == (WALL_MS - 5, EndReason.DOWNSTREAM_BYE)
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    matched.on_ack(True)
    assert matched.state == (DialogState.DELETED if replicated else DialogState.CONFIRMED)
    assert trackers.members.member_count(b"all\0", 0) == (not replicated)


@pytest.mark.parametrize("hangs_up", [True, False])
def test_ack_for_2xx_implies_call_was_answered(trackers, hangs_up):
    """Another node saw the 2xx. The ACK may precede or follow the BYE.

    An ACK for a failure response implies nothing.
    """
    dialog = trackers.create()
    dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    assert dialog.join_profile(b"all", b"", 0)
    assert not hangs_up or not trackers.one.match_dialog(in_dialog_request(b"BYE", 2)).on_bye_response(2, 200)
    ack = trackers.one.match_dialog(in_dialog_request(b"ACK", 1))
    ack.on_ack()
    assert ack.state == DialogState.EARLY
    ack.on_ack(True)
    record, reason = ack.record(), EndReason.DOWNSTREAM_BYE if hangs_up else EndReason.NONE
    state = DialogState.DELETED if hangs_up else DialogState.CONFIRMED
    assert (record.state, record.end_reason) == (state, reason)
    assert trackers.members.member_count(b"all\0", 0) == (not hangs_up)


@pytest.mark.parametrize(("lifetime", "due"), [(3_600, 60), (30, 30)])
def test_remaining_fork_keeps_its_ack_timeout(trackers, lifetime, due):
    dialog = trackers.one.create(invite(), b"s:1", 0, lifetime)
    for tag in (b"b", b"c"):
        dialog.on_answer(response(200, tag), b"s:2", b"192.0.2.2:5060")
    assert dialog.record().next_check_at == WALL_MS // 1_000 + due
    trackers.one.match_dialog(in_dialog_request(b"ACK", 1)).on_ack()
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2))
    assert not matched.on_bye_response(2, 200)
    assert (matched.state, matched.record().next_check_at) == (DialogState.CONFIRMED, WALL_MS // 1_000 + due)
    trackers.one.store.set_time(WALL_MS + 9_000)
    last = trackers.one.match_dialog(in_dialog_request(b"BYE", 2, b"a", b"c"))
    assert last.on_bye_response(2, 200)
    assert [leg.ended_at_ms - WALL_MS for leg in last.record().callees] == [0, 9_000]


def test_rejected_bye_does_not_end_dialog(trackers):
    trackers.confirmed()
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2))
    assert not matched.on_bye_response(2, 503)
    assert matched.state == DialogState.CONFIRMED_NA
    assert matched.record().callees[0].caller_cseq == 2, "the CSeq is stored although the BYE was rejected"
    assert matched.on_bye_response(3, 200)


@pytest.mark.parametrize(("status", "at_ms"), [(200, WALL_MS + 5_000), (503, 0)])
def test_bye_from_callee_implies_call_was_answered(trackers, status, at_ms):
    """The 2xx went through another node."""
    trackers.create().on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    trackers.one.store.set_time(WALL_MS + 9_000)
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 2, b"b", b"a"))
    matched.bye_received_ms = WALL_MS + 5_000
    assert matched.on_bye_response(2, status) == (at_ms > 0)
    record = matched.record()
    assert (record.answered_ms, record.ended_ms) == (at_ms, at_ms)


def test_update_returns_its_result_only_if_it_was_written(trackers):
    dialog, table = trackers.create(), trackers.table
    with pytest.raises(AttributeError, match="only in"):
        dialog.end_code = 486
    table.lock_stripe(table.hash_key(dialog.key) & table.lock_stripe_mask)
    assert (dialog.update(add_flags, 1), dialog.commit_failed, dialog.flags) == (None, True, 0)
    table.arena.unlock(table.stripe_lock_offset(table.hash_key(dialog.key)))
    assert (dialog.update(lambda call: not add_flags(call, 1)), dialog.commit_failed, dialog.flags) == (None, False, 0)
    assert trackers.other.get_dialog(dialog.key).update(add_flags, 2)
    assert (dialog.update(add_flags, 1), dialog.flags) == (True, 3), "the other process's change is kept"


def test_write_blocked_by_busy_lock_is_retried(trackers):
    dialog = trackers.create()
    store, table = trackers.one.store, trackers.table
    stripe = table.hash_key(dialog.key) & table.lock_stripe_mask

    def blocked(change: Callable[[], object]) -> None:
        table.lock_stripe(stripe)
        change()
        store.retry_failed_commits(0.0)
        table.arena.unlock(table.stripe_lock_offset(table.hash_key(dialog.key)))
        store.retry_failed_commits(0.1)
        assert len(store.commit_retry_queue) == 1, "not retried before the backoff has passed"
        store.retry_failed_commits(0.3)
        assert len(store.commit_retry_queue) == 0

    where = (b"s:2", b"192.0.2.2:5060", b"sip:there", b"192.0.2.7:1", dialog_layout.LEG_FLAG_CALLEE_IS_EXTERNAL)
    blocked(lambda: dialog.on_answer(response(202), *where))
    (leg,) = dialog.record().callees
    assert (leg.socket, leg.destination, leg.contact, leg.nat_address, leg.flags) == where
    assert (dialog.state, dialog.record().end_code) == (DialogState.CONFIRMED_NA, 202)
    matched = trackers.one.match_dialog(in_dialog_request(b"ACK", 1))
    store.next_commit_retry_at = 0.0
    blocked(matched.on_ack)
    assert DialogState(matched.state) == DialogState.CONFIRMED
    dialog = matched
    assert dialog.join_profile(b"all", b"", 0)
    store.next_commit_retry_at = 0.0
    blocked(lambda: dialog.on_bye_response(2, 401))
    assert dialog.is_live
    matched = trackers.one.match_dialog(in_dialog_request(b"BYE", 3))
    matched.bye_received_ms = WALL_MS + 5
    store.next_commit_retry_at = 0.0
    blocked(lambda: matched.on_bye_response(3, 200))
    assert matched.record().callees[0].caller_cseq == 3
    assert matched.record().ended_ms == WALL_MS + 5
    assert trackers.members.member_count(b"all\0", 0) == 0
    other = trackers.create(2)
    stripe = table.hash_key(other.key) & table.lock_stripe_mask
    dialog = other
    store.next_commit_retry_at = 0.0
    blocked(lambda: other.on_failure(486))
    assert (other.state, trackers.count("dialog:failed_dialogs")) == (DialogState.DELETED, 1)
    dialog, store.next_commit_retry_at = trackers.create(3), 0.0
    stripe = table.hash_key(dialog.key) & table.lock_stripe_mask
    blocked(lambda: dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 487))
    record = dialog.record()
    assert (record.end_reason_text, record.end_code) == ("MI Termination", 487)
    assert trackers.count("sipherd:lock_timeouts") == 12


@pytest.mark.parametrize("replicated", [True, False])
def test_ended_call_is_not_removed_while_lock_is_busy(tmp_path, replicated):
    trackers = TrackerPair(tmp_path, replicated=replicated)
    call = trackers.create()
    assert call.on_failure(486)
    table, hash32 = trackers.table, trackers.table.hash_key(call.key)
    table.lock_stripe(hash32 & table.lock_stripe_mask)
    is_gone = call.remove()
    table.arena.unlock(table.stripe_lock_offset(hash32))
    assert (is_gone, trackers.count("sipherd:lock_timeouts")) == (False, 1)


def test_bye_waiting_for_replicated_record_changes_only_that_call(tmp_path):
    trackers = TrackerPair(tmp_path, replicated=True)
    store, call = trackers.other.store, trackers.one.create(invite(cseq=7), b"s:1")
    waiting = partial(make_placeholder_for_unreplicated_dialog, store, b"call-1", b"a", b"b", False)
    assert not waiting(b"other").on_bye_response(2, 200)
    assert waiting(call.did).on_bye_response(2, 200)
    (leg,) = trackers.one.get_dialog(call.key).record().callees
    assert (leg.tag, leg.cseq, leg.caller_cseq) == (b"b", 2, 7)
    assert store.remove_dialog_if_finished(call.key)
    waiting(call.did).on_bye_response(3, 200)
    assert len(trackers.one.get_dialog(call.key).encoded_record) == dialog_layout.RECORD_HEADER_BYTES, (
        "a tombstone is not revived"
    )
    responses = [response(status, number=2).data.replace(b"INVITE", b"BYE") for status in (100, 200)]
    assert [trackers.other.match_dialog(parse(each)) is None for each in responses] == [True, False]


def test_bye_waits_30_seconds_for_replicated_record(trackers):
    store = trackers.one.store
    assert not make_placeholder_for_unreplicated_dialog(store, b"call-1", b"a", b"b").on_bye_response(2, 200)
    for after_ms, waiting in ((29_999, 1), (30_000, 0)):
        store.set_time(WALL_MS + after_ms)
        store.retry_failed_commits(after_ms)
        assert len(store.changes_awaiting_replication) == waiting


def rename_first_callee(call: Dialog, tag: bytes) -> bytearray:
    record = call.record()
    record.callees[0].tag = tag
    return bytearray(encode_dialog_record(record))


def test_evicted_callee_leg_is_not_recreated(trackers):
    call = trackers.confirmed()
    matched = trackers.other.match_dialog(in_dialog_request(b"INFO", 2))
    assert call.update(rename_first_callee, b"c")
    matched.on_in_dialog_request(in_dialog_request(b"INFO", 2))
    assert trackers.one.get_dialog(call.key).encoded_record == call.encoded_record


@pytest.mark.parametrize(("error", "first_round"), [(LockTimeout, "ab"), (TableFull, "abc")])
def test_retries_pause_only_after_a_lock_timeout(trackers, error, first_round):
    store, tried = trackers.one.store, []

    def change(name: str) -> None:
        tried.append(name)
        if tried == ["a", "b"]:
            store.count_commit_error(error("simulated"))
            store.queue_commit_retry(partial(change, name))

    for name in "abc":
        store.queue_commit_retry(partial(change, name))
    for now, names in ((0.0, first_round), (0.25, "abcb")):
        store.retry_failed_commits(now)
        assert "".join(tried) == names


def test_oldest_deferred_changes_are_dropped_when_queue_is_full(trackers):
    store = trackers.one.store
    for number in range(MAX_QUEUED_COMMIT_RETRIES + 1):
        (store.queue_commit_retry(partial(int, number)), store.defer_change_until_dialog_arrives(partial(int, number)))
    assert [(len(queue), queue[0]()) for queue in (store.commit_retry_queue, store.changes_awaiting_replication)] == [
        (MAX_QUEUED_COMMIT_RETRIES, 1)
    ] * 2
    store.retry_failed_commits(0.0)
    assert (len(store.commit_retry_queue), len(store.changes_awaiting_replication)) == (
        MAX_QUEUED_COMMIT_RETRIES - COMMIT_RETRY_BATCH_SIZE,
    ) * 2


def test_every_queued_change_is_written_or_counted():
    lost, written = [], []
    queue = RetryQueue(3, lambda: lost.append(1))
    for key in [b"a"] * 40 + [b"b"]:
        queue.add_change(key, lambda: not written.append(1))
    for _ in range(2):
        queue.append(lambda: written.append(1))
    assert not queue.has_changes(b"a")
    while queue:
        queue.popleft()()
    assert (len(written), len(lost)) == (3, 40)


def test_sweep_resumes_where_previous_sweep_stopped(tmp_path, monkeypatch):
    """Otherwise long-lived entries would keep the sweep from reaching later ones."""
    for name in ("PROFILE_MEMBER_BATCH_SIZE", "PROFILE_ENTRIES_PER_SWEEP", "TOMBSTONE_BATCH_SIZE"):
        monkeypatch.setattr(f"proxy.dialog.timers.sweep.{name}", 4)
    trackers = TrackerPair(tmp_path, replicated=True)
    sweep, store = DialogSweep(trackers.one), trackers.one.store
    for number in range(40):
        call = trackers.create(number)
        assert call.join_profile(b"caller", b"%d" % number, 0)
        if number % 2:  # its worker crashes before the call leaves the profile
            ended = encode_dialog_record(replace(call.record(), state=DialogState.DELETED))
            assert store.commit_record(call.key, call.cas_token, ended)
            assert store.remove_dialog_if_finished(call.key)
    trackers.members.store_peer_dialog_count(b"caller\0elsewhere", 2, 1, 4, WALL_MS // 1_000 + 1, WALL_MS // 1_000)
    store.set_time(WALL_MS + 6_000)
    removed = [(sweep.remove_stale_profile_members(), sweep.sweep_tombstones(1 << 62)) for _ in range(200)]
    assert [*map(sum, zip(*removed, strict=True))] == [20, 20]
    assert not trackers.members.has_profile_entry(b"caller\0elsewhere"), "the peer's count has expired"


def test_sweep_yields_between_batches_of_calls(trackers):
    class Breathing(DialogSweep):
        def on_dialog_batch_processed(self) -> None:
            left.append(trackers.table.count)

    left: list[int] = []
    for number in range(100):
        assert trackers.create(number).on_failure(486)
    trackers.other.store.set_time(WALL_MS + 60_000)
    assert Breathing(trackers.other).process_due_dialogs() == 100
    assert (0 < left[0] < 100, left[-1]) == (True, 0)


def test_full_table_is_not_counted_as_lock_timeout(trackers):
    calls = [trackers.one.create(invite(number), b"s:1") for number in range(2_000)]
    assert None in calls
    assert trackers.count("sipherd:dialogs_untracked") == calls.count(None)
    assert trackers.count("sipherd:dialog_commits_refused") == calls.count(None)
    assert trackers.count("sipherd:lock_timeouts") == 0
    ended = calls[0]
    assert ended.on_failure(486)
    assert trackers.one.create(invite(0, cseq=2, branch=b"z9hG4bKnew"), b"s:1") is None
    assert trackers.one.get_dialog(ended.key).did == ended.did, "the ended dialog is kept until it has been written"


def test_removed_record_rejects_changes(trackers):
    dialog = trackers.confirmed()
    trackers.one.store.remove_record(dialog.key, dialog.cas_token)
    assert not dialog.set_variable(b"a", b"b")
    assert not dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert not dialog.join_profile(b"all", b"", 0)
    assert trackers.members.member_count(b"all\0", 0) == 0
    assert trackers.table.count == 0


def test_stale_dialog_handle_does_not_change_replacement_call(trackers):
    dialog = trackers.create()
    trackers.one.store.remove_record(dialog.key, dialog.cas_token)
    other = trackers.create()
    assert not dialog.set_variable(b"a", b"b")
    assert trackers.one.get_dialog(other.key).encoded_record == other.encoded_record


@pytest.mark.parametrize(("from_tag", "to"), [(b"a", b"b"), (b"b", b"a")])
def test_target_refresh_updates_both_parties(trackers, from_tag, to):
    trackers.confirmed()
    matched = trackers.one.match_dialog(in_dialog_request(b"INFO", 2, from_tag, to))

    def targets() -> dict[bytes, tuple[bytes, bytes]]:
        record = matched.record()
        return {side.tag: (side.contact, side.nat_address) for side in (record.caller, *record.callees)}

    refresh_targets(matched, (b"sip:own", b"own:1"), (b"sip:other", b"other:1"))
    assert targets() == {from_tag: (b"sip:own", b"own:1"), to: (b"sip:other", b"other:1")}
    refresh_targets(matched, (b"sip:own", b""), (b"", b"other:2"))
    assert targets() == {from_tag: (b"sip:own", b""), to: (b"sip:other", b"other:1")}


def test_dialog_is_found_from_either_direction(trackers):
    trackers.confirmed()
    caller = trackers.other.match_dialog(in_dialog_request(b"INFO", 2))
    callee = trackers.other.match_dialog(in_dialog_request(b"INFO", 7, b"b", b"a"))
    assert (caller.from_caller, callee.from_caller) == (True, False)
    for number in (70_002, 70_001, 9_000):
        caller.on_in_dialog_request(in_dialog_request(b"INFO", number))
        callee.on_in_dialog_request(in_dialog_request(b"INFO", number + 5, b"b", b"a"))
    leg = callee.record().callees[0]
    assert (leg.caller_cseq, leg.cseq) == (70_002, 70_007), "the highest CSeq of each side"
    assert trackers.other.match_dialog(in_dialog_request(b"INFO", 2, b"a", b"c")) is None
    assert trackers.other.match_dialog(in_dialog_request(b"INFO", 2, b"c", b"a")) is None
    assert caller.update(rename_first_callee, b"")
    assert trackers.other.match_dialog(invite()) is None, (
        "a request without a To tag does not match a callee without a tag"
    )
    answer = parse(response(200, b"c").data.replace(b"INVITE", b"BYE"))
    assert trackers.other.match_dialog(answer) is None, "there is no peer that could replicate the dialog"


def test_new_invite_cannot_replace_established_call(trackers):
    dialog = trackers.confirmed()
    for cseq in (5, 4):
        other = trackers.other.create(invite(cseq=cseq), b"s:1")
        assert other.did != dialog.did
        assert trackers.other.match_dialog(in_dialog_request(b"INFO", 2), other.did) is None
    matched = trackers.other.match_dialog(in_dialog_request(b"INFO", 2), dialog.did)
    assert matched.state == DialogState.CONFIRMED_NA
    assert trackers.count("sipherd:dialogs_untracked") == 0


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (b"z9hG4bKx", b"z9hG4bKx", True),
        (b"z9hG4bKx", b"z9hG4bKy", False),
        (b"1", b"2", True),  # RFC 2543 has no unique branch parameter
    ],
)
def test_retransmitted_invite_maps_to_same_dialog(trackers, first, second, is_same):
    dialog = trackers.one.create(invite(branch=first), b"s:1")
    again = trackers.other.create(invite(branch=second), b"s:1")
    assert (again.did == dialog.did) == is_same
    assert trackers.count("dialog:processed_dialogs") == 2 - is_same


@pytest.mark.parametrize(("flags", "is_same"), [(0, True), (dialog_layout.FLAG_CDR_WRITE_STARTED, False)])
def test_retransmission_of_failed_invite_restarts_under_same_dialog_id(trackers, flags, is_same):
    """A new ID is used if the CDR is already being written."""
    dialog = trackers.create()
    assert dialog.end(DialogEvent.INVITE_FAILED, EndReason.FAILED, 408)
    assert dialog.update(add_flags, flags)
    trackers.other.store.set_time(WALL_MS + 5_000)
    again = trackers.other.create(invite(), b"s:1")
    assert (again.did == dialog.did, again.state) == (is_same, DialogState.UNCONFIRMED)
    assert (again.record().created_ms == dialog.record().created_ms) == is_same


def test_invite_arriving_after_its_cancel_is_not_forwarded(trackers):
    dialog = trackers.create()
    for tracker in (trackers.one, trackers.other):
        tracker.store.set_time(WALL_MS + 60_000)  # regardless of how long it rang
    dialog.cancelled = True
    assert dialog.on_failure(487)
    with pytest.raises(PolicyAborted):
        trackers.other.create(invite(), b"s:1")


@pytest.mark.parametrize(("cseq", "flags"), [(2, 0), (1, dialog_layout.FLAG_HAS_BRIDGE_STATE)])
def test_next_cseq_or_locally_generated_invite_is_not_treated_as_late(trackers, cseq, flags):
    dialog = trackers.create()
    dialog.cancelled = True
    assert dialog.on_failure(487)
    assert trackers.other.create(invite(cseq=cseq), b"s:1", flags).is_live


@pytest.mark.parametrize("has_hung_up", [False, True])
def test_late_invite_creates_no_dialog_until_32_seconds_have_passed(trackers, has_hung_up):
    dialog = trackers.confirmed()
    matched = trackers.one.match_dialog(in_dialog_request(b"ACK", 1))
    matched.on_ack()
    if has_hung_up:
        matched.on_bye_response(2, 200)
    trackers.other.store.set_time(WALL_MS + 31_999)
    with pytest.raises(PolicyAborted):
        trackers.other.create(invite(), b"s:1")
    trackers.other.store.set_time(WALL_MS + 32_000)
    other_dialog = trackers.other.create(invite(), b"s:1")
    assert other_dialog.did != dialog.did
    for did in (dialog.did, other_dialog.did):
        matched_by_did = trackers.one.find_dialog_created_by_invite(response(180), b"z9hG4bKx", did)
        assert matched_by_did.did == did
    assert trackers.one.find_dialog_created_by_invite(response(180, cseq=2), b"z9hG4bKx", other_dialog.did) is None
    assert trackers.one.find_dialog_created_by_invite(response(180), b"z9hG4bKother") is None
    first = trackers.one.get_dialog(dialog.key)
    assert trackers.one.store.remove_record(first.key, first.cas_token), "the other dialog outlives this one"
    (did,) = {dialog.did, other_dialog.did} - {first.did}
    trackers.one.find_dialog_created_by_invite(response(180), b"", did).on_provisional(response(180), b"s:2", b"d")
    assert trackers.one.match_dialog(in_dialog_request(b"INFO", 2), did).did == did


def test_setup_timeout_is_extended_while_invite_is_being_processed(trackers):
    dialog, store = trackers.create(), trackers.one.store
    first = dialog.record()
    assert first.next_check_at == WALL_MS // 1_000 + store.rules.setup_timeout_s
    # not extended on every call
    for seconds, later in ((30, 0), (59, 0), (60, 60), (99_000, 99_000)):
        store.set_time(WALL_MS + seconds * 1_000)
        dialog.extend_setup_deadline()
        assert dialog.record().next_check_at == first.next_check_at + later
    for seconds in (99_200, 99_400):
        store.set_time(WALL_MS + seconds * 1_000)
        dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
        assert dialog.record().next_check_at == first.next_check_at + seconds
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    dialog.extend_setup_deadline()
    assert dialog.record().next_check_at == store.wall + 60


@pytest.mark.parametrize(("source", "expected"), [(b"d:8", b"d:8"), (b"", b"192.0.2.7:1")])
def test_each_response_updates_callee_address(trackers, source, expected):
    """Fields that the response does not provide keep their values."""
    dialog = trackers.create()
    where = b"s:2", b"192.0.2.2:5060"
    dialog.on_provisional(response(180), *where, b"sip:here", b"192.0.2.7:1", dialog_layout.LEG_FLAG_CALLEE_IS_EXTERNAL)
    leg = LegRecord(
        b"b", b"sip:here", b"", b"s:2", DialogState.EARLY, dialog_layout.LEG_FLAG_CALLEE_IS_EXTERNAL, caller_cseq=1
    )
    leg.destination, leg.nat_address = b"192.0.2.2:5060", b"192.0.2.7:1"
    assert dialog.record().callees == [leg]
    record_routes = b"Record-Route: <sip:p1;lr>\r\nRecord-Route: <sip:192.0.2.100;lr;did=%b;k=0>\r\n"
    reply = response(200, routes=record_routes % dialog.did)
    reply = parse(reply.data.replace(b"\r\n\r\n", b"\r\nContent-Length: 3\r\n\r\nv=0"))
    dialog.on_answer(reply, *where, b"sip:there", source, dialog_layout.LEG_FLAG_STORE_SDP)
    leg.contact, leg.route_set, leg.nat_address = b"sip:there", b"<sip:p1;lr>", expected
    leg.flags, leg.sdp = leg.flags | dialog_layout.LEG_FLAG_STORE_SDP, b"v=0"
    leg.state, leg.answered_at_ms = DialogState.CONFIRMED_NA, WALL_MS
    assert dialog.record().callees == [leg]


MULTIPART_BODY = b"--x\r\nContent-Type: application/sdp\r\n\r\nv=0\r\n--x--\r\n"


@pytest.mark.parametrize(
    ("kind", "body", "stored_bytes"),
    [
        (b"application/sdp", b"v=0" + b" " * 4_093, 4_096),
        (b"application/sdp", b"v=0" + b" " * 4_094, 0),
        (b"multipart/mixed;boundary=x", MULTIPART_BODY, 3),  # as sent by carriers that encapsulate ISUP
    ],
)
def test_stored_sdp_is_size_limited_and_extracted_from_multipart(kind, body, stored_bytes):
    lines = b"\r\nContent-Type: %b\r\nContent-Length: %d\r\n\r\n" % (kind, len(body))
    message = parse(response(200).data.replace(b"\r\n\r\n", lines) + body)
    assert len(extract_sdp_to_store(message)) == stored_bytes


def test_callee_that_declined_can_ring_again(trackers):
    dialog = trackers.create()
    dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    assert dialog.update(
        partial(end_early_dialogs_of_callee, to_tag=b"b", contact_and_destination=(b"", b""), now_ms=WALL_MS)
    )
    assert not dialog.update(
        partial(end_early_dialogs_of_callee, to_tag=b"b", contact_and_destination=(b"", b""), now_ms=WALL_MS + 1)
    )
    dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    assert [leg.state for leg in dialog.record().callees] == [DialogState.EARLY]


def test_provisional_response_without_to_tag_creates_no_leg(trackers):
    """RFC 2543 allows a provisional response without a To tag."""
    dialog = trackers.create()
    ringing = parse(response(180).data.replace(b";tag=b\r\n", b"\r\n"))
    dialog.on_provisional(ringing, b"s:2", b"192.0.2.2:5060")
    assert (dialog.state, dialog.record().callees) == (DialogState.EARLY, [])


def test_race_between_2xx_and_cancel_is_flagged(trackers):
    dialog = trackers.create()
    dialog.cancelled = True
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    assert dialog.record().flags == dialog_layout.FLAG_CANCEL_CROSSED_2XX | dialog_layout.FLAG_CANCELLED
    trackers.one.match_dialog(in_dialog_request(b"ACK", 1)).on_ack()
    with pytest.raises(PolicyAborted):
        trackers.other.create(invite(), b"s:1")
    other = trackers.create(2)
    other.cancelled = True
    assert other.on_failure(487)
    record = other.record()
    assert (record.flags, record.end_reason) == (dialog_layout.FLAG_CANCELLED, EndReason.CANCELLED)


def test_2xx_is_tracked_when_early_legs_exceed_limit(trackers):
    dialog = trackers.create()
    for number in range(19):
        dialog.on_provisional(response(180, b"b%d" % number), b"s:2", b"192.0.2.2:5060", b"sip:rings")
    assert len(dialog.record().callees) == 16
    routes = b"Record-Route: <sip:p;lr>, <sip:192.0.2.100;lr;did=%b;k=0>\r\n" % dialog.did
    answer = response(200, b"b99", routes=routes)
    dialog.on_answer(answer, b"s:3", b"192.0.2.9:5060", b"", b"192.0.2.9:1")
    leg = LegRecord(b"b99", TARGET, b"<sip:p;lr>", b"s:3", DialogState.CONFIRMED_NA, caller_cseq=1)
    leg.destination, leg.nat_address, leg.answered_at_ms = (b"192.0.2.9:5060", b"192.0.2.9:1", WALL_MS)
    assert dialog.record().callees[-1] == leg
    assert dialog.state == DialogState.CONFIRMED_NA
    matched = trackers.other.match_dialog(in_dialog_request(b"BYE", 2, b"a", b"b99"))
    assert matched.on_bye_response(2, 200)


def test_2xx_responses_beyond_leg_limit_are_not_tracked(trackers):
    dialog = trackers.create()
    dialog.on_provisional(response(180, b"rings"), b"s:2", b"192.0.2.2:5060")
    for number in (*range(1, 16), 0, 17, 18):  # a leg that is only ringing is evicted
        dialog.on_answer(response(200, b"b%d" % number), b"s:2", b"192.0.2.2:5060")
    assert [leg.tag for leg in dialog.record().callees] == [b"b%d" % n for n in range(16)]


def test_callee_route_set_contains_only_downstream_hops(trackers):
    dialog = trackers.create()
    our_route = b"<sip:192.0.2.100;lr;did=%b;k=0>" % dialog.did
    routes = b"Record-Route: <sip:p2;lr>, <sip:p1;lr>\r\nRecord-Route: %b\r\n" % our_route
    routes += b"Record-Route: <sip:before;lr>\r\n"
    longest, two = b"<sip:%b;lr>" % (b"p" * 2_039), b"Record-Route: %b\r\nRecord-Route: %b\r\n"
    others = two % (b"<sip:p1;lr>", b"<sip:before;lr>")
    cases = routes, others, two % (longest, our_route), two % (longest + b";", our_route)
    for tag, each in zip((b"b", b"c", b"d", b"e"), cases, strict=True):
        dialog.on_answer(response(200, tag, routes=each), b"s:2", b"192.0.2.2:5060")
    route_sets = [leg.route_set for leg in dialog.record().callees]
    assert route_sets == [b"<sip:p1;lr>, <sip:p2;lr>", b"", longest, b""], "an overlong route set is not stored"


@pytest.mark.parametrize("text", [b";did=%(other)b", b";not=%(did)b"])
def test_record_route_of_another_sipherd_is_not_mistaken_for_own(trackers, text):
    dialog = trackers.create()
    text %= {b"did": dialog.did, b"other": b"x" * len(dialog.did)}
    other_route, our_route = (b"<sip:p;lr%b;k=0123456789abcdef>" % t for t in (text, b";did=" + dialog.did))
    dialog.on_answer(response(200, routes=b"Record-Route: %b, %b\r\n" % (other_route, our_route)), b"s", b"d")
    assert dialog.record().callees[0].route_set == other_route


@pytest.mark.parametrize("contact", [b"*", b"<nonsense", b"<sip:>", b"<sip:%b@h>" % (b"x" * 600)])
def test_unusable_contact_is_not_stored(trackers, contact):
    dialog = trackers.one.create(invite(contact=contact), b"s:1")
    assert dialog.record().caller.contact == b""


TARGET = b"sip:b@192.0.2.2"
ROUTES = [b"<sip:p1;lr>", b"<sip:p2;lr>"]


@pytest.mark.parametrize(
    ("target", "routes", "expected"),
    [
        (TARGET, ROUTES, Validity.VALID),
        (TARGET + b";x", [b"<sip:p1;x>", b"<sip:p2>;y"], Validity.VALID),
        (TARGET + b"2", ROUTES, Validity.BAD_TARGET),
        (TARGET + b":5070", ROUTES, Validity.BAD_TARGET),
        (b"sip:c@192.0.2.2", ROUTES, Validity.BAD_TARGET),
        (b"sip:b@192.0.2.2:port", ROUTES, Validity.BAD_TARGET),
        (TARGET, ROUTES[:1], Validity.BAD_ROUTES),
        (TARGET, [*ROUTES, b"<sip:p3;lr>"], Validity.BAD_ROUTES),
        (TARGET, ROUTES[::-1], Validity.BAD_ROUTES),
        (TARGET, [ROUTES[0], b"<sip:p3;lr>"], Validity.BAD_ROUTES),
        (TARGET, [], Validity.BAD_ROUTES),
    ],
)
def test_validate_checks_remote_target_and_route_set(trackers, target, routes, expected):
    dialog = trackers.create()
    assert validate_in_dialog_request(dialog, in_dialog_request(b"INFO", 2), TARGET, []) == Validity.NO_DIALOG
    record_route = b"Record-Route: <sip:p2;lr>, <sip:p1;lr>, <sip:192.0.2.100;lr;did=%b;k=0>\r\n"
    dialog.on_answer(response(200, routes=record_route % dialog.did), b"s:2", b"192.0.2.2:5060")
    request = in_dialog_request(b"INFO", 2)
    inside = trackers.one.match_dialog(request)
    assert inside is not None
    assert validate_in_dialog_request(inside, request, target, routes) == expected


@pytest.mark.parametrize(
    ("method", "number", "tags", "expected"),
    [
        (b"INFO", 5, (b"a", b"b"), Validity.VALID),
        (b"INFO", 4, (b"a", b"b"), Validity.BAD_CSEQ),
        (b"INFO", 1, (b"b", b"a"), Validity.VALID),
        (b"INFO", 0, (b"b", b"a"), Validity.BAD_CSEQ),
        (b"ACK", 1, (b"a", b"b"), Validity.VALID),  # late ACK for the initial INVITE
    ],
)
def test_validate_requires_increasing_cseq_except_for_ack(trackers, method, number, tags, expected):
    trackers.confirmed()
    earlier = in_dialog_request(b"INFO", 5)
    trackers.one.match_dialog(earlier).on_in_dialog_request(earlier)
    request = in_dialog_request(method, number, *tags)
    target = TARGET if tags[0] == b"a" else b"sip:a@192.0.2.1"
    assert validate_in_dialog_request(trackers.one.match_dialog(request), request, target, []) == expected


def test_validate_accepts_any_target_if_party_sent_no_contact(trackers):
    dialog = trackers.one.create(invite(contact=b"*"), b"s:1")
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    request = in_dialog_request(b"INFO", 1, b"b", b"a")
    assert validate_in_dialog_request(trackers.one.match_dialog(request), request, TARGET, []) == Validity.VALID


def test_dialog_variables_are_size_limited(trackers):
    dialog = trackers.create()
    assert not dialog.set_variable(b"a", b"x" * 4_096)
    assert dialog.set_variable(b"a", b"x" * 4_095)
    assert not dialog.set_variable(b"b", b"x" * 100)
    other = trackers.create(2)
    assert not other.set_variable(b"n" * 256, b"")
    assert not other.set_variable(b"n" * 200, b"x" * 4_000), "names count towards the size limit"
    assert dialog.set_variable(b"a", b"")
    assert dialog.set_variable(b"b", b"x" * 100)


def test_many_small_variables_keep_record_acceptable_to_peers(trackers):
    dialog = trackers.create()
    assert all(dialog.set_variable(b"%03d" % number, b"") for number in range(255))
    assert dialog.set_variable(b"000", b"x" * (4_096 - 255 * 3))
    assert dialog.set_variable(b"000", b"x" * (4_096 - 256 * 3))
    assert not dialog.set_variable(b"255", b"")
    assert is_valid_dialog_record(dialog.encoded_record)


def test_oversized_rewritten_uri_is_not_stored(trackers):
    dialog, longest = trackers.create(), b"x" * 512
    dialog.store_rewritten_uris(b"sip:c@h", longest, longest + b"x")
    record = dialog.record()
    names = record.caller.contact, record.mangled_from_uri, record.mangled_to_uri
    assert names == (b"sip:c@h", longest, b"")


def test_dialogs_join_and_leave_profiles(trackers):
    dialogs = [trackers.confirmed(number) for number in range(5)]
    profiles = trackers.one.store.profiles
    assert [dialog.join_profile(b"caller", b"alice", 3) for dialog in dialogs] == [True] * 3 + [False] * 2
    assert dialogs[0].join_profile(b"caller", b"alice", 1), "it is already a member"
    assert all(dialog.join_profile(b"all", b"", 0) for dialog in dialogs)
    assert profiles.count_dialogs(b"all", None, 0) == 5
    assert profiles.count_dialogs(b"caller", None, 0) == profiles.count_dialogs(b"caller", b"alice", 0) == 3
    assert profiles.dialog_counts_by_value(b"caller", 0) == [(b"alice", 3)]
    assert len(profiles.local_dialog_ids(b"all", b"")) == 5
    trackers.members.store_peer_dialog_count(b"caller\0bob", 2, 1, 4, 9, 0)  # on another node
    trackers.members.store_peer_dialog_count(b"callers\0bob", 2, 1, 1, 9, 0)
    assert profiles.count_dialogs(b"caller", None, 0) == 7
    assert profiles.dialog_counts_by_value(b"caller", 0) == [(b"alice", 3), (b"bob", 4)]
    trackers.members.store_peer_dialog_count(b"caller\0bob", 2, 1, 0, 9, 0)
    assert dialogs[0].leave_profile(b"caller", b"alice")
    assert not dialogs[0].leave_profile(b"caller", b"alice")
    assert is_valid_dialog_record(dialogs[0].encoded_record), "peers accept the record"
    assert dialogs[1].end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0)
    assert not dialogs[1].join_profile(b"caller", b"bob", 0), "an ended dialog cannot join a profile"
    assert profiles.dialog_counts_by_value(b"caller", 0) == [(b"alice", 1)]
    assert profiles.count_dialogs(b"all", None, 0) == 4
    assert dialogs[2].profiles() == [(b"caller", b"alice"), (b"all", b"")]


@pytest.mark.parametrize(("value", "is_in"), [(b"7", True), (b"one more", False)])
def test_concurrent_profile_joins_cause_no_duplicates_and_stop_at_eight(trackers, value, is_in):
    """A policy and a control command race. Peers reject a record with more profiles."""
    dialog, memberships = trackers.create(), [(b"caller", b"%d" % number) for number in range(8)]
    elsewhere = trackers.other.get_dialog(dialog.key)
    assert all(elsewhere.join_profile(*membership, 0) for membership in memberships)
    assert dialog.join_profile(b"caller", value, 0) == is_in
    assert (dialog.profiles(), trackers.one.store.profiles.count_dialogs(b"caller", None, 0)) == (memberships, 8)


def test_invalid_profile_name_or_value_is_rejected(trackers):
    dialog = trackers.create()
    for name, value, reason in (
        (b"unknown", b"", "declares no profile unknown"),
        (b"caller", b"", "caller needs a value"),
        (b"all", b"x", "all takes no value"),
        (b"caller", b"x" * 97, "not exceed 96 bytes"),
    ):
        with pytest.raises(UnknownDialogProfile, match=reason):
            dialog.join_profile(name, value, 0)
    with pytest.raises(UnknownDialogProfile):
        trackers.one.store.profiles.dialog_counts_by_value(b"unknown", 0)
    for value in (b"x" * 96, *(b"%d" % number for number in range(7))):
        assert dialog.join_profile(b"caller", value, 0)
    assert not dialog.join_profile(b"caller", b"one more", 0)


def test_full_profile_table_is_counted_separately_from_profile_limit(trackers):
    dialog = trackers.create()
    assert dialog.join_profile(b"caller", b"alice", 1)
    other = trackers.create(2)
    assert not other.join_profile(b"caller", b"alice", 1)
    with suppress(TableFull):
        for number in range(10_000):
            trackers.members.add_dialog_within_limit(b"all\0%d" % number, number.to_bytes(16, "little"), 1, 0, 0)
    assert not dialog.join_profile(b"all", b"", 0)
    counted = ("sipherd:profile_refusals", "sipherd:profiles_full")
    assert [trackers.count(name) for name in counted] == [1, 1]


def test_locked_profile_rejects_joins_and_is_cleaned_up_by_sweep(trackers):
    first, second, members = trackers.confirmed(), trackers.confirmed(2), trackers.members
    sweep, store = DialogSweep(trackers.other), trackers.other.store
    assert first.join_profile(b"all", b"", 0)
    assert first.join_profile(b"caller", b"alice", 0)
    stripe_at = HEADER_BYTES + (members.hash_profile_key(b"all\0") & 255) * CACHE_LINE_BYTES
    members.arena.lock(stripe_at)
    assert (second.join_profile(b"all", b"", 5), second.profiles()) == (False, [])
    assert first.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert [members.member_count(key, 0) for key in (b"all\0", b"caller\0alice")] == [1, 0]
    store.set_time(WALL_MS + 5_000)
    assert sweep.remove_stale_profile_members() == 0
    counted = ("lock_timeouts", "profile_refusals", "profiles_full", "dialog_commits_refused")
    assert [trackers.count("sipherd:" + name) for name in counted] == [3, 0, 0, 0]
    members.arena.unlock(stripe_at)
    assert sum(sweep.remove_stale_profile_members() for _ in range(20)) == 1
    assert members.member_count(b"all\0", 0) == 0


def test_dialog_revived_by_late_2xx_rejoins_its_profiles(trackers):
    dialog = trackers.create()
    dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
    assert dialog.join_profile(b"caller", b"alice", 0)
    assert dialog.join_profile(b"all", b"", 1)
    assert dialog.on_failure(408)
    assert trackers.members.member_count(b"all\0", 0) == 0
    other = trackers.create(2)
    assert other.join_profile(b"all", b"", 1)
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    record = dialog.record()
    assert record.state == DialogState.CONFIRMED_NA
    assert (record.ended_ms, record.end_reason, record.end_code) == (0, EndReason.NONE, 200)
    assert trackers.members.member_count(b"all\0", 0) == 2, "both calls are counted, regardless of the limit"
    assert trackers.members.member_count(b"caller\0alice", 0) == 1


@pytest.mark.parametrize("flags", [0, dialog_layout.LEG_FLAG_GATEWAY], ids=["phone", "gateway"])
def test_second_callee_that_answers_after_the_end_does_not_erase_the_call(trackers, flags):
    dialog = trackers.create()
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060", flags=flags)
    dialog.store.set_time(WALL_MS + 20_000)
    assert dialog.end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0)
    dialog.on_answer(response(200, b"late"), b"s:2", b"192.0.2.3:5060")
    assert (dialog.answered_ms, dialog.ended_ms) == (WALL_MS, WALL_MS + 20_000 if flags else 0)


def test_late_2xx_does_not_revive_call_whose_cdr_is_being_written(trackers):
    dialog = trackers.create()
    assert dialog.end(DialogEvent.INVITE_FAILED, EndReason.FAILED, 408)
    assert dialog.update(add_flags, dialog_layout.FLAG_CDR_WRITE_STARTED)
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    assert dialog.state == DialogState.DELETED


def test_expired_dialog_lifetime_is_counted(trackers):
    dialog, store = trackers.confirmed(), trackers.other.store
    assert dialog.record().next_check_at == WALL_MS // 1_000 + 60
    store.set_time(WALL_MS + store.rules.default_max_call_duration_s * 1_000)
    assert DialogSweep(trackers.other).process_due_dialogs() == 1
    assert dialog.end(DialogEvent.LIFETIME_EXPIRED, EndReason.LIFETIME_TIMEOUT, 0) is False
    expired = trackers.one.get_dialog(dialog.key)
    assert expired.record().end_reason == EndReason.LIFETIME_TIMEOUT
    assert trackers.count("dialog:expired_dialogs") == 1
    assert trackers.count("dialog:failed_dialogs") == 0


@pytest.mark.parametrize("plan", [b"", TransferState(b"calling").encode()])
def test_sweep_leaves_timed_out_local_call_to_its_transfer_plan_if_any(trackers, plan):
    call = trackers.one.create(invite(), b"s:1", dialog_layout.FLAG_HAS_BRIDGE_STATE)
    assert call.update(lambda record: not setattr(record, "transfer_state", plan))
    trackers.other.store.set_time(WALL_MS + 400_000)
    assert DialogSweep(trackers.other).process_due_dialogs() == 1
    assert trackers.one.get_dialog(call.key).is_live == bool(plan)


def test_sweep_removes_profile_members_without_dialog(trackers):
    live, lost = trackers.create(1), trackers.create(2)
    for dialog in (live, lost):
        assert dialog.join_profile(b"all", b"", 0)
    # its worker crashed before leaving the profile
    trackers.one.store.remove_record(lost.key, lost.cas_token)
    ended = trackers.create(3)
    assert ended.on_failure(486)
    hash32 = trackers.table.hash_key(ended.key)
    assert trackers.members.add_dialog_within_limit(
        b"all\0", read_dialog_id(ended.encoded_record), hash32, 0, WALL_MS // 1_000
    )
    assert trackers.one.create(invite(3, cseq=2, branch=b"z9hG4bKnew"), b"s:1")  # the caller retries
    over = trackers.create(4)
    assert over.on_failure(486)
    member = read_dialog_id(over.encoded_record), trackers.table.hash_key(over.key)
    assert trackers.members.add_dialog_within_limit(b"all\0", *member, 0, WALL_MS // 1_000)
    sweep = DialogSweep(trackers.other)
    assert sweep.remove_stale_profile_members() == 0, "a member that has just joined is kept"
    trackers.other.store.set_time(WALL_MS + 6_000)
    assert sweep.remove_stale_profile_members() == 3
    assert trackers.one.store.profiles.local_dialog_ids(b"all", b"") == [read_dialog_id(live.encoded_record)]
    assert trackers.count("sipherd:profile_members_swept") == 3


def test_sweep_keeps_member_whose_dialog_shares_a_hash_bucket(trackers):
    assert all(trackers.create(number).join_profile(b"all", b"", 0) for number in range(90))
    trackers.other.store.set_time(WALL_MS + 6_000)
    assert DialogSweep(trackers.other).remove_stale_profile_members() == 0


def test_sweep_frees_member_slot_of_worker_that_crashed_during_join(trackers):
    arena, first = trackers.members.arena, trackers.members.member_slots_offset
    arena.put_u32(first, 1 << 31 | 1)  # claimed for the first group
    assert DialogSweep(trackers.other).remove_stale_profile_members() == 0
    assert arena.u32(first) == 0


def test_corrupt_record_is_removed(trackers):
    trackers.table.commit(b"x\0y", 0, b"nonsense", 1, 0)
    assert trackers.one.get_dialog(b"x\0y") is None
    trackers.table.commit(b"x\0z", 0, bytes([DialogState.DELETED]) * 9, 1, 0)
    assert DialogSweep(trackers.one).sweep_tombstones(1 << 62) == 0
    DialogSweep(trackers.one).process_due_dialogs()
    assert trackers.table.count == 0
    assert trackers.count("sipherd:corrupt_records") > 0
    assert not trackers.one.delete_record_if_corrupt(trackers.create().key)
    assert trackers.table.count == 1


def test_ended_dialog_is_removed_once_no_work_is_pending(trackers):
    store = trackers.other.store
    live, ended, terminating = trackers.create(1), trackers.create(2), trackers.confirmed(3)
    ended.on_failure(486)
    terminating.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0, sends_byes=True)
    assert terminating.record().next_check_at == WALL_MS // 1_000 + 3
    assert [store.remove_dialog_if_finished(call.key) for call in (live, ended, terminating)] == [False, True, False]
    assert not store.remove_dialog_if_finished(b"nobody")
    is_removed = [trackers.one.get_dialog(call.key) is None for call in (live, ended, terminating)]
    assert is_removed == [False, True, False]


def test_tombstone_version_exceeds_version_written_by_fast_clock(tmp_path):
    trackers = TrackerPair(tmp_path, replicated=True)
    dialog, table = trackers.create(), trackers.table
    assert dialog.on_failure(486)
    ahead = dialog.record()
    ahead.version += 1 << 40
    assert table.commit(dialog.key, dialog.cas_token, encode_dialog_record(ahead), ahead.next_check_at, 0)
    assert trackers.other.store.remove_dialog_if_finished(dialog.key)
    left = trackers.one.get_dialog(dialog.key)
    assert is_dialog_tombstone(left.encoded_record)
    assert left.record().version > ahead.version
    successor = trackers.one.create(invite(cseq=2, branch=b"z9hG4bKnew"), b"s:1")
    assert successor.record().version > left.record().version


def test_contact_of_2xx_replaces_early_contact(trackers):
    """A malformed Contact is ignored."""
    contacts = []
    for number, contact in enumerate((b"<sip:b@192.0.2.2>", b"<sip:b@192.0.2.22>", b"<sip:odd")):
        dialog = trackers.create(number)
        dialog.on_provisional(response(180), b"s:2", b"192.0.2.2:5060")
        answer = parse(response(200).data.replace(b"<sip:b@192.0.2.2>", contact))
        dialog.on_answer(answer, b"s:2", b"192.0.2.2:5060")
        contacts.append(dialog.record().callees[0].contact)
    assert contacts == [b"sip:b@192.0.2.2", b"sip:b@192.0.2.22", b"sip:b@192.0.2.2"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"Contact: <sip:b@192.0.2.2>\r\n", True),
        (b"m: <sip:b@192.0.2.2>\r\n", True),
        (b"Contact: <sip:b@192.0.2.2>;x\r\n", False),
        (b"Contact: <sip:b@192.0.2.2;x>\r\n", False),
        (b'Contact: "b" <sip:b@192.0.2.2>\r\n', False),
        (b"Contact: <sip:b@192.0.2.22\r\n", False),
        (b"Contact: xsip:b@192.0.2.2>\r\n", False),
        (b"Contact: <\r\n", False),
        (b"Contact:\r\n", False),
        (b"", False),
    ],
)
def test_unchanged_remote_target_is_recognised(line, expected):
    data = response(200).data.replace(b"Contact: <sip:b@192.0.2.2>\r\n", line)
    assert has_contact_uri(parse(data), b"sip:b@192.0.2.2") == expected


def test_gauges_track_dialog_states(trackers):
    dialogs = [trackers.create(number) for number in range(20)]
    assert trackers.table.count_early_and_active() == (0, 0)
    for number, dialog in enumerate(dialogs):
        dialog.on_provisional(response(180, number=number), b"s", b"d")
    assert trackers.table.count_early_and_active() == (20, 0)
    for number, dialog in enumerate(dialogs[:15]):
        dialog.on_answer(response(200, number=number), b"s", b"d")
    assert trackers.table.count_early_and_active() == (5, 15)
    for dialog in dialogs:
        dialog.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert trackers.table.count_early_and_active() == (0, 0)
    assert trackers.count("dialog:failed_dialogs") == 5


# -- The dialog state table is complete and matches OpenSIPS --------------------------------------


@pytest.mark.parametrize("state", DialogState)
def test_state_table_lists_every_state_and_event(state):
    assert set(DIALOG_TRANSITIONS[state]) == set(DialogEvent)
    for event, to in DIALOG_TRANSITIONS[state].items():
        assert transition_table_as_bytes()[state * DIALOG_EVENT_COUNT + event] == (to or 0)


@pytest.mark.parametrize(
    ("event", "states"),
    [
        (DialogEvent.INVITE_1XX, {1: 2, 2: 2}),
        (DialogEvent.INVITE_2XX, {1: 3, 2: 3, 5: 3}),
        (DialogEvent.INVITE_2XX_AFTER_BYE, {1: 3, 2: 3}),
        (DialogEvent.ACK, {3: 4}),
        (DialogEvent.BYE, {3: 5, 4: 5}),
        (DialogEvent.OTHER_IN_DIALOG_REQUEST, {}),
        (DialogEvent.CANCEL, {}),
        (DialogEvent.INVITE_FAILED, {1: 5, 2: 5}),
        (DialogEvent.INVITE_ABANDONED, {1: 5, 2: 5}),
        (DialogEvent.LIFETIME_EXPIRED, {3: 5, 4: 5}),
        (DialogEvent.ENDED_BY_SERVER, {1: 5, 2: 5, 3: 5, 4: 5}),
    ],
)
def test_state_transitions_per_event(event, states):
    assert {int(s): int(to) for s in DialogState if (to := DIALOG_TRANSITIONS[s][event]) is not None} == states


def test_every_end_reason_has_a_text():
    assert set(END_REASON_TEXTS) == set(EndReason)
    assert END_REASON_TEXTS[EndReason.DOWNSTREAM_BYE] == "Downstream BYE"


# -- Dialog timers: which action is due, and when -------------------------------------------------


T0 = 1_700_000_000
TIMER_SETTINGS = DialogTimerSettings(
    options_ping_interval_s=30, reinvite_ping_interval_s=300, cancel_2xx_race_timeout_s=5, ended_dialog_retention_s=7
)


def confirmed_record(flags: int = 0, lifetime: int = 3_600) -> DialogRecord:
    record = DialogRecord(b"call\0tag", state=DialogState.CONFIRMED, answered_ms=T0 * 1000 + 999)
    record.flags, record.timeout_at = flags, T0 + lifetime
    record.next_check_at = next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS)
    return record


def due_pings(record: DialogRecord, now: int) -> list[tuple[bool, str]]:
    (callee,) = view_of(replace(record, callees=[LegRecord(b"b", state=DialogState.CONFIRMED)])).callees
    methods = [(party.is_caller, due_keepalive_method(party, now, TIMER_SETTINGS)) for party in (callee.other, callee)]
    return [each for each in methods if each[1]]


def test_each_callee_has_its_own_ack_timeout():
    """This also applies if the call was confirmed with a callee that has since hung up."""
    record, waits = confirmed_record(), DialogState.CONFIRMED_NA
    record.callees = [LegRecord(b"%d" % s, state=waits, answered_at_ms=(T0 + s) * 1_000) for s in (0, 20)]
    assert reason_to_end_call_now(view_of(record), T0 + 79, TIMER_SETTINGS) == EndReason.NONE
    assert reason_to_end_call_now(view_of(record), T0 + 80, TIMER_SETTINGS) == EndReason.SETUP_TIMEOUT


def test_one_confirmed_callee_prevents_ack_timeout():
    record = confirmed_record()
    states = DialogState.CONFIRMED, DialogState.CONFIRMED_NA
    record.callees = [LegRecord(b"%d" % s, state=s, answered_at_ms=T0 * 1_000) for s in states]
    assert reason_to_end_call_now(view_of(record), T0 + 60, TIMER_SETTINGS) == EndReason.NONE


def test_bridged_end_of_dialog_is_not_pinged():
    """The transferor has left the call."""
    record = confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER | dialog_layout.FLAG_OPTIONS_PING_CALLEE)
    record.bridge_state = Bridge(has_caller_left=1).encode()
    assert due_pings(record, T0 + 30) == [(False, "OPTIONS")]


def test_missing_session_refresh_ends_call():
    """The proxy refreshes the caller's session; the callee must refresh its own.

    A party that has left the call need not refresh.
    """
    record, sides = confirmed_record(), (SessionTimer(600, T0, b"UPDATE"), SessionTimer(90, T0))
    record.session_timer_state = encode_session_timers(dict(zip((True, False), sides, strict=True)))
    record.next_check_at = next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS)
    assert (record.next_check_at, due_pings(record, record.next_check_at)) == (
        T0 + 60,
        [],
    )
    ends = [reason_to_end_call_now(view_of(record), T0 + seconds, TIMER_SETTINGS) for seconds in (59, 60)]
    assert ends == [EndReason.NONE, EndReason.PING_TIMEOUT]
    record.bridge_state = Bridge(b"to").encode()
    record.next_check_at = next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS)
    assert (record.next_check_at, reason_to_end_call_now(view_of(record), record.next_check_at, TIMER_SETTINGS)) == (
        T0 + 300,
        EndReason.NONE,
    )
    assert due_pings(record, record.next_check_at) == [(True, "UPDATE")]


@pytest.mark.parametrize("method", ["UPDATE", "INVITE"])
def test_options_ping_does_not_replace_session_refresh(method):
    """OPTIONS does not refresh a session (RFC 4028 §2), and both are often due together."""
    record = confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER | dialog_layout.FLAG_OPTIONS_PING_CALLEE)
    record.session_timer_state = encode_session_timers({True: SessionTimer(600, T0, method.encode())})
    record.next_check_at = next_dialog_timer_deadline(view_of(record), T0 + 270, TIMER_SETTINGS)
    assert due_pings(record, T0 + 300) == [
        (True, method),
        (False, "OPTIONS"),
    ]


@pytest.mark.parametrize(
    ("state", "tag", "until", "more", "due"),
    [
        (DialogState.CONFIRMED_NA, b"t", 20, {}, 2),  # the ACK may have been lost in a worker crash
        (DialogState.CONFIRMED_NA, b"t", 1, {}, 1),
        (DialogState.CONFIRMED_NA, b"", 20, {}, 20),  # another server plays the music on hold
        (DialogState.CONFIRMED_NA, b"t", 20, {"bridge_state": Bridge(has_caller_left=1).encode()}, 20),
        (DialogState.CONFIRMED, b"t", 20, {}, 20),
        (DialogState.CONFIRMED, b"t", 1, {"transfer_state": b"x"}, 2),
    ],
)
def test_next_due_time_of_parked_call(state, tag, until, more, due):
    record = replace(confirmed_record(), state=state, **more)
    record.parking_state = ParkingState(tag, expires_at=T0 + until).encode() + encode_pairs([(b"later", b"x")])
    assert next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS) == T0 + due
    if "transfer_state" not in more:
        assert [is_parked_call_check_due(view_of(record), T0 + now) for now in (due - 1, due)] == [False, True]


@pytest.mark.parametrize("state", [s for s in DialogState if s != DialogState.CONFIRMED_NA])
def test_answered_call_ends_when_lifetime_expires(state):
    record = confirmed_record()
    record.state = state
    assert record.next_check_at == T0 + 3_600
    assert reason_to_end_call_now(view_of(record), T0 + 3_599, TIMER_SETTINGS) == EndReason.NONE
    end = EndReason.LIFETIME_TIMEOUT if state == DialogState.CONFIRMED else EndReason.NONE
    assert reason_to_end_call_now(view_of(record), T0 + 3_600, TIMER_SETTINGS) == end


def test_due_time_of_zero_means_never():
    record = replace(confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER), timeout_at=0, next_check_at=0)
    assert reason_to_end_call_now(view_of(record), T0 + 30, TIMER_SETTINGS) == EndReason.NONE
    assert due_pings(record, T0 + 30) == []
    assert next_dialog_timer_deadline(view_of(replace(record, flags=0)), T0, TIMER_SETTINGS) == 0


def test_pings_are_due_at_multiples_of_their_interval():
    record = confirmed_record(
        dialog_layout.FLAG_OPTIONS_PING_CALLER
        | dialog_layout.FLAG_OPTIONS_PING_CALLEE
        | dialog_layout.FLAG_REINVITE_PING_CALLEE
    )
    pinged = []
    for now in range(T0, T0 + 400):
        for ping in due_pings(record, now):
            pinged.append((now - T0, ping))
        if record.next_check_at <= now:
            record.next_check_at = next_dialog_timer_deadline(view_of(record), now, TIMER_SETTINGS)
    to_callee = {when: method for when, (to_caller, method) in pinged if not to_caller}
    assert to_callee == dict.fromkeys(range(30, 400, 30), "OPTIONS") | {300: "INVITE"}
    assert [when for when, (to_caller, _) in pinged if to_caller] == list(range(30, 400, 30))


def test_missed_pings_cause_one_ping_and_schedule_is_kept():
    record = confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER)
    assert due_pings(record, T0 + 101) == [(True, "OPTIONS")]
    assert next_dialog_timer_deadline(view_of(record), T0 + 101, TIMER_SETTINGS) == T0 + 120


@pytest.mark.parametrize("state", [DialogState.CONFIRMED_NA, DialogState.DELETED])
def test_only_confirmed_dialog_is_pinged(state):
    record = confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER)
    assert due_pings(record, record.next_check_at)
    record.state = state
    assert due_pings(record, record.next_check_at) == []


def test_unacknowledged_call_is_due_at_ack_timeout():
    record = confirmed_record()
    record.state = DialogState.CONFIRMED_NA
    assert next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS) == T0 + 60
    record.callees = [LegRecord(b"a", state=DialogState.EARLY), LegRecord(b"b", state=DialogState.CONFIRMED_NA)]
    call = view_of(record)
    confirm_dialog_without_ack(call)
    assert [leg.state for leg in call.callees] == [DialogState.EARLY, DialogState.CONFIRMED]
    assert next_dialog_timer_deadline(call, T0, TIMER_SETTINGS) == record.timeout_at


def test_dialog_timers_use_configured_intervals(tmp_path):
    trackers = TrackerPair(
        tmp_path, timer_settings=DialogTimerSettings(options_ping_interval_s=17, ended_dialog_retention_s=9)
    )
    dialog = trackers.one.create(invite(), b"s:1", dialog_layout.FLAG_OPTIONS_PING_CALLER)
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    matched = trackers.one.match_dialog(in_dialog_request(b"ACK", 1))
    matched.on_ack()
    assert matched.record().next_check_at == WALL_MS // 1_000 + 17
    assert matched.end(DialogEvent.ENDED_BY_SERVER, EndReason.MI_TERMINATION, 0)
    assert matched.record().next_check_at == WALL_MS // 1_000 + 9


@pytest.mark.parametrize("after", [0, 29, 31])
def test_dialog_due_for_another_reason_is_not_pinged(after):
    record = confirmed_record(dialog_layout.FLAG_OPTIONS_PING_CALLER)
    record.next_check_at = T0 + after if after > 30 else T0
    assert due_pings(record, T0 + after) == []


def test_cancel_race_ends_call_only_with_end_on_race_flag():
    record = confirmed_record(dialog_layout.FLAG_CANCEL_CROSSED_2XX | dialog_layout.FLAG_END_IF_CANCEL_CROSSES_2XX)
    assert record.next_check_at == T0 + 5
    assert reason_to_end_call_now(view_of(record), T0 + 4, TIMER_SETTINGS) == EndReason.NONE
    assert reason_to_end_call_now(view_of(record), T0 + 5, TIMER_SETTINGS) == EndReason.SIP_RACE_CONDITION
    assert (
        reason_to_end_call_now(view_of(confirmed_record(dialog_layout.FLAG_CANCEL_CROSSED_2XX)), T0 + 5, TIMER_SETTINGS)
        == EndReason.NONE
    )


def test_requested_termination_is_due_immediately_in_any_state():
    record = confirmed_record(dialog_layout.FLAG_END_REQUESTED)
    record.end_reason = EndReason.FAILED
    assert record.next_check_at == T0
    for state in (DialogState.EARLY, DialogState.CONFIRMED):
        record.state = state
        assert reason_to_end_call_now(view_of(record), T0, TIMER_SETTINGS) == EndReason.FAILED


def test_2xx_does_not_change_reason_of_requested_termination(trackers):
    dialog = trackers.create()
    assert dialog.update(partial(mark_dialog_for_termination, now=T0))
    dialog.on_answer(response(200), b"s:2", b"192.0.2.2:5060")
    record = dialog.record()
    assert (record.end_reason, record.next_check_at) == (EndReason.MI_TERMINATION, WALL_MS // 1_000)
    assert reason_to_end_call_now(dialog, T0, TIMER_SETTINGS) == EndReason.MI_TERMINATION


def test_ended_dialog_is_kept_for_late_messages_and_pending_work():
    """For a bridged leg of a transfer, the pending work is the next check by a worker."""
    record = DialogRecord(b"call\0tag", state=DialogState.DELETED, ended_ms=T0 * 1000)
    assert next_dialog_timer_deadline(view_of(record), T0, TIMER_SETTINGS) == T0 + 7
    assert [is_dialog_removable(view_of(record), T0 + now, 7) for now in (6, 7)] == [False, True]
    at_once = DialogTimerSettings(ended_dialog_retention_s=0)
    for flag, due, timeout_s in (
        (dialog_layout.BYE_PENDING_FLAGS, 12, 40),
        (dialog_layout.FLAG_USES_MEDIA_RELAY, 12, 300),
        (dialog_layout.FLAG_HAS_BRIDGE_STATE, 0, 5),
    ):
        record.flags = flag
        assert next_dialog_timer_deadline(view_of(record), T0 + 9, at_once) == T0 + due
        seconds = (timeout_s - 1, timeout_s)
        assert [is_dialog_removable(view_of(record), T0 + now, 0) for now in seconds] == [False, True]


def test_nearly_full_table_keeps_live_calls_and_newest_tombstones(tmp_path):
    trackers = TrackerPair(tmp_path, replicated=True)
    sweep, store = DialogSweep(trackers.one), trackers.one.store
    calls, crowded = [], []
    for number in range(90):
        calls.append(trackers.create(number))
        crowded.append(sweep.is_dialog_table_nearly_full)
    assert crowded.count(False) == 75
    for call in calls[:10]:
        assert call.on_failure(486)
    assert all(store.remove_dialog_if_finished(call.key) for call in calls[:4])
    store.set_time(WALL_MS + 1_000)
    assert sweep.sweep_tombstones(0) == 0
    assert sweep.sweep_tombstones(1 << 62) == 4, "tombstones that every node has are removed"
    assert store.remove_dialog_if_finished(calls[4].key)
    store.set_time(WALL_MS + 3_000)
    assert (sweep.sweep_tombstones(0), trackers.table.count) == (1, 85)
    assert trackers.count("sipherd:dialogs_forgotten") == 1


def test_only_gateway_channels_are_divided_between_nodes(trackers):
    """An operator's profile with the same name as a built-in one keeps its declared behaviour."""
    profiles = DialogProfiles(trackers.members, ("user",), ("parked",), uses_gateway_quotas=True)
    keys = [profiles.make_table_key(*profile) for profile in ((b"user", b"a"), (b"parked", b""), (b"gateway", b"a"))]
    assert [profiles.add_dialog(key, bytes(16), 1, 5, 0) for key in keys] == [True, True, False]


def test_profile_values_exclude_profile_with_longer_name(trackers):
    profiles = DialogProfiles(trackers.members, ("user", "users"), ())
    for name in (b"user", b"users"):
        assert profiles.add_dialog(profiles.make_table_key(name, b"of " + name), bytes(16), 1, 0, 0)
    assert profiles.dialog_counts_by_value(b"user", 0) == [(b"of user", 1)]
    assert profiles.count_dialogs(b"user", None, 0) == 1
