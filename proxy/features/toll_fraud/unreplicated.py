"""Toll fraud checks for in-dialog requests that reach this cluster node before their dialog record
has been replicated to it.

This concerns REFERs, and re-INVITEs to a gateway. Their Request-URI may contain a phone number.
Without the record, that looks like an attempt to dial a new call, and the request would be denied
(destinations.py). The request therefore first waits for the record (replication_wait.py).
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.proxy_request import ProxyRequest
from proxy.core.targets import target_for_request_uri
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.tracker import DialogTracker
from proxy.errors import BadMessage
from proxy.features.toll_fraud.destinations import is_dialog_record_missing, is_pstn_number_at_trusted_host
from proxy.limits.counters import REQUESTS_DROPPED


def must_wait_for_dialog_replication(forwarding_state: ForwardingState) -> bool:
    """Return True if a re-INVITE or REFER over UDP would be denied only because its dialog record
    has not yet been replicated from a cluster peer.
    """
    message, tracker = forwarding_state.message, forwarding_state.worker.dialog_tracker
    if tracker is None or not tracker.store.rules.replicated or forwarding_state.source.transport:
        return False
    if not is_dialog_record_missing(forwarding_state) or _dialog_has_next_hop_address(tracker, forwarding_state):
        return False
    caller_tag = message.from_tag if forwarding_state.is_sent_by_caller else message.to_tag
    dialog = tracker.get_dialog(dialog_key(message.call_id, caller_tag))
    if dialog is not None and dialog.did == forwarding_state.dialog_id:
        # A live call lacks the callee's address until a 2xx that the peer saw has been applied.
        if not dialog.is_live:
            return False
    elif not tracker.store.may_lack_peer_changes():
        return False
    try:
        return not forwarding_state.is_invite or is_pstn_number_at_trusted_host(
            forwarding_state, target_for_request_uri(forwarding_state)
        )
    except BadMessage:  # forwarding rejects it
        return False


def _dialog_has_next_hop_address(tracker: DialogTracker, forwarding_state: ForwardingState) -> bool:
    """Return True if the dialog record holds the address to which an in-dialog request must be forwarded."""
    dialog = tracker.match_dialog(forwarding_state.message, forwarding_state.dialog_id)
    if dialog is None or not dialog.from_caller or not dialog.is_live:
        return dialog is not None
    return bool(dialog.recipient().address)


async def drop_request_of_unreplicated_dialog(request: ProxyRequest) -> None:
    """Drop a request whose dialog record has not yet been replicated to this node, and count the drop.

    This runs instead of the routing policy. The sender retransmits the request, and by then the
    record may have arrived.
    """
    request.worker.counters.add(REQUESTS_DROPPED, 1)
    request.drop()
