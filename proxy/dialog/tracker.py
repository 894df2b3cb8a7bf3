"""Dialog tracking: create dialogs from INVITEs and match later messages to them.

A dialog is matched by Call-ID and tags, in either direction, with at most two lookups. The dialog
ID from Record-Route confirms the match (OpenSIPS' DID_FALLBACK).

A second INVITE with the same Call-ID and tag during the first call gets its own record,
distinguished by its branch. It may come from a forking proxy or from a caller who tries to avoid
accounting. An INVITE belongs to a known call only if it carries one of our own branches, that is,
in a spiral.
"""

from __future__ import annotations

from typing import Any

import cython

from proxy.dialog.billing.clock_steps import encode_clock_step
from proxy.dialog.dialog import Dialog, make_dialog
from proxy.dialog.encoding.branch_hash import hash_via_branch
from proxy.dialog.encoding.header import (
    has_flag,
    read_answered_ms,
    read_branch_hash,
    read_created_ms,
    read_ended_ms,
    read_invite_cseq,
    read_state,
    read_version,
)
from proxy.dialog.encoding.layout import (
    BYE_PENDING_FLAGS,
    FLAG_CANCELLED,
    FLAG_CDR_WRITE_STARTED,
    FLAG_CDR_WRITTEN,
    FLAG_HAS_BRIDGE_STATE,
    FLAG_INVITE_REROUTED,
    FLAG_STORE_CALLER_SDP,
    WRITE_FAILED_SENTINEL,
)
from proxy.dialog.encoding.optional_fields import ANY_DIALOG_ID_FIELD, CLOCK_ADJUSTMENT_AT_CALL_START_FIELD
from proxy.dialog.encoding.record import (
    dialog_key,
    displaced_dialog_key,
    format_binary_dialog_id,
    format_dialog_id,
    is_record_well_formed,
    new_dialog_record,
    read_dialog_id,
)
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.legs.route_set import extract_route_set_to_caller, remote_target
from proxy.dialog.replication.deferred_messages import (
    MessageAwaitingDialog,
    on_unmatched_ack_or_bye,
    update_dialog_or_defer_message,
)
from proxy.dialog.replication.placeholder import make_placeholder_for_unreplicated_dialog
from proxy.dialog.states import DialogEvent, DialogState
from proxy.dialog.store import DialogStore
from proxy.dialog.transitions import extract_sdp_to_store
from proxy.dialog.view import Party
from proxy.errors import PolicyAborted
from proxy.limits.bounds import MAX_DIALOG_URI_BYTES
from proxy.limits.counters import CORRUPT_SHM_RECORDS, CREATED_DIALOGS, DIALOGS_NOT_CREATED_TABLE_FULL
from proxy.shm.hash_functions import fnv1a, mix64
from proxy.shm.named_values import encode_pairs
from proxy.shm.opensips_hash import cluster_wide_dialog_id
from proxy.sip.message import Message

if not cython.compiled:
    from proxy.sip.grammar import slice_bytes

PLACEHOLDER_DIALOG_ID = b"0"  # in the Record-Route of a pass that does not track the call; it matches no dialog
STATE_CONFIRMED = int(DialogState.CONFIRMED)
STATE_DELETED = int(DialogState.DELETED)
_MAX_URI_BYTES = MAX_DIALOG_URI_BYTES
EMPTY_BYTES = b""
_BRANCH_MAGIC_COOKIE = b"z9hG4bK"
_U32_MASK = 0xFFFFFFFF  # a literal this large would be compiled to a Python int
MAX_RECORD_WRITE_ATTEMPTS = 8
# 64*T1: how long an INVITE may be retransmitted after its response
_RETRANSMISSION_WINDOW_MS = 32_000


class DialogTracker:
    """Creates and looks up the dialogs of the calls that one process handles."""

    def __init__(self, store: DialogStore) -> None:
        self.store = store
        store.on_unmatched_ack_or_bye = on_unmatched_ack_or_bye
        self.subscriptions: Any = None  # dialog event subscriptions (proxy/subscriptions)

    def create(
        self,
        invite: Message,
        socket: bytes,
        flags: int = 0,
        lifetime: int = 0,
        source: bytes = EMPTY_BYTES,
        nat_address: bytes = EMPTY_BYTES,
        sharing_tag: bytes = EMPTY_BYTES,
        optional_fields: bytes = EMPTY_BYTES,
    ) -> Dialog | None:
        """Create the dialog record for an initial INVITE; return None if the table is full.

        `nat_address` is the caller's real address if it differs from its Contact. `optional_fields` are encoded.

        A retransmission that reaches a replacement worker gets the existing dialog, with `reload_count` 1, or restarts
        it with the same ID if it has failed. Any other INVITE with that Call-ID and tag is a separate call, such as a
        second branch forked upstream. A late retransmission raises `PolicyAborted`.
        """
        store = self.store
        key = dialog_key(invite.call_id, invite.from_tag)
        branch = self._branch_hash(invite.branch, invite.request_uri)
        for _ in range(MAX_RECORD_WRITE_ATTEMPTS):
            is_rekeyed = False
            payload, cas_token = store.read_record(key)
            did = self._choose_dialog_id(invite, branch, payload is None)
            if payload is not None:
                if not flags & FLAG_HAS_BRIDGE_STATE and _is_late_retransmission(
                    payload, invite.cseq, branch, store.wall_ms
                ):
                    raise PolicyAborted
                if _is_retransmitted_invite(payload, invite.cseq, branch):
                    if read_state(payload) != STATE_DELETED:
                        existing = make_dialog(store, key, payload, cas_token)
                        existing.reload_count = 1
                        return existing
                    did, flags = read_dialog_id(payload), flags | FLAG_INVITE_REROUTED
                elif read_state(payload) != STATE_DELETED:
                    is_rekeyed, cas_token = True, 0  # a live call must never be overwritten
                elif has_flag(payload, FLAG_CDR_WRITTEN):
                    pass  # a tombstone can be overwritten
                elif has_flag(payload, BYE_PENDING_FLAGS):
                    is_rekeyed, cas_token = True, 0  # the response to our BYE must find the call under its key
                elif self._move_ended_dialog_to_new_key(key, payload, cas_token):
                    cas_token = 0
                else:
                    break
            record = self._build_record(
                invite, did, payload, branch, socket, flags, lifetime, source, nat_address,
                sharing_tag, optional_fields,
            )  # fmt: skip
            record_key = displaced_dialog_key(key, format_dialog_id(record)) if is_rekeyed else key
            cas_token = store.commit_record(record_key, cas_token, record)
            if cas_token > WRITE_FAILED_SENTINEL:
                store.counters.add(CREATED_DIALOGS, 1)
                return make_dialog(store, record_key, record, cas_token)
            if cas_token:
                break
        store.counters.add(DIALOGS_NOT_CREATED_TABLE_FULL, 1)
        return None

    def create_beside(
        self,
        invite: Message,
        socket: bytes,
        flags: int,
        lifetime: int,
        source: bytes,
        nat_address: bytes,
        sharing_tag: bytes,
        optional_fields: bytes,
    ) -> Dialog | None:
        """Create a separate record for an INVITE that has all the identifiers of a live call, as `create` would."""
        store = self.store
        did = store.table.to_opensips_id(store.new_dialog_id(), invite.call_id)
        record = self._build_record(
            invite, did, None, self._branch_hash(invite.branch, invite.request_uri), socket, flags, lifetime, source,
            nat_address, sharing_tag, optional_fields,
        )  # fmt: skip
        key = displaced_dialog_key(dialog_key(invite.call_id, invite.from_tag), format_dialog_id(record))
        cas_token = store.commit_record(key, 0, record)
        is_written = cas_token > WRITE_FAILED_SENTINEL
        store.counters.add(CREATED_DIALOGS if is_written else DIALOGS_NOT_CREATED_TABLE_FULL, 1)
        return make_dialog(store, key, record, cas_token) if is_written else None

    def _choose_dialog_id(self, invite: Message, branch_hash: int, is_new_call_id: bool) -> bytes:
        """Return the ID of a new dialog.

        With anycast, and just after the loss of a peer, that peer may route a retransmission without
        this record. Both nodes then derive the ID from the INVITE, so that their records and CDRs merge.

        A caller can repeat the INVITE's identifiers in another call. That call gets an ID of its own while the
        first one has a record. After that, their times tell them apart (call_identity.py).
        """
        store = self.store
        did = store.table.to_opensips_id(store.new_dialog_id(), invite.call_id)
        if not store.rules.is_anycast_cluster and not (
            store.rules.replicated and is_new_call_id and store.has_just_lost_peer()
        ):
            return did
        seed = branch_hash ^ invite.cseq
        shared_id = cluster_wide_dialog_id(did, mix64(fnv1a(invite.call_id, seed)) & _U32_MASK)
        if shared_id is did or _is_id_in_use(store, dialog_key(invite.call_id, invite.from_tag), shared_id):
            return did
        # The nodes share only the number. The time as the epoch keeps the CDR's `did` unique.
        return shared_id[:8] + store.wall.to_bytes(4, "little") + shared_id[12:]

    def match_dialog(self, message: Message, dialog_id: bytes = EMPTY_BYTES) -> Dialog | None:
        """Return the dialog and leg that an in-dialog message belongs to, or None.

        If `dialog_id` is given, only the dialog with that ID matches, or one with `ANY_DIALOG_ID_FIELD`.
        """
        if not message.to_tag:
            return None
        dialog = self._match_leg(message, message.from_tag, message.to_tag, True, dialog_id)
        if dialog is None:
            dialog = self._match_leg(message, message.to_tag, message.from_tag, False, dialog_id)
        if dialog is None and self.store.rules.replicated and _is_final_bye_response(message):
            tags = message.from_tag, message.to_tag
            return make_placeholder_for_unreplicated_dialog(self.store, message.call_id, *tags)
        return dialog

    def find_dialog_created_by_invite(
        self, message: Message, branch: bytes, dialog_id: bytes = EMPTY_BYTES
    ) -> Dialog | None:
        """Return the dialog that an initial INVITE has created, or None.

        `message` is the INVITE or a response to it. The dialog must have this `dialog_id` or, if
        that is empty, belong to the INVITE with the Via branch `branch`.
        """
        key = dialog_key(message.call_id, message.from_tag)
        payload, cas_token = self.store.read_record(key)
        if dialog_id and (payload is None or format_dialog_id(payload) != dialog_id):
            key = displaced_dialog_key(key, dialog_id)
            payload, cas_token = self.store.read_record(key)
        if payload is None or read_invite_cseq(payload) != message.cseq:
            return None
        if not dialog_id and read_branch_hash(payload) != self._branch_hash(branch, EMPTY_BYTES):
            return None
        return make_dialog(self.store, key, payload, cas_token)

    def on_invite_failure_without_dialog(self, response: Message, branch: bytes) -> None:
        """Record a failure response to an INVITE for which this node has no dialog. This is done
        only while replication is not in sync, because an unreachable node may then have the dialog.

        `branch` is the branch parameter of the caller's Via.
        """
        store = self.store
        if store.may_lack_peer_changes() and self.match_dialog(response) is None:
            parties = response.call_id, response.from_tag, EMPTY_BYTES, False, EMPTY_BYTES
            timestamp = store.wall_ms, store.clock_step_ms()
            invite = response.cseq, response.status, self._branch_hash(branch, EMPTY_BYTES)
            update_dialog_or_defer_message(
                store, MessageAwaitingDialog(DialogEvent.INVITE_FAILED, *parties, *timestamp, *invite)
            )

    def _branch_hash(self, branch: bytes, request_uri: bytes) -> int:
        """Return a hash of an INVITE's Via branch.

        The hash distinguishes INVITEs with the same Call-ID and From tag. It is the same on every
        node, so that a peer recognizes the INVITE. RFC 2543 phones send no unique branch, so their
        Request-URI is hashed instead. That is enough because these phones do not fork.
        """
        if not branch.startswith(_BRANCH_MAGIC_COOKIE):
            branch = request_uri
        return hash_via_branch(branch)

    def get_dialog(self, key: bytes) -> Dialog | None:
        """Return the dialog stored under a key, or None."""
        if self.store.commit_retry_queue:
            self.store.commit_retry_queue.write_changes(key)
        payload = self.store.table.read(key)  # `read_record` would allocate a tuple for every message
        if payload is None:
            return None
        if not is_record_well_formed(payload):
            self.store.counters.add(CORRUPT_SHM_RECORDS, 1)
            return None
        cas_token = self.store.table.cas_token_of_last_read_record
        return make_dialog(self.store, key, payload, cas_token)

    def find_party(self, reference: CallPartyReference) -> Party | None:
        """Return a party in the current state of its call; None if the call or the leg is gone."""
        dialog = self.get_dialog(reference.dialog_key)
        return None if dialog is None else dialog.find_party(reference.callee_tag, reference.is_caller)

    def find_party_by_tags(self, call_id: bytes, tag: bytes, other_tag: bytes) -> Party | None:
        """Return the party whose own tag is `tag`, as in the to-tag of a Replaces header; None if there is none."""
        as_callee = self.find_party(CallPartyReference(dialog_key(call_id, other_tag), b"", tag, False))
        return as_callee or self.find_party(CallPartyReference(dialog_key(call_id, tag), b"", other_tag, True))

    def delete_record_if_corrupt(self, key: bytes) -> bool:
        """Delete the record under a key if it is corrupt; return True if it was deleted."""
        payload, cas_token = self.store.table.read_with_cas_token(key)
        if payload is None or is_record_well_formed(payload):
            return False
        return self.store.remove_record(key, cas_token)

    def is_dialog_live(self, dialog_id: bytes, key_hash: int) -> bool:
        """Return True if the dialog with this 16-byte ID exists and has not ended.

        `key_hash` is the hash of the dialog's key, which selects the bucket of the dialog table to
        search.
        """
        for _, payload, _ in self.store.table.records_in_hash_bucket(key_hash):
            if read_dialog_id(payload) == dialog_id and read_state(payload) != STATE_DELETED:
                return True
        return False

    def _build_record(
        self,
        invite: Message,
        dialog_id: bytes,
        old_record: bytes | None,
        branch_hash: int,
        socket: bytes,
        flags: int,
        lifetime: int,
        source: bytes,
        nat_address: bytes,
        sharing_tag: bytes,
        extensions: bytes,
    ) -> bytes:
        """Return a new encoded dialog record for an INVITE.

        `old_record` is the record that it replaces, if any. The new record is built to win over
        that one when nodes merge replicas. A dialog that restarts with the same ID keeps its
        creation time.
        """
        store = self.store
        rules = store.rules
        min_version = 0
        created_ms = store.wall_ms
        if old_record is not None:
            min_version = read_version(old_record)
            created_ms = _creation_time_for_replacement(old_record, dialog_id, store.wall_ms)
        if store.clock_step_ms():
            step = encode_clock_step(store.clock_step_ms())
            extensions += encode_pairs([(CLOCK_ADJUSTMENT_AT_CALL_START_FIELD, step)])
        return new_dialog_record(
            dialog_id,
            store.version_clock.next_version(store.wall_ms, min_version),
            rules.node_id,
            created_ms,
            store.wall + rules.setup_timeout_s,
            lifetime or rules.default_max_call_duration_s,
            flags,
            invite.cseq,
            branch_hash,
            (
                _truncate_uri(slice_bytes(invite.data, invite.from_offsets[2], invite.from_offsets[3])),
                _truncate_uri(slice_bytes(invite.data, invite.to_offsets[2], invite.to_offsets[3])),
                remote_target(invite),
                extract_route_set_to_caller(invite),
                socket,
                sharing_tag or rules.default_sharing_tag,
                EMPTY_BYTES,
                EMPTY_BYTES,
                source,
                extract_sdp_to_store(invite) if flags & FLAG_STORE_CALLER_SDP else EMPTY_BYTES,
                nat_address,
                EMPTY_BYTES,
                EMPTY_BYTES,
                extensions,
            ),
        )

    def _match_leg(
        self, message: Message, caller_tag: bytes, callee_tag: bytes, from_caller: bool, dialog_id: bytes
    ) -> Dialog | None:
        key = dialog_key(message.call_id, caller_tag)
        dialog = self.get_dialog(key)
        if dialog_id and (dialog is None or dialog.did != dialog_id):
            if dialog_id == PLACEHOLDER_DIALOG_ID:
                return None
            current, dialog = dialog, self.get_dialog(displaced_dialog_key(key, dialog_id))
            if dialog is None and current is not None and current.get_optional_field(ANY_DIALOG_ID_FIELD):
                dialog = current
        elif dialog_id and dialog is not None and self.store.rules.replicated and not dialog.find_party(callee_tag):
            # In a split cluster, two calls with repeated identifiers can get the same ID.
            dialog = self.get_dialog(displaced_dialog_key(key, dialog_id)) or dialog
        return dialog if dialog is not None and dialog.select_sender(callee_tag, from_caller) else None

    def _move_ended_dialog_to_new_key(self, key: bytes, encoded_dialog: bytes, cas_token: int) -> bool:
        """Move an ended dialog to another table key, so that a retried INVITE can use its key.

        A caller retries with the same Call-ID and tag after a 407, for example (RFC 3261 §8.1.3.5).

        The record is first copied and then removed from the old key. A crash between these two
        writes leaves two copies with one dialog ID. If there is no room for the copy, the old
        record is kept and the result is False, because a record whose CDR is pending must not be
        lost.
        """
        store = self.store
        new_key = displaced_dialog_key(key, format_dialog_id(encoded_dialog))
        is_stored = store.commit_record(new_key, 0, encoded_dialog)
        return is_stored != WRITE_FAILED_SENTINEL and store.remove_record(key, cas_token)


def _is_id_in_use(store: DialogStore, key: bytes, dialog_id: bytes) -> bool:
    """Return True if a record with the Call-ID and tag in `key` has the number of this dialog ID."""
    did = format_binary_dialog_id(dialog_id)
    record = store.read_record(key)[0]
    if record is not None and format_dialog_id(record) == did:
        return True
    return store.table.read(displaced_dialog_key(key, did)) is not None


def _creation_time_for_replacement(old_record: bytes, dialog_id: bytes, now_ms: int) -> int:
    """Return the creation time in ms for a dialog record that replaces `old_record`. A dialog that
    keeps its ID also keeps its creation time. A dialog with a new ID gets the current time, but at
    least 1 ms more than the old record's.
    """
    created_ms = read_created_ms(old_record)
    return created_ms if read_dialog_id(old_record) == dialog_id else max(created_ms + 1, now_ms)


def _is_retransmitted_invite(encoded_dialog: bytes, cseq: int, branch_hash: int) -> bool:
    """Return True if an INVITE is a retransmission of the INVITE that created a dialog record.

    A confirmed dialog never matches, because a caller that has sent the ACK does not retransmit. An
    ended dialog matches only if it was never answered and the writing of its CDR has not begun.
    """
    p = encoded_dialog
    if read_branch_hash(p) != branch_hash or read_invite_cseq(p) != cseq:
        return False
    if read_state(p) == STATE_CONFIRMED:
        return False
    if read_state(p) != STATE_DELETED:
        return True
    return read_answered_ms(p) == 0 and not has_flag(p, FLAG_CDR_WRITE_STARTED)


def _is_late_retransmission(encoded_dialog: bytes, cseq: int, branch_hash: int, now_ms: int) -> bool:
    """Return True for a late INVITE retransmission of a recently answered or cancelled call.

    Normally the INVITE's server transaction absorbs such a retransmission (RFC 6026 §7.1). This
    check is needed because the worker or node that had the transaction may have crashed.
    """
    p = encoded_dialog
    if read_branch_hash(p) != branch_hash or read_invite_cseq(p) != cseq:
        return False
    since_ms = read_answered_ms(p)
    if read_state(p) == STATE_DELETED and has_flag(p, FLAG_CANCELLED):
        since_ms = read_ended_ms(p)
    is_setup_over = read_state(p) == STATE_CONFIRMED or read_state(p) == STATE_DELETED
    return is_setup_over and since_ms + _RETRANSMISSION_WINDOW_MS > now_ms


def _is_final_bye_response(message: Message) -> bool:
    """Return True if `message` is a final response to a BYE."""
    return message.status >= 200 and message.cseq_method == "BYE"


def _truncate_uri(uri: bytes) -> bytes:
    """Truncate a URI to the maximum length that a dialog record stores."""
    return uri if len(uri) <= _MAX_URI_BYTES else uri[:_MAX_URI_BYTES]
