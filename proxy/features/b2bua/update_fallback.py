"""An UPDATE in a bridged call whose receiver does not support that method.

A phone learns from its first peer whether it may send UPDATE. PJSIP ignores the Allow header of later
re-INVITEs, and ends the call if its UPDATE fails. So the server accepts an UPDATE without SDP itself,
and passes an offer on in a re-INVITE.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.constants import reason_phrase
from proxy.dialog.dialog import Dialog
from proxy.dialog.local_requests import HeadersAndBody
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.b2bua.messages import B2BUA_ALLOW_LINE
from proxy.features.b2bua.reinvite import SessionRefreshResponseHandler
from proxy.features.topology_hiding.session_timers import session_timer_headers_for_reinvite
from proxy.features.uac.dialog_client import DialogRequest
from proxy.sip.body import with_body
from proxy.sip.header_ids import CONTACT
from proxy.sip.message import Message, parse
from proxy.sip.sdp import SDP_CONTENT_TYPE, extract_sdp


def retry_update_as_reinvite(
    bridged_calls: BridgedCalls,
    dialog: Dialog,
    offer: bytes,
    rejection: Message,
    on_response: Callable[[Message], None],
) -> None:
    """Call `on_response` with the response that takes the place of an UPDATE's `rejection`.

    `dialog` is the call in which the UPDATE was forwarded, and `offer` is its SDP as it was forwarded.
    """
    receiver = dialog.recipient().reference
    cseq = bridged_calls.allocate_cseq(receiver) if offer else 0
    party = bridged_calls.find_party(receiver)
    if party is None or (offer and not cseq):
        on_response(rejection)
        return
    handler, answers = SessionRefreshResponseHandler(bridged_calls, receiver), [b""]

    def store_answer(response: Message) -> bool:
        answers[0] = extract_sdp(response) if response.status < 300 else b""
        return handler.on_response(response)

    def respond(status: int) -> None:
        on_response(_replace_outcome(rejection, status or 500, party.contact, answers[0]))

    if not offer:
        respond(200)
        return
    content = HeadersAndBody(B2BUA_ALLOW_LINE + session_timer_headers_for_reinvite(party), offer)
    bridged_calls.in_dialog_sender.send(DialogRequest(party, "INVITE", cseq, respond, content, store_answer))


def _replace_outcome(response: Message, status: int, contact: bytes, sdp: bytes) -> Message:
    """Return a response with another status and body, and with a Contact (RFC 3311 §5.2)."""
    head = b"SIP/2.0 %d %b\r\n" % (status, reason_phrase(status))
    if not response.has(CONTACT):
        head += b"Contact: <%b>\r\n" % contact
    return with_body(parse(head + response.data.lstrip().partition(b"\n")[2]), sdp, sdp and SDP_CONTENT_TYPE)
