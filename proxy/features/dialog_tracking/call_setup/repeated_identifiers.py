"""Tells a retransmitted INVITE from another call with the same Call-ID, From tag, Via branch and CSeq.

The caller chooses all four. If two such calls shared a record, the CDR could have the payer of one and the number of
the other.
"""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.core.request import ServerRequest
from proxy.dialog.dialog import Dialog
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state
from proxy.limits.bounds import MAX_DIALOG_URI_BYTES
from proxy.sip.header_ids import VIA
from proxy.sip.message import parse


def is_record_of_other_call(invite: ForwardingState, call: Dialog) -> bool:
    """Return True if the live record with an INVITE's identifiers was created for a different INVITE."""
    message = invite.message
    if not call.caller.is_in_call:
        return False  # this server's own INVITE, which a resumed transfer sends again
    if (call.from_uri, call.to_uri) != (message.from_uri[:MAX_DIALOG_URI_BYTES], message.to_uri[:MAX_DIALOG_URI_BYTES]):
        return True
    if call.account and invite.authenticated_caller not in (b"", call.account):
        return True
    if (state := load_pending_invite_state(call)) is not None:
        stored = parse(state.invite)
        return (stored.request_uri, stored.values(VIA)[0]) != (message.request_uri, message.values(VIA)[0])
    return not call.answered_ms and _is_being_routed(invite, call)


def _is_being_routed(invite: ForwardingState, call: Dialog) -> bool:
    """Return True if another request of this worker has the record. Its transaction would absorb a retransmission."""
    requests = (server.transaction_user for server in invite.worker.transaction_layer.server_transactions.all_entries())
    dialogs = (each.forwarding.dialog for each in requests if isinstance(each, ServerRequest) and not each.in_dialog)
    return any(each is not None and (each.key, each.did) == (call.key, call.did) for each in dialogs)
