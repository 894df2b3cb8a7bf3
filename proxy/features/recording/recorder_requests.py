"""The responses to a recorder's own re-INVITEs and UPDATEs, which the policy does not see."""

from __future__ import annotations

from proxy.core.proxy_request import ProxyRequest
from proxy.features.dialog_tracking.gateway_legs import is_party_at
from proxy.features.recording import sdp
from proxy.features.recording.recorder import FEATURE_TAG, RecorderSession
from proxy.features.uac.change import LegState
from proxy.features.uac.leg import Legs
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
        session.recorder_sdp, body = offer, sdp.with_agreed_suites(session.own_sdp, offer, is_answer=True)
        body = body if sdp.is_receiving(offer) else sdp.as_inactive(body)
    if b"requestsnapshot" in message.body:
        session.agreed_digest = b""
    session.version += 1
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
