"""Storage of an unanswered INVITE and its branches in the dialog record, so that another worker can
take the call over (rule R22 in ARCHITECTURE.md).

It is written before each branch leaves, and has all that another worker or node needs to continue
or cancel the call. proxy/dialog/encoding/setup_blocks.py has the format.

When the INVITE fails, the record gets another field, with two strings: the caller's address and the
final response (rule R27).
"""

from __future__ import annotations

from contextlib import suppress

import cython

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED
from proxy.core.context import WorkerContext
from proxy.core.failed_attempts import stage_failed_attempts
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.reject_reasons import gateway_cdr_fields
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import (
    CALLED_NUMBER_FIELD,
    CALLEES_FIELD,
    CALLER_REASON_FIELD,
    FAILED_ATTEMPTS_FIELD,
    FAILURE_RESPONSE_FIELD,
    INVOICE_NUMBERS_FIELD,
    PENDING_CANCELS_FIELD,
    REMOTE_PHONES_FIELD,
    SETUP_STATE_FIELD,
)
from proxy.dialog.encoding.setup_blocks import BRANCH_HEADER_BYTES, CALL_HEADER_BYTES, read_strings, split_blocks
from proxy.dialog.feature_state.parallel_forwards import list_terms
from proxy.dialog.legs.remote_phones import encode_remote_phones
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.call_setup.invoice_numbers import encode_invoice_numbers
from proxy.features.dialog_tracking.failover.pending_cancels import stage_pending_cancels
from proxy.features.home_nodes.forwarding import describe_remote_phone
from proxy.registrar.lookup import Target, target_for
from proxy.sip.address import Address, address_from_sockaddr
from proxy.sip.message import parse
from proxy.sip.reason import join_reason_lines

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
    from proxy.sip.bytes_builder import put_bytes

_MAX_SETUP_STATE_BYTES = 16_384  # a call with a larger state is not resumed
_MAX_FINAL_RESPONSE_BYTES = 4_096
EMPTY_BYTES = b""
_encode_buffer = bytearray(_MAX_SETUP_STATE_BYTES + BRANCH_HEADER_BYTES)


class StoredBranch:
    """One branch of an unanswered INVITE, as decoded from the dialog record."""

    def __init__(self, block: bytes) -> None:
        texts = read_strings(block, BRANCH_HEADER_BYTES, 9)
        self.forwarding_attempt_number: int = get_u16(block, 2)
        self.failure_status: int = get_u16(block, 4)  # 0 while the branch is open
        self.listener: int = get_u16(block, 6)
        self.max_breadth: int = get_u16(block, 8)
        self.cseq: int = get_u32(block, 10)  # 0 if the caller's CSeq was kept
        self.sent_ms: int = get_u64(block, 18)
        self.ring_deadline_ms: int = get_u64(block, 26)  # deadline of the ring timeout; 0 for none
        self.via_branch = texts[0]  # empty if the branch failed before it was sent
        self.destination: Address | None = address_from_sockaddr(texts[1]) if texts[1] else None
        self.target: Target = _target_from_stored_strings(texts[2:7], get_u32(block, 14))
        self.gateway = texts[7]  # empty if the target is not a gateway
        self.failure_response = texts[8]
        flags_offset = BRANCH_HEADER_BYTES + _encoded_size(texts)
        self.needs_cancel = block.startswith(b"\1", flags_offset)
        self.has_rung = block.startswith(b"\1", flags_offset + 1)  # stored only once the branch has failed
        self.forward_key = EMPTY_BYTES  # the parallel forward that has sent it, if `find_stored_branch` has found one


class CallSetupState:
    """An unanswered INVITE with its branches and its owning worker, as decoded from the dialog
    record. The constructor raises ValueError if `encoded` is malformed.
    """

    def __init__(self, encoded: bytes) -> None:
        call, *branches = split_blocks(encoded)
        source, self.invite, self.cancel_reason = read_strings(call, CALL_HEADER_BYTES, 3)
        # node and PID
        self.owner_node_and_pid: tuple[int, int] = (get_u16(call, 2), get_u32(call, 4))
        self.listener: int = get_u16(call, 8)
        self.cancelled = call[10] > 0
        self.owner_changes_since_last_update = call[11]
        self.source: Address = address_from_sockaddr(source)
        self.branches = [StoredBranch(block) for block in branches]


def store_pending_invite_state(dialog: Dialog, fork: Fork, worker_pid: int) -> None:
    """Store an unanswered INVITE and its branches in the dialog record, so that another worker can take the call over.

    Nothing is written if they are unchanged. `worker_pid` is this worker's PID, which is stored as
    the call's owner.

    The numbers of the last attempt and the CDR fields of its gateway are stored too, because another
    node may see only the ACK of the call.
    """
    request: ServerRequest | None = fork.owner  # type: ignore[assignment]
    # a replay has only some of the branches
    if request is None or request.stored_invite_replay is not None:
        return
    encoded = _encode_setup_state(request, fork, worker_pid)
    if encoded == dialog.get_optional_field(SETUP_STATE_FIELD):
        return
    if fork.forwarding.gateways_tried is not None and dialog.staged_optional_fields is None:
        last_branch = fork.branches[-1]
        dialog.staged_optional_fields = gateway_cdr_fields(fork.forwarding, last_branch.target)
        if last_branch.target is not fork.forwarding.gateways_tried[-1][0]:
            # the number is unknown until a 2xx shows which branch has answered
            dialog.queue_optional_field_for_next_write(CALLED_NUMBER_FIELD, EMPTY_BYTES)
    dialog.queue_optional_field_for_next_write(INVOICE_NUMBERS_FIELD, encode_invoice_numbers(fork.forwarding))
    for branch in fork.branches:
        if branch.target.aor:
            if not dialog.get_optional_field(CALLEES_FIELD):  # the policy has not named the callee
                dialog.queue_optional_field_for_next_write(CALLEES_FIELD, branch.target.aor)
            break
    for branch in fork.branches:
        if branch.target.remote_binding is not None:
            _store_remote_phones(dialog, fork)
            break
    for branch in fork.branches:
        # A trunk's challenge is a failure only once another target is tried.
        if branch.failure_status and (
            branch.failure_status not in (401, 407) or branch.target is not fork.branches[-1].target
        ):
            stage_failed_attempts(dialog, fork.forwarding, fork.branches)
            break
    if fork.cancelled and fork.cancel_reason_headers:
        dialog.queue_optional_field_for_next_write(CALLER_REASON_FIELD, join_reason_lines(fork.cancel_reason_headers))
    dialog.set_optional_field(SETUP_STATE_FIELD, encoded)
    if dialog.commit_failed:  # the table is full, and an outdated state is worse than none
        dialog.staged_optional_fields = None
        remove_pending_invite_state(dialog)


def _store_remote_phones(dialog: Dialog, fork: Fork) -> None:
    """Store, with the next write, the phones that a fork calls through their home nodes."""
    targets = [branch.target for branch in fork.branches if branch.target.remote_binding is not None]
    phones = [describe_remote_phone(fork.worker, target) for target in targets]
    dialog.queue_optional_field_for_next_write(REMOTE_PHONES_FIELD, encode_remote_phones(phones))


def remove_pending_invite_on_next_write(dialog: Dialog) -> None:
    """Remove the stored INVITE and its branches with the dialog record's next write.

    They serve only to take over an unanswered call, so they are not needed after the final
    response.

    Do nothing for a call with bridge, transfer or parking state. The call to a transfer target
    needs its stored INVITE until the ACK, because a transfer that is restarted after a crash sends
    that INVITE again.
    """
    if not dialog.has_bridge_state():
        dialog.queue_optional_field_for_next_write(SETUP_STATE_FIELD, EMPTY_BYTES)


def has_pending_invite_state(dialog: Dialog) -> bool:
    """Return True if a dialog record holds its INVITE and branches."""
    return len(dialog.get_optional_field(SETUP_STATE_FIELD)) > 0


def remove_pending_invite_state(dialog: Dialog) -> None:
    """Remove the stored INVITE and branches from a dialog record at once, if it has any."""
    dialog.set_optional_field(SETUP_STATE_FIELD, EMPTY_BYTES)


def end_dialog_with_final_response(dialog: Dialog, fork: Fork) -> None:
    """End the dialog of a failed INVITE, and store its final response in the same write.

    The response is only queued so far, and no worker takes over a call that has ended.
    """
    server = fork.server_transaction
    if (
        fork.final_status >= 300
        and server.listener != LISTENER_ID_FOR_OWN_REQUESTS
        and 0 < len(server.datagram) <= _MAX_FINAL_RESPONSE_BYTES
        and not server.datagram.startswith(b"SIP/2.0 1")  # the policy has dropped the request
    ):
        p = _encode_buffer
        offset = _put_string(p, _put_string(p, 0, server.address.sockaddr), server.datagram)
        text = p[:offset]
        dialog.queue_optional_field_for_next_write(FAILURE_RESPONSE_FIELD, bytes(text))
    for branch in fork.branches:
        if branch.state != FINAL_RESPONSE_RECEIVED or fork.group is not None:
            stage_pending_cancels(dialog, fork, None)
            break
    stage_failed_attempts(dialog, fork.forwarding, fork.branches, fork.final_status)
    dialog.on_failure(fork.final_status)
    if dialog.commit_failed:  # the table may be full, so the retry must not need more space
        dialog.queue_optional_field_for_next_write(
            FAILED_ATTEMPTS_FIELD, dialog.get_optional_field(FAILED_ATTEMPTS_FIELD)
        )
        dialog.queue_optional_field_for_next_write(FAILURE_RESPONSE_FIELD, EMPTY_BYTES)
        dialog.queue_optional_field_for_next_write(PENDING_CANCELS_FIELD, EMPTY_BYTES)


def read_stored_failure_response(call: DialogView) -> tuple[bytes, Address] | None:
    """Return the final response in a failed call's dialog record, and its destination.
    Return None if they are absent or unusable.
    """
    encoded = call.get_optional_field(FAILURE_RESPONSE_FIELD)
    try:
        sockaddr, response = read_strings(encoded, 0, 2)
        return response, address_from_sockaddr(sockaddr)
    except ValueError:
        return None


def take_call_setup_ownership(dialog: Dialog, node: int, pid: int) -> None:
    """Record in the dialog that the worker `pid` on the node `node` now handles this unanswered
    call. The previous worker drops its fork when it sees that.
    """

    def with_new_owner(dialog: Dialog) -> bool:
        draft = bytearray(dialog.get_optional_field(SETUP_STATE_FIELD))
        if len(draft) < CALL_HEADER_BYTES:
            return False
        put_u16(draft, 2, node)
        put_u32(draft, 4, pid)
        draft[11] = min(draft[11] + 1, 0xFF)
        return dialog.put_optional_field(SETUP_STATE_FIELD, bytes(draft))

    dialog.update(with_new_owner)


def load_pending_invite_state(dialog: DialogView) -> CallSetupState | None:
    """Decode the unanswered INVITE and its branches from a dialog record. Return None if
    they are absent or unusable.
    """
    encoded = dialog.get_optional_field(SETUP_STATE_FIELD)
    try:
        return CallSetupState(encoded) if encoded else None
    except ValueError:
        return None


def find_stored_branch(dialog: Dialog, via_branch: bytes) -> StoredBranch | None:
    """Return the branch with this Via branch parameter from an unanswered call's dialog record, or None."""
    state = load_pending_invite_state(dialog)
    for branch in () if state is None else state.branches:
        if branch.via_branch == via_branch:
            return branch
    for key, terms in list_terms(dialog).items():
        with suppress(KeyError, ValueError):
            for branch in CallSetupState(terms[SETUP_STATE_FIELD]).branches:
                if branch.via_branch == via_branch:
                    branch.forward_key = key
                    return branch
    return None


def restore_forwarding_state(worker: WorkerContext, dialog: Dialog) -> ForwardingState:
    """Rebuild the `ForwardingState` of an unanswered call from the INVITE stored in its dialog record.

    Its `gateways_tried` field is rebuilt from the stored branches.
    """
    state = CallSetupState(dialog.get_optional_field(SETUP_STATE_FIELD))
    forwarding = ForwardingState.__new__(ForwardingState)
    forwarding.init_forwarding_state(worker, parse(state.invite), state.source, state.listener)
    # A gateway has several branches after a challenge or with several addresses.
    tried = {branch.gateway: branch.target for branch in state.branches if branch.gateway}
    forwarding.gateways_tried = [(target, name) for name, target in tried.items()] or None
    return forwarding


def restore_target_uri_and_path(target: Target, stored_target: Target) -> None:
    """Copy the Request-URI, received address and Path of a stored branch's target to `target`."""
    target.uri, target.received, target.path = (stored_target.uri, stored_target.received, stored_target.path)


# -- encoding -------------------------------------------------------------------------------------


def _encode_setup_state(request: ServerRequest, fork: Fork, pid: int) -> bytes:
    """Encode an unanswered INVITE and its branches for the dialog record. The result is empty if
    there is no branch yet or the encoding is too large.
    """
    p = _encode_buffer
    put_u16(p, 2, request.worker.dialog_tracker.store.rules.node_id)  # type: ignore[union-attr]
    put_u32(p, 4, pid)
    # `LISTENER_ID_FOR_OWN_REQUESTS` for the INVITE of a transfer
    put_u16(p, 8, fork.server_transaction.listener)
    p[10], p[11] = fork.cancelled, 0
    offset = _put_string(p, CALL_HEADER_BYTES, request.source.sockaddr)
    offset = _put_string(p, offset, request.datagram)
    offset = call_party = _put_string(p, offset, fork.cancel_reason_headers if fork.cancelled else EMPTY_BYTES)
    put_u16(p, 0, offset)
    for branch in fork.branches:
        if offset < _MAX_SETUP_STATE_BYTES and (branch.failure_status or len(branch.via_branch) > 0):
            offset = _put_branch(p, offset, branch, _gateway_name(fork.forwarding, branch.target))
    if offset >= _MAX_SETUP_STATE_BYTES or offset == call_party:
        return EMPTY_BYTES
    text = p[:offset]
    return text if cython.compiled else bytes(text)  # type: ignore[return-value]


def _put_branch(buffer: bytearray, start: int, branch: Branch, gateway: bytes) -> int:
    """Serialize one branch of an unanswered INVITE into `buffer` at the offset `start`; return the offset after it."""
    target, destination = branch.target, branch.destination
    put_u16(buffer, start + 2, branch.forwarding_attempt_number)
    put_u16(buffer, start + 4, branch.failure_status)
    put_u16(buffer, start + 6, branch.listener)
    put_u16(buffer, start + 8, branch.max_breadth)
    put_u32(buffer, start + 10, branch.outgoing_cseq)
    put_u32(buffer, start + 14, target.methods)
    put_u64(buffer, start + 18, branch.sent_at_ms)
    put_u64(buffer, start + 26, branch.final_response_deadline_ms)
    offset = _put_string(buffer, start + BRANCH_HEADER_BYTES, branch.via_branch)
    offset = _put_string(buffer, offset, EMPTY_BYTES if destination is None else destination.sockaddr)
    offset = _put_string(buffer, offset, target.uri)
    offset = _put_string(buffer, offset, target.received)
    offset = _put_string(buffer, offset, target.path)
    offset = _put_string(buffer, offset, target.our_name)
    offset = _put_string(buffer, offset, target.aor)
    offset = _put_string(buffer, offset, gateway)
    # The status alone is enough to continue, so responses are omitted to leave space for further
    # branches.
    fits = offset + len(branch.failure_response) < _MAX_SETUP_STATE_BYTES // 2
    offset = _put_string(buffer, offset, branch.failure_response if fits else EMPTY_BYTES)
    if branch.failure_status and branch.ringing_since:
        buffer[offset] = _needs_cancel(branch)
        buffer[offset + 1] = 1
        offset += 2
    elif _needs_cancel(branch):
        buffer[offset] = 1
        offset += 1
    put_u16(buffer, start, offset - start)
    return offset


def _needs_cancel(branch: Branch) -> bool:
    return branch.is_timed_out and branch.state != FINAL_RESPONSE_RECEIVED


def _put_string(buffer: bytearray, offset: int, text: bytes) -> int:
    """Write `text` with a length prefix into `buffer`, and return the offset after it.

    If `text` does not fit, nothing is written and the result is `_MAX_SETUP_STATE_BYTES`.
    """
    size = len(text)
    if offset + 2 + size >= _MAX_SETUP_STATE_BYTES:
        return _MAX_SETUP_STATE_BYTES
    put_u16(buffer, offset, size)
    put_bytes(buffer, offset + 2, text, 0, size)
    return offset + 2 + size


def _gateway_name(forwarding_state: ForwardingState, target: Target) -> bytes:
    """Return the name of the gateway to which `target` leads; empty bytes if it is not a gateway."""
    if forwarding_state.gateways_tried is not None:
        for tried in forwarding_state.gateways_tried:
            if tried[0] is target:
                return tried[1]
    return EMPTY_BYTES


# -- decoding -------------------------------------------------------------------------------------


def _encoded_size(texts: list[bytes]) -> int:
    return sum(map(len, texts)) + 2 * len(texts)


def _target_from_stored_strings(strings: list[bytes], methods: int) -> Target:
    """Rebuild the `Target` of an INVITE branch from the strings that the dialog record stores for it.

    They are the Request-URI, the received address, the Path, our host name in Via and Record-Route,
    and the AoR.
    """
    target = target_for(strings[0])
    target.received, target.path, target.our_name, target.aor = strings[1:]
    target.methods = methods
    return target
