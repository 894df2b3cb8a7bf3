"""The SDP offer in an INVITE that this server sends for a transfer or a click-to-dial.

An INVITE without SDP is legal (RFC 3261 §13.2.1), but JsSIP, Microsoft Teams and many carriers
cannot answer one. With a media relay the server offers plain RTP, and the new call's relay converts
that for each branch, as for any other caller.
"""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.features.media.anchoring import MediaAnchor, is_media_anchored, load_media_session, store_media_session
from proxy.features.media.profiles import profile_of_sdp
from proxy.features.media.session import MediaSession
from proxy.registrar.lookup import Target
from proxy.sip.message import Message
from proxy.sip.placeholder_sdp import build_placeholder_sdp
from proxy.sip.sdp import extract_sdp
from proxy.sip.uri import parse_uri


def guess_target_profiles(worker: WorkerContext, dialog: Dialog, transferee: CallPartyReference, target: bytes) -> str:
    """Return the media profiles to offer the URI `target` in turn; empty if one plain offer will do.

    Where phones choose SRTP and the policy sets no profiles, the target may insist on any of them.
    """
    session = load_media_session(dialog)
    own, peer = (
        _srtp_profile_name(session.sdp_from(dialog.party(party).tag))
        for party in (transferee, transferee.opposite_party)
    )
    if session.caller_media_profile or session.callee_media_profile or not (own or peer):
        return ""
    first = own if own and (peer or _registered_contacts(worker, target)) else "rtp"
    return " ".join(dict.fromkeys((first, "rtp", "srtp", "dtls")))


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


def prepare_conversion_of_offer(worker: WorkerContext, dialog: Dialog, invite: Message, profile_guesses: str) -> None:
    """Store the guesses for the server's own call. Anchor it if its plain offer will not do."""
    media = worker.features.get(MediaAnchor)
    if media is None or is_media_anchored(dialog) or not extract_sdp(invite):
        return
    session = MediaSession()
    session.callee_profile_guesses = profile_guesses
    needs_relay = profile_guesses.startswith(("srtp", "dtls")) or any(
        map(_is_browser, _registered_contacts(worker, invite.request_uri))
    )
    if needs_relay and 0 in media.relay_client.relay_sets_by_number:
        media.anchor_call(dialog, session)
    elif profile_guesses:
        store_media_session(dialog, session)


def _srtp_profile_name(sdp: bytes) -> str:
    """Return "srtp" or "dtls" for the SDP of a phone that encrypts; empty for a browser or plain RTP."""
    profile = profile_of_sdp(sdp)
    if profile is None or not profile.is_encrypted or profile.uses_ice:
        return ""
    return "srtp" if profile.uses_sdes else "dtls"


def _registered_contacts(worker: WorkerContext, uri: bytes) -> list[Target]:
    return worker.registrar.lookup_targets(parse_uri(uri), "", worker.wall)


def _is_browser(contact: Target) -> bool:
    return b";transport=ws" in (contact.uri + contact.received).lower()
