"""Stores the CANCELs of the branches that may still ring when a call is answered or fails (rule R27).

They are stored by the write that records the final response, before they are sent. A worker or node that takes the call
over sends them again. The field is a list of name-value pairs, with all of `_PARTS` for each CANCEL.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL_RESPONSE_RECEIVED
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.next_hop.reconnecting_phones import LastMessage, send_last_message
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import PENDING_CANCELS_FIELD
from proxy.dialog.view import DialogView
from proxy.errors import BadMessage, CorruptRecord
from proxy.features.dialog_tracking.failover.ring_timeout import ringing_branches
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.sip.address import address_from_sockaddr
from proxy.transaction.timers import TimerOwner

_PARTS: Final = (b"request", b"to", b"socket", b"user", b"contact")
_MAX_FIELD_BYTES: Final = 8_192  # further branches are left out
_CHECK_INTERVAL_S: Final = 1.0


def stage_pending_cancels(dialog: Dialog, fork: Fork, answering: Branch | None) -> None:
    """Stage the CANCELs of a fork's open branches for the next write, except for the branch that has sent the 2xx."""
    listeners, encoded = fork.worker.server_identity.listeners, b""
    branches = [
        branch for branch in fork.list_branches_of_call() if branch is not answering and _may_be_ringing(branch)
    ]
    for branch in branches:
        with suppress(BadMessage):
            cancel = fork.build_branch_cancel(branch, answering is not None)
            if not branch.has_provisional_response and _may_ring_through_peer(dialog):
                send_last_message(fork.worker, cancel)
                branch.stop_retransmissions(fork.worker)
            socket = listeners[cancel.listener].hostport_with_uri_params
            values = cancel.datagram, cancel.address.sockaddr, socket, cancel.user_uri, cancel.contact
            if len(encoded) + sum(map(len, values)) < _MAX_FIELD_BYTES:
                encoded += encode_pairs(list(zip(_PARTS, values, strict=True)))
    if encoded:
        dialog.queue_optional_field_for_next_write(PENDING_CANCELS_FIELD, encoded)
    if encoded and answering is not None:
        _CancelWatch(fork.worker, dialog, branches).on_timer(0, fork.worker.now)


def cancel_ringing_branches(fork: Fork) -> None:
    """Send CANCEL without a transaction on the ringing branches of a fork that is about to be dropped."""
    for branch in ringing_branches(fork):
        with suppress(BadMessage):
            send_last_message(fork.worker, fork.build_branch_cancel(branch, False))


def resend_pending_cancels(worker: WorkerContext, call: DialogView) -> None:
    """Send the CANCELs that a call's record has. For a callee that has had one, it is a retransmission."""
    with suppress(CorruptRecord, KeyError, ValueError):  # the field may come from a peer
        pairs = decode_pairs(call.get_optional_field(PENDING_CANCELS_FIELD))
        starts = [index for index, (name, _) in enumerate(pairs) if name == _PARTS[0]]
        for start, end in zip(starts, [*starts[1:], len(pairs)], strict=False):
            datagram, sockaddr, socket, user_uri, contact = map(dict(pairs[start:end]).__getitem__, _PARTS)
            listener = worker.server_identity.listener_by_socket.get(socket)
            if listener is not None:
                message = LastMessage(datagram, address_from_sockaddr(sockaddr), listener, user_uri, contact)
                send_last_message(worker, message)


def forget_pending_cancels(call: Dialog) -> None:
    """Remove the CANCELs from the record of an answered call, which would carry them until its end."""
    if call.is_live and call.is_owned():
        call.set_optional_field(PENDING_CANCELS_FIELD, b"")


def _may_ring_through_peer(dialog: Dialog) -> bool:
    """Return True if a CANCEL must not wait for a provisional response, because an unreachable peer may have had it."""
    return dialog.store.rules.is_anycast_cluster and dialog.store.may_lack_peer_changes()


def _may_be_ringing(branch: Branch) -> bool:
    return branch.state != FINAL_RESPONSE_RECEIVED and branch.client_transaction is not None


class _CancelWatch(TimerOwner):
    """Waits until the other branches of an answered call have ended."""

    def __init__(self, worker: WorkerContext, dialog: Dialog, branches: list[Branch]) -> None:
        self._worker, self._key, self._branches = worker, dialog.key, branches

    def on_timer(self, timer: int, now: float) -> None:
        """Remove the stored CANCELs if no branch needs its own any longer."""
        tracker = self._worker.dialog_tracker
        if any(map(_may_be_ringing, self._branches)):
            self._worker.transaction_layer.timers.start(now, _CHECK_INTERVAL_S, self, 0)
        elif tracker is not None and (call := tracker.get_dialog(self._key)) is not None:
            forget_pending_cancels(call)
