"""The `Dialog` class, which reads and updates one call's record in the shared dialog table.

Each method makes one change in one optimistic commit. If another process committed first, the
record is read again and the change is retried. The table in states.py decides the state
transitions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import cython

from proxy.dialog.clock_steps import (
    CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD,
    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD,
    encode_clock_step,
)
from proxy.dialog.decoded import DialogRecord, decode_dialog_record, encode_dialog_record
from proxy.dialog.fields import (
    copy_dialog_with_profile_added,
    copy_with_optional_field,
    is_in_dialog_profile,
    list_profile_keys,
    mutable_copy_with_optional_field,
    read_optional_field_value,
)
from proxy.dialog.layout import (
    ANSWERED_MS_OFFSET,
    CREATED_MS_OFFSET,
    END_STATUS_CODE_OFFSET,
    ENDED_MS_OFFSET,
    ENDED_ONLY_BY_TIMEOUT_FLAGS,
    FLAG_END_INFERRED_FROM_TIMEOUT,
    FLAGS_OFFSET,
    LEG_ANSWERED_MS_OFFSET,
    LEG_CALLEE_CSEQ_OFFSET,
    LEG_CALLER_CSEQ_OFFSET,
    LEG_STATE_OFFSET,
    LEG_TAG_INDEX,
    NEXT_TIMER_CHECK_AT_S_OFFSET,
    PROFILE_COUNT_OFFSET,
    PROFILES_INDEX,
    STATE_OFFSET,
    VARIABLES_INDEX,
    WRITE_FAILED_SENTINEL,
)
from proxy.dialog.record import (
    find_leg_offset,
    format_dialog_id,
    read_dialog_id,
    read_dialog_string,
    read_leg_field,
    replace_dialog_field,
)
from proxy.dialog.rejection_sources import REMOTE_REJECTION_SOURCES
from proxy.dialog.replica_merge import is_dialog_tombstone
from proxy.dialog.states import DIALOG_EVENT_COUNT, DialogEvent, DialogState, EndReason, transition_table_as_bytes
from proxy.dialog.store import DialogStore, dialog_record_version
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
    replace_remote_target,
    was_call_setup_timer_restarted_recently,
)
from proxy.errors import ShmError, TableFull
from proxy.limits.bounds import MAX_DIALOG_VARIABLES_BYTES, MAX_ENCODED_DIALOG_VARIABLES_BYTES, MAX_PROFILES_PER_DIALOG
from proxy.limits.counters import (
    ANSWERED_DIALOGS,
    CALLS_OVER_DIALOG_PROFILE_LIMIT,
    DIALOG_PROFILE_TABLE_FULL_ERRORS,
    EXPIRED_DIALOGS,
    FAILED_DIALOGS,
)
from proxy.shm.named_values import decode_pairs, encode_pairs, find_value_by_name
from proxy.shm.shared_cluster_state import PEERS_UNREACHABLE_AND_NO_SIP_TRAFFIC
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.shm.little_endian import get_u32, get_u64, immutable_copy, mutable_copy, put_u16, put_u32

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


@cython.freelist(64)
@cython.cclass
class Dialog:
    """A handle for reading and changing one call's record in the shared dialog table.

    It holds the copy of the record that was read last. `callee_leg_offset` and `from_caller`
    identify the leg and the sender of the SIP message for which the dialog was looked up.
    """

    store: DialogStore
    key: bytes
    encoded_record: bytes
    cas_token: int
    did: bytes  # dialog ID, as carried in Record-Route
    callee_leg_offset: int  # offset of the callee leg's header in the record, or -1 if unknown
    from_caller: bool
    cancelled: bool  # a CANCEL was received for the INVITE
    bye_received_ms: int  # when the BYE being handled arrived; 0 if this node has not seen it
    commit_failed: bool  # the last change could not be committed
    # optional fields to write with the next commit
    staged_optional_fields: dict[bytes, bytes] | None

    # -- queries ------------------------------------------------------------------------------

    @property
    def state(self) -> int:
        """The dialog's state, such as early or confirmed, as the integer value of a `DialogState`."""
        p = self.encoded_record
        return p[STATE_OFFSET]

    @property
    def is_live(self) -> bool:
        """True if the dialog has not ended."""
        return self.state != STATE_DELETED

    @property
    def call_id(self) -> bytes:
        """The Call-ID of the dialog."""
        return self.key.split(b"\0", 2)[0]

    def record(self) -> DialogRecord:
        """Return the dialog record as a `DialogRecord`, decoded from the copy that was read last."""
        return decode_dialog_record(self.key, self.encoded_record)

    def get_optional_field(self, name: bytes) -> bytes:
        """Return the optional named field `name` of the dialog record, or empty bytes if it is absent."""
        return read_optional_field_value(self.encoded_record, name)

    def variable(self, name: bytes) -> bytes | None:
        """Return the value of a dialog variable, or None if it is not set."""
        return find_value_by_name(read_dialog_string(self.encoded_record, VARIABLES_INDEX), name)

    def profiles(self) -> list[tuple[bytes, bytes]]:
        """Return the (name, value) pairs of the profiles that the dialog belongs to."""
        return decode_pairs(read_dialog_string(self.encoded_record, PROFILES_INDEX))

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
        callee = CalleeResponse(response, socket, destination, contact, nat_address, flags)
        for _ in range(MAX_COMMIT_ATTEMPTS):
            draft = apply_1xx_to_dialog(self.encoded_record, self.store, self.did, callee)
            if draft is None or self._commit(draft):
                return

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
        callee = CalleeResponse(response, socket, destination, contact, nat_address, flags)
        for _ in range(MAX_COMMIT_ATTEMPTS):
            was_ended = self.encoded_record[STATE_OFFSET] == STATE_DELETED
            draft = apply_2xx_to_dialog(self.encoded_record, self.store, self.did, callee, self.cancelled)
            if draft is None:
                return
            if self._commit(draft):
                if self.commit_failed:
                    callee_routing = (response, socket, destination, contact, nat_address, flags)
                    self.store.queue_commit_retry(partial(self.on_answer, *callee_routing))
                elif self.encoded_record[STATE_OFFSET] == STATE_DELETED:
                    self._leave_all_profiles()
                elif was_ended:
                    self._rejoin_profiles()
                return

    def on_ack(self, is_for_2xx: bool = False) -> None:
        """Record the ACK for a 2xx, which confirms the dialog.

        Pass `is_for_2xx` if the ACK is known to be for a 2xx. The leg is then marked as answered
        even if this node has not seen that 2xx.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            leg = self.callee_leg_offset
            if leg < 0:
                return
            payload = self.encoded_record
            has_missed_2xx = is_for_2xx and not get_u64(payload, leg + LEG_ANSWERED_MS_OFFSET)
            if has_missed_2xx and self._may_have_missed_2xx():
                self.store.on_unmatched_ack_or_bye(self, EVENT_ACK, 0, 0)
                self.reload()
                return
            if has_missed_2xx and payload[leg + LEG_STATE_OFFSET] == STATE_EARLY:
                payload = mark_leg_answered_without_2xx(payload, self.store, leg, self.store.wall_ms, False)
            draft = apply_ack_to_dialog(payload, self.store, leg, has_missed_2xx, self.cancelled)
            if draft is None:
                return
            if self._commit(draft):
                if self.encoded_record[STATE_OFFSET] == STATE_DELETED:
                    self._leave_all_profiles()
                if self.commit_failed:
                    self.store.queue_commit_retry(partial(self.on_ack, is_for_2xx))
                return

    def on_bye_response(self, cseq: int, status: int) -> bool:
        """Record the final response to the BYE with the CSeq `cseq`, which either party may have
        sent. `status` is 408 if the BYE timed out.

        Return True if the whole call has now ended; a forked call can have several callee legs.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            if self._may_have_missed_2xx() and is_bye_successful(status):
                has_ended = bool(self.store.on_unmatched_ack_or_bye(self, EVENT_BYE, cseq, status))
                self.reload()
                return has_ended
            was_live = self.encoded_record[STATE_OFFSET] != STATE_DELETED
            draft = apply_bye_response_to_dialog(
                self.encoded_record,
                self.store,
                self.callee_leg_offset,
                self.from_caller,
                cseq,
                status,
                self.bye_received_ms or self.store.wall_ms,
                self.cancelled,
            )
            if draft is None:
                return False
            if self._commit(draft):
                if self.commit_failed:
                    self.store.queue_commit_retry(partial(self.on_bye_response, cseq, status))
                has_ended = was_live and self.encoded_record[STATE_OFFSET] == STATE_DELETED
                if has_ended:
                    self._leave_all_profiles()
                return has_ended
        return False

    def on_in_dialog_request(self, request: Message) -> None:
        """Record the CSeq of an in-dialog request other than ACK or BYE."""
        for _ in range(MAX_COMMIT_ATTEMPTS):
            leg = self.callee_leg_offset
            if leg < 0:
                return
            offset = leg + (LEG_CALLER_CSEQ_OFFSET if self.from_caller else LEG_CALLEE_CSEQ_OFFSET)
            if request.cseq <= get_u32(self.encoded_record, offset):
                return
            draft = mutable_copy(self.encoded_record)
            put_u32(draft, offset, request.cseq)
            if self._commit(draft):
                return

    def on_target_refresh(
        self, contact: bytes, nat_address: bytes, other_party_contact: bytes, other_party_nat_address: bytes
    ) -> None:
        """Store both parties' new Contacts after a 2xx to a re-INVITE or UPDATE (RFC 3261 §12.2).

        `contact` and `nat_address` are the Contact URI and real (NAT) address of one party: the
        caller if `self.from_caller` is True, and otherwise the callee. `other_party_contact` and
        `other_party_nat_address` belong to the other party.

        Pass an empty Contact if this node has not seen it. That party's remote target then stays
        unchanged.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            leg = self.callee_leg_offset
            if leg < 0:
                return
            payload = replace_remote_target(self.encoded_record, leg, self.from_caller, contact, nat_address)
            payload = replace_remote_target(
                payload, leg, not self.from_caller, other_party_contact, other_party_nat_address
            )
            if payload is self.encoded_record or self._commit(bytearray(payload)):
                return

    def store_rewritten_uris(self, contact: bytes, from_uri: bytes, to_uri: bytes) -> None:
        """Store the Contact, From and To URIs as this server rewrote them in the forwarded INVITE.
        An empty argument means that the URI was not rewritten.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            payload = copy_with_rewritten_uris(self.encoded_record, contact, from_uri, to_uri)
            if payload is self.encoded_record or self._commit(mutable_copy(payload)):
                return

    def on_failure(self, status: int) -> bool:
        """End the dialog after a final response of 300 or more; return False if it had already ended."""
        reason = END_REASON_CANCELLED if self.cancelled else END_REASON_FAILED
        return self.end(EVENT_INVITE_FAILED, reason, status)

    def extend_setup_deadline(self) -> None:
        """Give an unanswered INVITE more time before its dialog counts as abandoned.

        The periodic cleanup ends a dialog that is past this deadline, on the assumption that its
        worker has crashed.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            p = self.encoded_record
            if p[STATE_OFFSET] > STATE_EARLY or was_call_setup_timer_restarted_recently(
                self.encoded_record, self.store
            ):
                return
            draft = mutable_copy(self.encoded_record)
            put_u32(draft, NEXT_TIMER_CHECK_AT_S_OFFSET, self.store.wall + self.store.rules.setup_timeout_s)
            if self._commit(draft):
                return

    # -- changes by timers, commands and the policy -------------------------------------------

    def end(self, event: int, reason: int, code: int, flags: int = 0) -> bool:
        """End the dialog and all its callee legs.

        Return False if the dialog was not ended now, for example because it had already ended.

        Args:
            event: The `DialogEvent` that ends the dialog. Nothing happens if the current state does
                not end on this event.
            reason: The `EndReason` to record.
            code: The SIP status code to record, or 0 for none.
            flags: Record flags to set in the same write.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            p = self.encoded_record
            state = p[STATE_OFFSET]
            if _NEXT_STATE_BY_STATE_AND_EVENT[state * DIALOG_EVENT_COUNT + event] != STATE_DELETED:
                return False
            draft = mutable_copy(self.encoded_record)
            if code:
                put_u16(draft, END_STATUS_CODE_OFFSET, code)
            inferred = self._inferred_end_flags(reason) if self.store.rules.replicated else 0
            put_u32(draft, FLAGS_OFFSET, get_u32(p, FLAGS_OFFSET) | flags | inferred)
            mark_dialog_ended(draft, self.store, reason, self.store.wall_ms, self.cancelled)
            if self._commit(draft):
                if self.commit_failed:
                    self.store.queue_commit_retry(partial(self.end, event, reason, code, flags))
                if self.encoded_record[STATE_OFFSET] != STATE_DELETED:
                    return False
                self._count_ended_dialog(event, state)
                self._leave_all_profiles()
                return True
        return False

    def modify_record(self, edit_function: Callable[[DialogRecord], bool]) -> bool:
        """Apply an infrequent change by calling `edit_function` on the decoded record and committing it.

        If `edit_function` returns False, the record is left unchanged and False is returned.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            record = self.record()
            if not edit_function(record):
                return False
            if self._commit(bytearray(encode_dialog_record(record))):
                return True
        return False

    def update_optional_fields(self, fields: Callable[[bytes], dict[bytes, bytes]]) -> None:
        """Change several optional fields of a dialog record without decoding the whole record.

        This is cheaper than `modify_record`. The callback `fields` gets the current encoded
        record and returns the new values by name.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            self.staged_optional_fields = fields(self.encoded_record) or None
            if self.staged_optional_fields is None or self._commit(mutable_copy(self.encoded_record)):
                return

    def set_optional_field(self, name: bytes, value: bytes) -> None:
        """Store the optional named field `name` in the dialog record; an empty value removes it."""
        for _ in range(MAX_COMMIT_ATTEMPTS):
            payload = self.encoded_record
            draft = mutable_copy_with_optional_field(payload, len(payload), name, value)
            if draft is None or self._commit(draft):
                return

    def queue_optional_field_for_next_write(self, name: bytes, value: bytes) -> None:
        """Queue the optional named field `name`, to be stored with the next change of the dialog record."""
        if self.staged_optional_fields is None:
            self.staged_optional_fields = {}
        self.staged_optional_fields[name] = value

    def edit_encoded_record(self, edit: Callable[[bytes], bytes | bytearray | None]) -> bool:
        """Change the record without decoding it: `edit` gets its bytes and returns the new ones.

        `edit` is called again if another process has committed first. If it returns None or its
        argument, the record is left unchanged and False is returned.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            edited = edit(self.encoded_record)
            if edited is None or edited is self.encoded_record:
                return False
            was_live = self.encoded_record[STATE_OFFSET] != STATE_DELETED
            if self._commit(bytearray(edited)):
                if was_live and self.encoded_record[STATE_OFFSET] == STATE_DELETED:
                    self._leave_all_profiles()
                elif not was_live and self.encoded_record[STATE_OFFSET] != STATE_DELETED:
                    self._rejoin_profiles()
                return True
        return False

    def set_variable(self, name: bytes, value: bytes | None) -> bool:
        """Set a dialog variable, or remove it with None.

        Return False if the value does not fit or the dialog is gone.
        """
        for _ in range(MAX_COMMIT_ATTEMPTS):
            variables = dict(decode_pairs(read_dialog_string(self.encoded_record, VARIABLES_INDEX)))
            if value is None:
                variables.pop(name, None)
            else:
                variables[name] = value
            if len(name) > 0xFF or sum(map(len, (*variables, *variables.values()))) > MAX_VARIABLES_BYTES:
                return False
            blob = encode_pairs(list(variables.items()))
            if len(blob) > MAX_ENCODED_DIALOG_VARIABLES_BYTES:
                return False
            if self._commit(bytearray(replace_dialog_field(self.encoded_record, VARIABLES_INDEX, blob))):
                return value == self.variable(name)
        return False

    def join_profile(self, name: bytes, value: bytes, limit: int) -> bool:
        """Add the dialog to a profile unless that already has `limit` members (0 = unlimited).

        The check is atomic across workers. Return True if the dialog is a member afterwards. If the
        worker dies right after joining, periodic cleanup removes the member after the dialog ends.
        """
        store = self.store
        key = store.profiles.make_table_key(name, value)
        if is_in_dialog_profile(self.encoded_record, name, value):
            return True
        is_full = self.encoded_record[PROFILE_COUNT_OFFSET] >= MAX_PROFILES_PER_DIALOG
        if is_full or not self._add_profile_member(key, limit):
            return False
        for _ in range(MAX_COMMIT_ATTEMPTS):
            payload = self.encoded_record
            if payload[STATE_OFFSET] == STATE_DELETED or payload[PROFILE_COUNT_OFFSET] >= MAX_PROFILES_PER_DIALOG:
                break
            is_final = self._commit(copy_dialog_with_profile_added(payload, name, value))
            is_member = is_in_dialog_profile(self.encoded_record, name, value)
            if is_final and is_member:
                return True
            # the commit has failed for good, or another process has added the membership
            if is_final or is_member:
                break
        self._remove_profile_member(key)
        return is_in_dialog_profile(self.encoded_record, name, value)

    def leave_profile(self, name: bytes, value: bytes) -> bool:
        """Remove the dialog from a profile; return False if it was not a member."""
        key = self.store.profiles.make_table_key(name, value)
        for _ in range(MAX_COMMIT_ATTEMPTS):
            memberships = self.profiles()
            if (name, value) not in memberships:
                return False
            memberships.remove((name, value))
            draft = bytearray(replace_dialog_field(self.encoded_record, PROFILES_INDEX, encode_pairs(memberships)))
            draft[PROFILE_COUNT_OFFSET] = len(memberships)
            if self._commit(draft):
                self._remove_profile_member(key)
                return True
        return False

    # -- internals ----------------------------------------------------------------------------

    def _commit(self, mutable_record: bytearray) -> bool:
        """Write the changed dialog record; return False if the change must be retried.

        False means that another process wrote first, and the record has been reloaded. True means
        that no retry is needed now: the write succeeded, the record no longer exists, or the write
        failed and `commit_failed` is set.
        """
        store = self.store
        self.commit_failed = False
        if self.cas_token == _NOT_YET_REPLICATED_SENTINEL:
            return True
        if self.encoded_record[STATE_OFFSET] == STATE_DELETED and is_dialog_tombstone(self.encoded_record):
            return True  # peers reject a tombstone that has optional fields
        if self.staged_optional_fields is not None:
            for name, value in self.staged_optional_fields.items():
                changed = mutable_copy_with_optional_field(
                    mutable_record,  # type: ignore[arg-type]
                    len(mutable_record),
                    name,
                    value,
                )
                mutable_record = mutable_record if changed is None else changed
        if store.clock_step_ms():
            mutable_record = self._with_system_clock_adjustment(mutable_record)
        payload = store.encode_with_new_version(mutable_record, dialog_record_version(self.encoded_record))
        cas_token = store.commit_record(self.key, self.cas_token, payload)
        if cas_token > WRITE_FAILED_SENTINEL:
            if store.on_dialog_state_change is not None and payload[STATE_OFFSET] != self.encoded_record[STATE_OFFSET]:
                store.on_dialog_state_change(self.key, self.encoded_record[STATE_OFFSET], payload)
            if self.encoded_record[STATE_OFFSET] <= STATE_EARLY < payload[STATE_OFFSET] < STATE_DELETED:
                store.counters.add(ANSWERED_DIALOGS, 1)
            self.encoded_record = payload
            self.cas_token = cas_token
            self.staged_optional_fields = None
            return True
        if cas_token:
            self.commit_failed = True
            return True
        return not self.reload()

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
        self.encoded_record = payload
        self.cas_token = cas_token
        return True

    def _may_have_missed_2xx(self) -> bool:
        """Return True if no 2xx is recorded for this leg, but a peer node may have seen one."""
        leg = self.callee_leg_offset
        if leg < 0 or get_u64(self.encoded_record, leg + LEG_ANSWERED_MS_OFFSET):
            return False
        return self.store.rules.replicated or self.cas_token == _NOT_YET_REPLICATED_SENTINEL

    def _inferred_end_flags(self, reason: int) -> int:
        """Return the record flags that mark a call's end as inferred from a timeout.

        The result is 0 if the end is certain, for example because a party sent a BYE or a failure
        response.
        """
        if reason == END_REASON_FAILED:
            rejected_by = (self.staged_optional_fields or {}).get(b"refuser", EMPTY_BYTES)
            ringing_ms = self.store.wall_ms - get_u64(self.encoded_record, CREATED_MS_OFFSET)
            if (
                not rejected_by
                or rejected_by.startswith(REMOTE_REJECTION_SOURCES)
                or ringing_ms < _MAX_DELAY_OF_IMMEDIATE_REJECTION_MS
            ):
                return 0
        elif reason not in TIMEOUT_END_REASONS:
            return 0
        return (
            ENDED_ONLY_BY_TIMEOUT_FLAGS
            if self.store.peer_replication_state() == PEERS_UNREACHABLE_AND_NO_SIP_TRAFFIC
            else FLAG_END_INFERRED_FROM_TIMEOUT
        )

    def _with_system_clock_adjustment(self, mutable_record: bytearray) -> bytearray:
        """Return the changed dialog record with the data that keeps its call duration correct if
        the system clock is adjusted.

        If `mutable_record` has a new answer time or end time, the total of all clock adjustments so
        far is stored beside that time (see clock_steps.py). A total that `mutable_record` has
        already changed is kept.
        """
        old_record = self.encoded_record
        for offset in (ANSWERED_MS_OFFSET, ENDED_MS_OFFSET):
            if get_u64(mutable_record, offset) != get_u64(old_record, offset):
                payload = immutable_copy(mutable_record)
                field_name = (
                    CLOCK_ADJUSTMENT_AT_CALL_END_FIELD
                    if offset == ENDED_MS_OFFSET
                    else CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
                )
                if read_optional_field_value(payload, field_name) == read_optional_field_value(old_record, field_name):
                    step = encode_clock_step(self.store.clock_step_ms())
                    mutable_record = mutable_copy(copy_with_optional_field(payload, field_name, step))
        return mutable_record

    def _count_ended_dialog(self, event: int, state: int) -> None:
        if event == EVENT_LIFETIME_EXPIRED:
            self.store.counters.add(EXPIRED_DIALOGS, 1)
        elif state <= STATE_EARLY:
            self.store.counters.add(FAILED_DIALOGS, 1)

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

    def _leave_all_profiles(self) -> None:
        if self.encoded_record[PROFILE_COUNT_OFFSET]:
            for key in list_profile_keys(self.encoded_record):
                self._remove_profile_member(key)

    def _rejoin_profiles(self) -> None:
        """Count the dialog in its profiles again, because a late 2xx has revived it after it ended.

        The limits of the profiles are ignored.
        """
        for key in list_profile_keys(self.encoded_record):
            self._add_profile_member(key, 0)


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
    dialog.commit_failed = False
    dialog.staged_optional_fields = None
    return dialog


MAX_VARIABLES_BYTES = MAX_DIALOG_VARIABLES_BYTES
