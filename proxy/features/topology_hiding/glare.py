"""Re-INVITE glare handling in B2BUA mode: one INVITE at a time (RFC 3261 §14)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from proxy.constants import reason_phrase
from proxy.dialog.encoding.optional_fields import LAST_REINVITE_FIELD
from proxy.errors import RequestRejected
from proxy.features.topology_hiding.session_timers import reject_if_session_interval_too_small, reply_to_session_refresh
from proxy.transaction.states import TransactionState

if TYPE_CHECKING:
    from proxy.dialog.dialog import Dialog

ForwardingState = Any  # avoids a circular import
RETRY_AFTER_HEADER: Final = b"Retry-After: 5\r\n"  # §14.2 asks for up to ten seconds


def reject_conflicting_in_dialog_request(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Raise `RequestRejected` if the B2BUA must respond to an in-dialog request itself.

    The exception holds the response to send, and the request is not forwarded. This applies to a
    re-INVITE in glare, to a re-INVITE whose session interval is too short, and to an UPDATE that
    only refreshes the session.
    """
    if forwarding_state.is_invite:
        reject_if_session_interval_too_small(forwarding_state.message)
        _reject_reinvite_on_glare(forwarding_state, dialog)
    elif (
        forwarding_state.message.method == "UPDATE"
        and forwarding_state.topology_hiding_state.has_session_timers
        and dialog.is_live
    ):
        reply_to_session_refresh(forwarding_state, dialog)


def _reject_reinvite_on_glare(forwarding_state: ForwardingState, dialog: Dialog) -> None:
    """Reject a re-INVITE with 491 or 500 if another INVITE is pending in the dialog.

    The rejection is raised as `RequestRejected`. The status is 500 if the same party sent both
    INVITEs. A re-INVITE that is not rejected gets 100 Trying at once, as a UA would send it. In a
    cluster, `ServerRequest.on_timer` postpones that until the next hop has responded.

    The pending INVITE is found by its transaction key, which the dialog record stores. After a
    worker crash that transaction is gone, and the parties resolve glare themselves.
    """
    worker = forwarding_state.worker
    layer = worker.transaction_layer
    own_invite = layer.find_cancelled_invite(forwarding_state.message)
    pending_invite = layer.server_transactions.find("INVITE", dialog.get_optional_field(LAST_REINVITE_FIELD))
    if (
        pending_invite is not None
        and pending_invite is not own_invite
        and pending_invite.state < TransactionState.COMPLETED
    ):
        status = (
            500
            if pending_invite.transaction_user.forwarding.is_sent_by_caller == forwarding_state.is_sent_by_caller
            else 491
        )
        raise RequestRejected(reason_phrase(status).decode(), status, RETRY_AFTER_HEADER if status == 500 else b"")
    if own_invite is not None:
        layer.timers.start(worker.now, 0.0, own_invite.transaction_user, 0)
        dialog.set_optional_field(LAST_REINVITE_FIELD, own_invite.key)
