"""Repeats the final response and the CANCELs of a failed call (rule R27 in ARCHITECTURE.md).

The worker that ended the call may have crashed before it sent them, or its node may have been cut off from the phones.
To a party that has already received them, they are retransmissions (RFC 3261 §17.1.1.2).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from proxy.core.context import WorkerContext
from proxy.core.next_hop.reconnecting_phones import LastMessage, caller_user_uri, send_last_message
from proxy.dialog.encoding.header import read_state
from proxy.dialog.states import DialogState
from proxy.dialog.store import DialogStore
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.failover.pending_cancels import resend_pending_cancels
from proxy.features.dialog_tracking.failover.setup_state import read_stored_failure_response
from proxy.sip.address import Address


def iter_recent_failures(
    worker: WorkerContext, store: DialogStore, rows: Iterable[tuple[bytes, bytes]]
) -> Iterator[DialogView]:
    """Yield the calls in `rows` that failed less than timer H ago, and for which this node is responsible."""
    oldest_ms = worker.wall_ms - worker.transaction_layer.transaction_timeout_s * 1_000
    for call in (DialogView(*row) for row in rows if read_state(row[1]) == DialogState.DELETED):
        if call.answered_ms or call.ended_ms < oldest_ms:
            continue
        if store.cluster is None or store.cluster.is_this_node_responsible_for_record(
            call.sharing_tag, call.owner_node
        ):
            yield call


def resend_last_messages(worker: WorkerContext, call: DialogView) -> None:
    """Send a failed call's final response and pending CANCELs again."""
    _send_failure_response(worker, call)
    resend_pending_cancels(worker, call)


def hold_failure_response(worker: WorkerContext, call: DialogView, caller_address: Address) -> None:
    """Send a call's stored failure response once its caller has reconnected, if the caller's connection has closed."""
    flows = worker.open_connection_tables
    if flows is not None and not flows.is_open(caller_address.flow):
        _send_failure_response(worker, call)


def _send_failure_response(worker: WorkerContext, call: DialogView) -> None:
    stored, caller = read_stored_failure_response(call), call.caller
    listener = worker.server_identity.listener_by_socket.get(caller.socket)
    if stored is not None and listener is not None:
        send_last_message(worker, LastMessage(*stored, listener, caller_user_uri(call), caller.contact))
