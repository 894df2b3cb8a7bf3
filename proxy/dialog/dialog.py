"""The writer of the dialog record: `Dialog`, a view of one call in the shared table.

Every change is one optimistic commit in `commit_change`. The table in states.py decides the state transitions.
"""

# ruff: noqa: UP044 - Cython cannot parse starred annotations

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Unpack

import cython

from proxy.dialog.billing.answer_margin import with_answer_margin
from proxy.dialog.billing.clock_steps import encode_clock_step
from proxy.dialog.billing.rejection_sources import REMOTE_REJECTION_SOURCES
from proxy.dialog.encoding.fields import (
    copy_dialog_with_profile_added,
    copy_with_optional_field,
    is_in_dialog_profile,
    list_profile_keys,
    mutable_copy_with_optional_field,
    read_optional_field_value,
)
from proxy.dialog.encoding.header import (
    count_profiles,
    read_answered_ms,
    read_created_ms,
    read_ended_ms,
    read_leg_answered_ms,
    read_leg_state,
    read_state,
    read_version,
    write_end_code,
)
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAG_TIMED_OUT_WHILE_NODE_ISOLATED,
    LEG_TAG_INDEX,
    WRITE_FAILED_SENTINEL,
)
from proxy.dialog.encoding.optional_fields import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
    PARALLEL_FORWARDS_FIELD,
    REJECTED_BY_FIELD,
    SETUP_STATE_FIELD,
    STRAY_BYE_FIELD,
)
from proxy.dialog.encoding.record import (
    find_leg_offset,
    format_dialog_id,
    read_dialog_id,
    read_leg_field,
)
from proxy.dialog.encoding.tombstone import is_dialog_tombstone
from proxy.dialog.feature_state import parallel_forwards
from proxy.dialog.legs.cseq_shift import note_received_cseq
from proxy.dialog.legs.pending_byes import choose_end_ms, list_pending_byes, mark_byes_pending, mark_call_abandoned
from proxy.dialog.states import DIALOG_EVENT_COUNT, DialogEvent, DialogState, EndReason, transition_table_as_bytes
from proxy.dialog.store import DialogStore
from proxy.dialog.transitions import (
    CalleeResponse,
    apply_1xx_to_dialog,
    apply_2xx_to_dialog,
    apply_ack_to_dialog,
    apply_bye_response_to_dialog,
    copy_with_rewritten_uris,
    is_bye_successful,
    mark_dialog_ended,
    mark_leg_answered_without_2xx,
    was_call_setup_timer_restarted_recently,
)
from proxy.dialog.view import Arguments, DialogView, Party, Result
from proxy.errors import ShmError, TableFull
from proxy.limits.bounds import MAX_PROFILES_PER_DIALOG, MAX_PROFILES_WITH_FORWARDS
from proxy.limits.counters import (
    ANSWERED_DIALOGS,
    CALLS_OVER_DIALOG_PROFILE_LIMIT,
    DIALOG_PROFILE_TABLE_FULL_ERRORS,
    EXPIRED_DIALOGS,
    FAILED_DIALOGS,
)
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.shm.little_endian import immutable_copy, mutable_copy

_NEXT_STATE_BY_STATE_AND_EVENT = transition_table_as_bytes()
STATE_EARLY = int(DialogState.EARLY)
STATE_DELETED = int(DialogState.DELETED)
EVENT_ACK = int(DialogEvent.ACK)
EVENT_BYE = int(DialogEvent.BYE)
EVENT_INVITE_FAILED = int(DialogEvent.INVITE_FAILED)
EVENT_LIFETIME_EXPIRED = int(DialogEvent.LIFETIME_EXPIRED)
END_REASON_FAILED = int(EndReason.FAILED)
END_REASON_CANCELLED = int(EndReason.CANCELLED)
EMPTY_BYTES = b""
MAX_COMMIT_ATTEMPTS = 8  # maximum consecutive commits lost to other processes
# special CAS token: the record has not yet been replicated from another node
NOT_YET_REPLICATED_SENTINEL = 0xFFFFFFFFFFFFFFFF
_NOT_YET_REPLICATED_SENTINEL = NOT_YET_REPLICATED_SENTINEL  # C constant for compiled code
TIMEOUT_END_REASONS = frozenset(
    {EndReason.LIFETIME_TIMEOUT, EndReason.PING_TIMEOUT, EndReason.REINVITE_PING_TIMEOUT, EndReason.SETUP_TIMEOUT}
)
# a call that this server rejects within this time cannot have waited for a response
_MAX_DELAY_OF_IMMEDIATE_REJECTION_MS = 1_000


@cython.no_gc
@cython.cclass
class Dialog(DialogView):
    """A handle for reading and changing one call's record in the shared dialog table.

    It holds the copy of the record that was read last. `callee_leg_offset` and `from_caller`
    identify the leg and the sender of the SIP message for which the dialog was looked up.
    """

    store: DialogStore
    cas_token: int
    callee_leg_offset: int  # offset of the callee leg's header in the record, or -1 if unknown
    from_caller: bool
    cancelled: bool  # a CANCEL was received for the INVITE
    bye_received_ms: int  # when the BYE being handled arrived; 0 if this node has not seen it
    keeps_owner: bool  # changes do not make this node the owner
    commit_failed: bool  # the last change could not be committed
    # optional fields to write with the next commit
    staged_optional_fields: dict[bytes, bytes] | None
    forward_key: bytes  # the parallel forward whose terms it shows and changes, until the answer; otherwise empty
    _previous_state: int  # before the last write

    def open_forward(self, key: bytes) -> Dialog | None:
        """Return a handle that shows the terms of a parallel forward; None if the call has no such forward."""
        dialog = make_dialog(self.store, self.key, self.encoded_record, self.cas_token)
        dialog.forward_key, dialog.cancelled = key, self.cancelled
        return dialog if dialog.reload() and dialog.forward_key else None

    def has_leg(self) -> bool:
        """Return True if the dialog was looked up for an in-dialog message."""
        return self.callee_leg_offset >= 0

    def sender(self) -> Party:
        """Return the party that sent the request for which the dialog was looked up."""
        return self.party_at(self.callee_leg_offset, self.from_caller)

    def recipient(self) -> Party:
        """Return the party to which that request goes, and which sends its responses."""
        return self.party_at(self.callee_leg_offset, not self.from_caller)

    def select_sender(self, callee_tag: bytes, is_caller: bool) -> bool:
        """Set the party that `sender` returns. Return False if no leg has this tag."""
        self.callee_leg_offset, self.from_caller = find_leg_offset(self.encoded_record, callee_tag), is_caller
        return self.has_leg()

    def has_gateway(self) -> bool:
        """Return True if the sender or the recipient is a gateway."""
        leg = self.callee_leg_offset
        return leg >= 0 and (self.has_gateway_at(leg, False) or self.has_gateway_at(leg, True))

    def is_owned(self) -> bool:
        """Return True if this node is responsible for the call's pings, timeout and CDR."""
        return self.store.is_owned_by_this_node(self.encoded_record)

    def sharing_tag_epoch(self) -> int:
        """Return a number that changes whenever another node becomes active for the call; 0 without a cluster."""
        return 0 if self.store.cluster is None else self.store.cluster.version_of_sharing_tag(self.sharing_tag)

    def is_current(self) -> bool:
        """Return True if the table still has the record that this object shows."""
        return self.store.table.read(self.key) == self.encoded_record

    def update(
        self, change: Callable[[Dialog, Unpack[Arguments]], Result], *arguments: Unpack[Arguments]
    ) -> Result | None:
        """Call `change(self, *arguments)`, and store the fields that it assigns in one write.

        `change` returns a false value to discard its assignments. It runs again if another process has written first,
        so it must have no other effect: send the messages that depend on the change afterwards.

        Return the result of `change` if the record was written, and otherwise None. `commit_failed` then tells a full
        or locked table from a change that was discarded, or whose call is gone.
        """
        return self.commit_change(change, (self, *arguments), False)

    def update_or_retry(
        self, change: Callable[[Dialog, Unpack[Arguments]], object], *arguments: Unpack[Arguments]
    ) -> None:
        """Record something that has already happened: as `update`, but a failed write is repeated later."""
        self.commit_change(change, (self, *arguments), True)

    def commit_change(self, change: Callable[..., Result], arguments: tuple[Any, ...], retries: bool) -> Result | None:
        """Run and commit a change. One in this package may return the whole new record as a bytearray."""
        assert not self.is_writable, "updates cannot be nested"
        is_behind = len(self.store.commit_retry_queue) > 0 and not self._write_queued_changes()
        self.commit_failed = False
        for _ in range(MAX_COMMIT_ATTEMPTS):
            before = self.encoded_record
            is_tombstone = read_state(before) == STATE_DELETED and is_dialog_tombstone(before)
            if is_tombstone or self.cas_token == _NOT_YET_REPLICATED_SENTINEL:
                return None
            self.is_writable = True
            try:
                result = change(*arguments)
                if not result:
                    if is_behind:  # it may apply after the queued changes
                        break
                    return None
                draft: bytearray = result if isinstance(result, bytearray) else mutable_copy(self.encoded_record)
            finally:
                self.encoded_record, self.is_writable = before, False
            if self._write(draft):
                return result
            if self.commit_failed:
                break
            if not self.reload():
                return None
        self.commit_failed = True
        if retries:
            self.store.commit_retry_queue.add_change(self.key, partial(self._repeat_change, change, arguments))
        return None

    def _write_queued_changes(self) -> bool:
        """Repeat this process's failed changes of the call. Return False if one of them fails again."""
        queue = self.store.commit_retry_queue
        queue.write_changes(self.key)
        self.reload()
        return not queue.has_changes(self.key)

    def _repeat_change(self, change: Callable[..., object], arguments: tuple[Any, ...]) -> bool:
        """Commit a change again. Return False if it has to wait longer."""
        if self.is_writable:
            return False
        is_gone = not self.reload() and self.cas_token != 0  # a new record has no token yet
        return is_gone or self.commit_change(change, arguments, False) is not None or not self.commit_failed

    def remove(self) -> bool:
        """Remove an ended call from the table. Return False if its record has changed since it was read."""
        return self.store.remove_ended_dialog(self.key, self.cas_token, self.encoded_record)

    # -- changes caused by SIP messages -------------------------------------------------------

    def on_provisional(
        self,
        response: Message,
        socket: bytes,
        destination: bytes,
        contact: bytes = EMPTY_BYTES,
        nat_address: bytes = EMPTY_BYTES,
        flags: int = 0,
    ) -> None:
        """Record a provisional response (101 to 199) that is forwarded upstream.

        The INVITE was sent from `socket` to `destination`. `contact` is the callee's Contact if it
        was rewritten, `nat_address` is its real address if that differs from the Contact, and
        `flags` are the leg's flags.
        """
        callee = _make_callee_response(response, socket, destination, contact, nat_address, flags)
        self.commit_change(_apply_provisional, (self, callee), True)

    def on_answer(
        self,
        response: Message,
        socket: bytes,
        destination: bytes,
        contact: bytes = EMPTY_BYTES,
        nat_address: bytes = EMPTY_BYTES,
        flags: int = 0,
    ) -> None:
        """Record in the dialog a 2xx to the INVITE, which is being forwarded to the caller. The
        other arguments describe the callee that answered, as for `on_provisional`.
        """
        callee = _make_callee_response(response, socket, destination, contact, nat_address, flags)
        self.commit_change(_apply_answer, (self, callee), True)

    def on_ack(self, is_for_2xx: bool = False) -> None:
        """Record the ACK for a 2xx, which confirms the dialog.

        Pass `is_for_2xx` if the ACK is known to be for a 2xx. The leg is then marked as answered
        even if this node has not seen that 2xx.
        """
        if is_for_2xx and self._may_have_missed_2xx():
            self.store.on_unmatched_ack_or_bye(self, EVENT_ACK, 0, 0)
            self.reload()
        elif self.has_leg():
            self.commit_change(_apply_ack, (self, is_for_2xx), True)

    def on_bye_response(self, cseq: int, status: int) -> bool:
        """Record the final response to the BYE with the CSeq `cseq`, which either party may have
        sent. `status` is 408 if the BYE timed out.

        Return True if the whole call has now ended; a forked call can have several callee legs.
        """
        if self._may_have_missed_2xx() and is_bye_successful(status):
            has_ended = bool(self.store.on_unmatched_ack_or_bye(self, EVENT_BYE, cseq, status))
            self.reload()
            return has_ended
        self.bye_received_ms = self.bye_received_ms or self.store.wall_ms
        return (
            self.commit_change(_apply_bye_response, (self, cseq, status), True) is not None and self._has_just_ended()
        )

    def on_in_dialog_request(self, request: Message) -> None:
        """Record the CSeq of an in-dialog request other than ACK or BYE."""
        if self.has_leg():
            self.commit_change(note_received_cseq, (self.sender(), request.cseq), True)

    def store_rewritten_uris(self, contact: bytes, from_uri: bytes, to_uri: bytes) -> None:
        """Store the Contact, From and To URIs as this server rewrote them in the forwarded INVITE.
        An empty argument means that the URI was not rewritten.
        """
        self.commit_change(_apply_rewritten_uris, (self, contact, from_uri, to_uri), True)

    def on_failure(self, status: int) -> bool:
        """End the dialog after a final response of 300 or more; return False if it was answered or has ended."""
        if STATE_EARLY < read_state(self.encoded_record) < STATE_DELETED:
            return False
        reason = END_REASON_CANCELLED if self.cancelled else END_REASON_FAILED
        return self.end(EVENT_INVITE_FAILED, reason, status)

    def extend_setup_deadline(self) -> None:
        """Give an unanswered INVITE more time before its dialog counts as abandoned.

        The periodic cleanup ends a dialog that is past this deadline, on the assumption that its
        worker has crashed.
        """
        if not was_call_setup_timer_restarted_recently(self.encoded_record, self.store):
            self.update(_extend_setup_deadline)

    # -- changes by timers, commands and the policy -------------------------------------------

    def end(self, event: int, reason: int, code: int, sends_byes: bool = False) -> bool:
        """End the dialog and all its callee legs.

        Return False if the dialog was not ended now, for example because it had already ended.

        Args:
            event: The `DialogEvent` that ends the dialog. Nothing happens if the current state does
                not end on this event.
            reason: The `EndReason` to record.
            code: The SIP status code to record, or 0 for none.
            sends_byes: Mark a BYE to each party as pending in the same write. If that write fails, the caller must
                repeat the call and send the BYEs; any other failed write is repeated here.
        """
        if self.commit_change(_apply_end, (self, event, reason, code, sends_byes), False) is None:
            if self.commit_failed and not sends_byes:
                self.store.queue_commit_retry(partial(self.end, event, reason, code))
            return False
        if event == EVENT_LIFETIME_EXPIRED:
            self.store.counters.add(EXPIRED_DIALOGS, 1)
        elif self._previous_state <= STATE_EARLY:
            self.store.counters.add(FAILED_DIALOGS, 1)
        return True

    def set_optional_field(self, name: bytes, value: bytes) -> None:
        """Store the optional named field `name` in the dialog record; an empty value removes it."""
        self.commit_change(_apply_optional_field, (self, name, value), False)

    def queue_optional_field_for_next_write(self, name: bytes, value: bytes) -> None:
        """Queue the optional named field `name`, to be stored with the next change of the dialog record."""
        if self.staged_optional_fields is None:
            self.staged_optional_fields = {}
        self.staged_optional_fields[name] = value

    def set_variable(self, name: bytes, value: bytes | None) -> bool:
        """Set a dialog variable, or remove it with None.

        Return False if the value does not fit or the dialog is gone.
        """
        return bool(self.update(Dialog.put_variable, name, value))

    def join_profile(self, name: bytes, value: bytes, limit: int) -> bool:
        """Add the dialog to a profile unless that already has `limit` members (0 = unlimited).

        The check is atomic across workers. Return True if the dialog is a member afterwards. If the
        worker dies right after joining, periodic cleanup removes the member after the dialog ends.
        """
        store = self.store
        key = store.profiles.make_table_key(name, value)
        if len(self.forward_key) > 0 and self.reload():  # another forward may have joined or left it
            self.update(parallel_forwards.share_profile, self.forward_key, (name, value))
        if is_in_dialog_profile(self.encoded_record, name, value):
            return True
        if not self._has_room_for_profile() or not self._add_profile_member(key, limit):
            return False
        if self.commit_change(_add_profile, (self, name, value), False) is not None:
            return True
        self._remove_profile_member(key)
        return is_in_dialog_profile(self.encoded_record, name, value)

    def leave_profile(self, name: bytes, value: bytes) -> bool:
        """Remove the dialog from a profile; return False if it was not a member."""
        if len(self.forward_key) > 0:
            return bool(self.update(parallel_forwards.release_profile, self.forward_key, (name, value)))
        key = self.store.profiles.make_table_key(name, value)
        if not self.update(_remove_profile, name, value):
            return False
        self._remove_profile_member(key)
        return True

    # -- internals ----------------------------------------------------------------------------

    def _write(self, mutable_record: bytearray) -> bool:
        """Try one commit. Return False if another process wrote first, or with `commit_failed` set."""
        store = self.store
        if self.staged_optional_fields is not None:
            for name, value in self.staged_optional_fields.items():
                changed = mutable_copy_with_optional_field(
                    mutable_record,  # type: ignore[arg-type]
                    len(mutable_record),
                    name,
                    value,
                )
                mutable_record = mutable_record if changed is None else changed
        has_forwards = len(self.forward_key) > 0 or (
            read_answered_ms(mutable_record) > 0
            and read_answered_ms(self.encoded_record) == 0
            and len(read_optional_field_value(self.encoded_record, PARALLEL_FORWARDS_FIELD)) > 0
        )
        if has_forwards:
            payload = immutable_copy(mutable_record)
            payload = parallel_forwards.prepare_for_storage(self.encoded_record, payload, self.forward_key)
            mutable_record = mutable_copy(payload)
        if store.rules.replicated and read_state(self.encoded_record) <= STATE_EARLY and store.may_lack_peer_changes():
            mutable_record = with_answer_margin(mutable_record, store)
        if store.clock_step_ms():
            mutable_record = self._with_system_clock_adjustment(mutable_record)
        payload = store.encode_with_new_version(mutable_record, read_version(self.encoded_record))
        if self.keeps_owner:
            written = DialogView(self.key, payload)
            written.owner_node = self.owner_node
            payload = written.encoded_record
        cas_token = store.commit_record(self.key, self.cas_token, payload)
        if cas_token <= WRITE_FAILED_SENTINEL:
            self.commit_failed = cas_token == WRITE_FAILED_SENTINEL
            return False
        self._previous_state = read_state(self.encoded_record)
        if has_forwards:
            self._count_profiles_of_forwards(payload)
            payload = self._show_forward(payload)
        self.encoded_record, self.cas_token, self.staged_optional_fields = payload, cas_token, None
        if read_state(payload) != self._previous_state:
            self._on_state_changed()
        return True

    def reload(self) -> bool:
        """Read the dialog record from shared memory again. Return False, and keep the old copy, if
        the call or its callee leg no longer exists.
        """
        payload, cas_token = self.store.read_record(self.key)
        if payload is None or format_dialog_id(payload) != self.did:
            return False
        # the leg may have moved, or be gone if the record is a tombstone
        if self.callee_leg_offset >= 0:
            tag = read_leg_field(self.encoded_record, self.callee_leg_offset, LEG_TAG_INDEX)
            leg = find_leg_offset(payload, tag)
            if leg < 0:
                return False
            self.callee_leg_offset = leg
        if len(self.forward_key) > 0:
            payload = self._show_forward(payload)
        self.encoded_record, self.cas_token = payload, cas_token
        self.reload_count += 1
        return True

    def _show_forward(self, stored: bytes) -> bytes:
        """Return a stored record as this handle shows it. Once the call is answered, that is as it is."""
        shown = parallel_forwards.show_forward(stored, self.forward_key)
        if shown is None:
            self.forward_key = EMPTY_BYTES
        return shown or stored

    def _count_profiles_of_forwards(self, written: bytes) -> None:
        """Stop counting the profiles that a write has dropped. Count those of a forward that has answered late."""
        if self._previous_state == STATE_DELETED:
            return
        old_keys, new_keys = list_profile_keys(self.encoded_record), list_profile_keys(written)
        for key in set(old_keys).difference(new_keys):
            self._remove_profile_member(key)
        if read_answered_ms(written):
            for key in set(new_keys).difference(old_keys):
                self._add_profile_member(key, 0)

    def _has_room_for_profile(self) -> bool:
        limit = MAX_PROFILES_WITH_FORWARDS if len(self.forward_key) > 0 else MAX_PROFILES_PER_DIALOG
        return count_profiles(self.encoded_record) < limit

    def _may_have_missed_2xx(self) -> bool:
        """Return True if no 2xx is recorded for this leg, but a peer node may have seen one."""
        leg = self.callee_leg_offset
        if leg < 0 or read_leg_answered_ms(self.encoded_record, leg):
            return False
        return self.store.rules.replicated or self.cas_token == _NOT_YET_REPLICATED_SENTINEL

    def _inferred_end_flags(self, reason: int) -> int:
        """Return the record flags that mark a call's end as inferred from a timeout.

        The result is 0 if the end is certain, for example because a party sent a BYE or a failure
        response.
        """
        if reason == END_REASON_FAILED:
            rejected_by = (self.staged_optional_fields or {}).get(REJECTED_BY_FIELD, EMPTY_BYTES)
            ringing_ms = self.store.wall_ms - read_created_ms(self.encoded_record)
            if (
                not rejected_by
                or rejected_by.startswith(REMOTE_REJECTION_SOURCES)
                or ringing_ms < _MAX_DELAY_OF_IMMEDIATE_REJECTION_MS
            ):
                return 0
        elif reason not in TIMEOUT_END_REASONS:
            # The parties may have left through a peer. `mark_bye_as_completed` clears the flag if they have not.
            is_in_doubt = reason == EndReason.MI_TERMINATION or self.store.may_lack_peer_changes()
            return FLAG_END_INFERRED_FROM_TIMEOUT if is_in_doubt and list_pending_byes(self) else 0
        is_isolated = self.store.is_isolated(self.sharing_tag)
        return FLAG_END_INFERRED_FROM_TIMEOUT | (FLAG_TIMED_OUT_WHILE_NODE_ISOLATED if is_isolated else 0)

    def _with_system_clock_adjustment(self, mutable_record: bytearray) -> bytearray:
        """Return the changed dialog record with the data that keeps its call duration correct if
        the system clock is adjusted.

        If `mutable_record` has a new answer time or end time, the total of all clock adjustments so
        far is stored beside that time (see clock_steps.py). A total that `mutable_record` has
        already changed is kept.
        """
        old_record = self.encoded_record
        if read_answered_ms(mutable_record) != read_answered_ms(old_record):
            mutable_record = _with_clock_step(self, mutable_record, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)
        if read_ended_ms(mutable_record) != read_ended_ms(old_record):
            mutable_record = _with_clock_step(self, mutable_record, CLOCK_ADJUSTMENT_AT_CALL_END_FIELD)
        return mutable_record

    def _on_state_changed(self) -> None:
        """Update the statistics and the profile counts after a write that has changed the call's state."""
        store, record = self.store, self.encoded_record
        if store.on_dialog_state_change is not None:
            store.on_dialog_state_change(self.key, self._previous_state, record)
        if self._previous_state <= STATE_EARLY < read_state(record) < STATE_DELETED:
            store.counters.add(ANSWERED_DIALOGS, 1)
        elif self._has_just_ended():
            self.release_profiles()
        elif self._previous_state == STATE_DELETED:  # a late 2xx has revived the call, whatever the limits
            for key in list_profile_keys(record):
                self._add_profile_member(key, 0)

    def _has_just_ended(self) -> bool:
        return self._previous_state != read_state(self.encoded_record) == STATE_DELETED

    def _add_profile_member(self, key: bytes, limit: int) -> bool:
        store = self.store
        did = read_dialog_id(self.encoded_record)
        try:
            hash32 = store.table.hash_key(self.key)
            if store.profiles.add_dialog(key, did, hash32, limit, store.wall):
                return True
            store.counters.add(CALLS_OVER_DIALOG_PROFILE_LIMIT, 1)
        except TableFull:
            store.counters.add(DIALOG_PROFILE_TABLE_FULL_ERRORS, 1)
        except ShmError as error:
            store.count_commit_error(error)
        return False

    def _remove_profile_member(self, key: bytes) -> None:
        try:
            self.store.profiles.remove_dialog(key, read_dialog_id(self.encoded_record), self.store.wall)
        except ShmError as error:
            self.store.count_commit_error(error)  # the sweep removes the member later

    def release_profiles(self) -> None:
        """Stop counting the call in its profiles, which the record keeps listing."""
        if count_profiles(self.encoded_record):
            for key in list_profile_keys(self.encoded_record):
                self._remove_profile_member(key)


def make_dialog(store: DialogStore, key: bytes, encoded_dialog: bytes, cas_token: int) -> Dialog:
    """Create the `Dialog` object for an encoded record that was read from the dialog table under
    `key`. `cas_token` is the change marker from that read, with which a later write detects
    concurrent changes.
    """
    dialog = Dialog.__new__(Dialog)
    dialog.store = store
    dialog.key = key
    dialog.encoded_record = encoded_dialog
    dialog.cas_token = cas_token
    dialog.did = format_dialog_id(encoded_dialog)
    dialog.callee_leg_offset = -1
    dialog.from_caller = True
    dialog.cancelled = False
    dialog.bye_received_ms = 0
    dialog.commit_failed = dialog.keeps_owner = dialog.is_writable = False
    dialog.reload_count = dialog._previous_state = 0
    dialog.staged_optional_fields = None
    dialog.forward_key = EMPTY_BYTES
    return dialog


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(  # type: ignore[untyped-decorator]
    response=Message, flags=cython.int, callee=CalleeResponse
)
def _make_callee_response(
    response: Message, socket: bytes, destination: bytes, contact: bytes, nat_address: bytes, flags: int
) -> CalleeResponse:
    callee = CalleeResponse.__new__(CalleeResponse)
    callee.response, callee.local_socket_address, callee.branch_destination = response, socket, destination
    callee.contact, callee.public_address_behind_nat, callee.dialog_leg_flags = contact, nat_address, flags
    return callee


# -- the changes that the methods above commit -------------------------------------------------------------------------


def _apply_provisional(dialog: Dialog, callee: CalleeResponse) -> bytearray | None:
    return apply_1xx_to_dialog(dialog.encoded_record, dialog.store, dialog.did, callee)


def _apply_answer(dialog: Dialog, callee: CalleeResponse) -> bytearray | None:
    record = dialog.encoded_record
    draft = apply_2xx_to_dialog(record, dialog.store, dialog.did, callee, dialog.cancelled)
    bye_tag = read_optional_field_value(record, STRAY_BYE_FIELD)
    if draft is None or not bye_tag or bye_tag != callee.response.to_tag or read_answered_ms(record):
        return draft
    dialog.replace_record(immutable_copy(draft))
    mark_call_abandoned(dialog, EndReason.UPSTREAM_BYE, dialog.store)
    return mutable_copy(dialog.encoded_record)


def _apply_ack(dialog: Dialog, is_for_2xx: bool) -> bytearray | None:
    record, leg, store = dialog.encoded_record, dialog.callee_leg_offset, dialog.store
    has_missed_2xx = is_for_2xx and not read_leg_answered_ms(record, leg)
    if has_missed_2xx and read_leg_state(record, leg) == STATE_EARLY:
        record = mark_leg_answered_without_2xx(record, store, leg, store.wall_ms, False)
    return apply_ack_to_dialog(record, store, leg, has_missed_2xx, dialog.cancelled)


def infer_answer(dialog: Dialog) -> bool:
    """Mark the sender's leg as answered now, if it is still early. This is a change for `Dialog.update`."""
    if dialog.sender().state != STATE_EARLY:
        return False
    record, store = dialog.encoded_record, dialog.store
    dialog.replace_record(mark_leg_answered_without_2xx(record, store, dialog.callee_leg_offset, store.wall_ms, True))
    return True


def _apply_bye_response(dialog: Dialog, cseq: int, status: int) -> bytearray | None:
    record, leg = dialog.encoded_record, dialog.callee_leg_offset
    return apply_bye_response_to_dialog(
        record, dialog.store, leg, dialog.from_caller, cseq, status, dialog.bye_received_ms, dialog.cancelled
    )


def _apply_end(dialog: Dialog, event: int, reason: int, code: int, sends_byes: bool) -> bytearray | None:
    store, state = dialog.store, read_state(dialog.encoded_record)
    if _NEXT_STATE_BY_STATE_AND_EVENT[state * DIALOG_EVENT_COUNT + event] != STATE_DELETED:
        return None
    ended_ms = store.wall_ms
    if sends_byes:
        ended_ms = choose_end_ms(dialog, store)
        mark_byes_pending(dialog, EndReason(reason), store.wall)
        dialog.flags |= BYE_PENDING_FLAGS
    if store.rules.replicated:
        dialog.flags |= dialog._inferred_end_flags(reason)
    draft = mutable_copy(dialog.encoded_record)
    if code:
        write_end_code(draft, code)
    mark_dialog_ended(draft, store, reason, ended_ms, dialog.cancelled)
    return draft


def _apply_rewritten_uris(dialog: Dialog, contact: bytes, from_uri: bytes, to_uri: bytes) -> bytearray | None:
    record = copy_with_rewritten_uris(dialog.encoded_record, contact, from_uri, to_uri)
    return None if record is dialog.encoded_record else mutable_copy(record)


def _extend_setup_deadline(dialog: Dialog) -> bool:
    dialog.next_check_at = dialog.store.wall + dialog.store.rules.setup_timeout_s
    return dialog.state <= STATE_EARLY


def _apply_optional_field(dialog: Dialog, name: bytes, value: bytes) -> bytearray | None:
    record = dialog.encoded_record
    if dialog.staged_optional_fields and value and name == SETUP_STATE_FIELD and read_answered_ms(record):
        dialog.staged_optional_fields = None  # a branch that starts after the answer does not change the CDR
    return mutable_copy_with_optional_field(record, len(record), name, value)


def _add_profile(dialog: Dialog, name: bytes, value: bytes) -> bytearray | None:
    record = dialog.encoded_record
    if read_state(record) == STATE_DELETED or not dialog._has_room_for_profile():
        return None
    return None if is_in_dialog_profile(record, name, value) else copy_dialog_with_profile_added(record, name, value)


def _with_clock_step(dialog: Dialog, draft: bytearray, step_field: bytes) -> bytearray:
    """Return a changed record with the current clock step in this field, unless the change has assigned it."""
    payload = immutable_copy(draft)
    if read_optional_field_value(payload, step_field) != dialog.get_optional_field(step_field):
        return draft
    return mutable_copy(copy_with_optional_field(payload, step_field, encode_clock_step(dialog.store.clock_step_ms())))


def _remove_profile(dialog: Dialog, name: bytes, value: bytes) -> bool:
    return dialog.put_profiles([profile for profile in dialog.profiles() if profile != (name, value)])
