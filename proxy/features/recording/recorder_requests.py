"""The responses to a recorder's own re-INVITEs and UPDATEs, which the policy does not see."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.view import Party
from proxy.features.dialog_tracking.in_dialog.gateway_legs import is_party_at
from proxy.features.recording import sdp
from proxy.features.recording.recorder import FEATURE_TAG, RecorderSession
from proxy.features.uac.change import LegState
from proxy.features.uac.leg import Legs
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp


async def respond_to_recorder(request: ProxyRequest) -> None:
    """Accept a session refresh, a changed address or direction, or a request for the metadata (RFC 7866 §9.2)."""
    dialog, message, worker = request.dialog, request.message, request.worker
    if dialog is None or not request.came_by_our_route or request.method not in ("INVITE", "UPDATE"):
        request.relay()  # dialog tracking responds for the vacant caller
        return
    recorder, session, offer = dialog.sender(), RecorderSession.load(dialog), extract_sdp(message)
    leg = worker.features[Legs].leg(recorder.reference)
    if not dialog.is_live or recorder.is_caller or not is_party_at(worker, recorder, request.source):
        request.reply(481)
        return
    if (offer or request.method == "INVITE") and (leg.state is not LegState.IDLE or not session.own_sdp):
        request.reply(491)
        return
    if offer and not sdp.is_acceptable(offer, session.own_sdp):
        request.reply(488)
        return
    body = session.own_sdp if request.method == "INVITE" else b""
    if offer:
        session.recorder_sdp = offer
        body = sdp.build_answer(session.own_sdp, offer)
    if b"requestsnapshot" in message.body:
        session.agreed_digest = b""
    session.version += 1
    session.solicited_cseq = message.cseq if body and not offer else 0
    if not request.ensure_transaction():
        return
    if not session.store(dialog):
        request.reply(500, headers=b"Retry-After: 1\r\n")
        return
    headers = b"Contact: <%b>%b\r\n" % (dialog.caller.contact, FEATURE_TAG)
    if body:
        headers += b"Content-Type: application/sdp\r\n"
        body = leg.continue_session("INVITE", sdp.with_version(body, session.version))
    request.reply(200, headers=headers, body=body)


def accept_answer_in_ack(worker: WorkerContext, recorder: Party, ack: Message, source: Address) -> None:
    """Store the recorder's answer to the offer that it has asked for with a re-INVITE without SDP.

    An ACK cannot be rejected, so the step makes the offer again if the answer is unusable.
    """
    dialog, session = recorder.dialog, RecorderSession.load(recorder.dialog)
    answer = sdp.with_both_streams(extract_sdp(ack))
    if not answer or not dialog.is_live or recorder.is_caller or ack.cseq != session.solicited_cseq:
        return
    if not is_party_at(worker, recorder, source):
        return
    if sdp.is_acceptable(answer, session.own_sdp):
        session.recorder_sdp = answer
    else:
        session.agreed_digest = b""
    session.solicited_cseq = 0
    session.store(dialog)
