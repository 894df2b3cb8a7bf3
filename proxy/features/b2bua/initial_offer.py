"""The SDP offer in an INVITE that this server sends for a transfer or a click-to-dial.

An INVITE without SDP is legal (RFC 3261 §13.2.1), but JsSIP, Microsoft Teams and many carriers
cannot answer one. With a media relay the server offers plain RTP, and the new call's relay converts
that for each branch, as for any other caller.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.bridge import CallPartyReference
from proxy.dialog.dialog import Dialog
from proxy.features.b2bua.leg_sdp import party_tag
from proxy.features.b2bua.offer_answer import reusable_sdp_offer
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored, load_media_session
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.media.session import MediaSession
from proxy.registrar.lookup import Target
from proxy.sip.message import Message
from proxy.sip.placeholder_sdp import build_placeholder_sdp
from proxy.sip.sdp import extract_sdp
from proxy.sip.uri import parse_uri


def offer_for_transfer_target(
    worker: WorkerContext, dialog: Dialog, transferee: CallPartyReference, target: bytes
) -> bytes:
    """Return the offer for the INVITE to the URI `target`; empty if the target is to make the offer.

    That is so if the transferee has chosen SRTP and the policy sets no profiles. The target may then
    insist on either RTP or SRTP, and only its own offer tells which.
    """
    session = load_media_session(dialog)
    has_profiles = session.caller_media_profile or session.callee_media_profile
    if not has_profiles and _is_srtp_phone(session.sdp_from(party_tag(dialog, transferee))):
        contacts = _registered_contacts(worker, target)
        transferor_sdp = session.sdp_from(party_tag(dialog, transferee.opposite_party))
        if not any(map(_is_browser, contacts)) and (contacts or _is_srtp_phone(transferor_sdp)):
            return b""
    return reusable_sdp_offer(dialog, transferee)


def offer_for_first_party(worker: WorkerContext, uri: bytes, prefers_own_offer: bool) -> bytes:
    """Return the offer for the first party of a click-to-dial; empty if that party is to make the offer.

    A registered phone makes its own, which has its encryption and all its codecs.
    """
    contacts = _registered_contacts(worker, uri)
    needs_offer = any(map(_is_browser, contacts)) or not (contacts or prefers_own_offer)
    if MediaAnchor not in worker.features or not needs_offer:
        return b""
    # JsSIP opens no microphone for an offer that starts on hold.
    return build_placeholder_sdp(b"", worker.server_identity.advertised_addresses[0], 1, plays_audio=True)


def anchor_call_to_browser(worker: WorkerContext, dialog: Dialog, invite: Message) -> None:
    """Anchor the server's own call to a browser, which cannot use its plain offer, in case the policy does not."""
    media = worker.features.get(MediaAnchor)
    if media is None or 0 not in media.relay_client.relay_sets_by_number or is_media_anchored(dialog):
        return
    if extract_sdp(invite) and any(map(_is_browser, _registered_contacts(worker, invite.request_uri))):
        media.anchor_call(dialog, MediaSession())


def _is_srtp_phone(sdp: bytes) -> bool:
    profile = profile_of_sdp(sdp)
    return profile is not None and profile.is_encrypted and not profile.uses_ice


def _registered_contacts(worker: WorkerContext, uri: bytes) -> list[Target]:
    return worker.registrar.lookup_targets(parse_uri(uri), "", worker.wall)


def _is_browser(contact: Target) -> bool:
    return b";transport=ws" in (contact.uri + contact.received).lower()
