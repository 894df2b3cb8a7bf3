"""Repeats the final response and the CANCELs of a failed call (rule R27 in ARCHITECTURE.md).

The worker that ended the call may have crashed before it sent them, or its node may have been cut off from the phones.
To a party that has already received them, they are retransmissions (RFC 3261 §17.1.1.2).
"""

from __future__ import annotations

from collections.abc import Iterator

from proxy.core.context import WorkerContext
from proxy.core.fork import NULL_TRANSACTION_USER
from proxy.dialog.header import read_state
from proxy.dialog.inactive_records import iter_inactive_records
from proxy.dialog.states import DialogState
from proxy.dialog.store import DialogStore
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.setup_state import read_stored_cancels, read_stored_failure_response
from proxy.sip.address import Address
from proxy.sip.message import parse


def iter_recent_failures(worker: WorkerContext, store: DialogStore) -> Iterator[DialogView]:
    """Yield the calls that failed less than timer H ago, and for which this node is responsible."""
    oldest_ms = worker.wall_ms - worker.transaction_layer.transaction_timeout_s * 1_000
    rows = iter_inactive_records(store.table)
    for call in (DialogView(*row) for row in rows if read_state(row[1]) == DialogState.DELETED):
        if call.answered_ms or call.ended_ms < oldest_ms:
            continue
        if store.cluster is None or store.cluster.is_this_node_responsible_for_record(
            call.sharing_tag, call.owner_node
        ):
            yield call


def resend_last_messages(worker: WorkerContext, call: DialogView, is_of_peer: bool) -> None:
    """Send a failed call's final response and pending CANCELs again, except on the connections of another node."""
    layer, listeners = worker.transaction_layer, worker.server_identity.listener_by_socket

    def can_reach(address: Address, socket: bytes) -> bool:
        return socket in listeners and not (is_of_peer and address.flow)

    if (stored := read_stored_failure_response(call)) and can_reach(stored[1], call.caller.socket):
        layer.send_stateless(*stored, listeners[call.caller.socket])
    for cancel, address, socket in read_stored_cancels(call):
        branch = parse(cancel).branch
        if can_reach(address, socket) and layer.find_client_transaction(branch, "CANCEL") is None:
            layer.send_request(
                branch, "CANCEL", cancel, address, listeners[socket], NULL_TRANSACTION_USER, worker.now, 0
            )
