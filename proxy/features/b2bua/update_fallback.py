"""An UPDATE in a bridged call whose receiver does not support that method.

A phone learns from its first peer whether it may send UPDATE. PJSIP ignores the Allow header of later
re-INVITEs, and ends the call if its UPDATE fails. So the server accepts an UPDATE without SDP itself,
and passes an offer on in a re-INVITE.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.constants import reason_phrase
from proxy.dialog.dialog import Dialog
from proxy.features.b2bua.bridged_calls import BridgedCalls
from proxy.features.uac.change import Change, Outcome, Result
from proxy.sip.body import with_body
from proxy.sip.header_ids import CONTACT
from proxy.sip.message import Message, parse
from proxy.sip.sdp import SDP_CONTENT_TYPE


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
    party = dialog.recipient()

    def respond(result: Result) -> None:
        status = result.status or (408 if result.outcome is Outcome.TIMED_OUT else 500)
        on_response(_replace_outcome(rejection, status, party.contact, result.sdp))

    if offer:
        bridged_calls.legs.leg(party.reference).modify(Change(offer, respond, waits_out_glare=False))
    else:
        respond(Result(Outcome.ACCEPTED, 200))


def _replace_outcome(response: Message, status: int, contact: bytes, sdp: bytes) -> Message:
    """Return a response with another status and body, and with a Contact (RFC 3311 §5.2)."""
    head = b"SIP/2.0 %d %b\r\n" % (status, reason_phrase(status))
    if not response.has(CONTACT):
        head += b"Contact: <%b>\r\n" % contact
    return with_body(parse(head + response.data.lstrip().partition(b"\n")[2]), sdp, sdp and SDP_CONTENT_TYPE)
