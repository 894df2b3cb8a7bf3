"""rtpengine's `offer` and `answer` commands, with the options that suit the receiving leg."""

from __future__ import annotations

from typing import Final

from proxy.constants import UDP
from proxy.dialog.dialog import Dialog
from proxy.features.media.bencode import ENCODED_PAIRS, BencodeValue
from proxy.features.media.nat_mapping import with_public_endpoint
from proxy.features.media.profiles import (
    MEDIA_PROFILES,
    MediaProfile,
    callee_codec_options,
    caller_codec_options,
    default_profile,
    is_websocket,
    profile_of_sdp,
    relay_options,
)
from proxy.features.media.session import Link, MediaSession
from proxy.sip.address import Address
from proxy.sip.sdp_editing import without_rtp_feedback
from proxy.sip.sdp_streams import assign_mids, without_sources

# A browser's video offer is larger, and PJSIP rejects a message of more than 4,000 bytes.
_MAX_OFFER_BYTES_FOR_PHONE: Final = 2_500
_ICE_LITE: Final = b"a=ice-lite"
_REPLACED_SDP_FIELDS: Final = [b"origin", b"SDP-version"]
# rtpengine otherwise leaves the party's own address in a session-level c= line that the streams override.
_REPLACED_WITH_CONNECTION: Final = [*_REPLACED_SDP_FIELDS, b"session-connection"]


def call_id_at_media_relay(dialog: Dialog, session_number: str) -> bytes:
    """Return the call ID under which a call's session is known to the media relay.

    It is unique even if the SIP Call-ID is reused, or if the call moves back to a relay that it
    used before.
    """
    key = dialog.key
    session_id = b"/".join((key[: _find_separator(key, 0)], dialog.did))
    return session_id + b"/" + session_number.encode() if session_number else session_id


def dialog_caller_tag(dialog: Dialog) -> bytes:
    """Return the caller's tag from a dialog's key."""
    key = dialog.key
    start = _find_separator(key, 0) + 1
    return key[start : _find_separator(key, start)]


def _find_separator(key: bytes, offset: int) -> int:
    """Return the end of the part of a dialog's key that starts at `offset`."""
    p = key
    while offset < len(key) and p[offset]:
        offset += 1
    return offset


class RelayLeg:
    """The leg of a call for which the media relay rewrites an SDP.

    Attributes:
        tag: The receiver's From or To tag; empty for a callee that has not responded yet.
        sender_tag: The tag of the other leg, from which the SDP comes.
        address: The receiver's signalling address, if it is known.
        link: The leg of the call that has no party of its own, if any. It may be either of the two.
        via_branch, rejected_offer_count: See `ReceivingLeg`.
    """

    def __init__(self, tag: bytes, sender_tag: bytes, address: Address | None, link: Link | None) -> None:
        self.tag = tag
        self.sender_tag = sender_tag
        self.address = address
        self.link = link
        self.via_branch = b""
        self.rejected_offer_count = 0

    def media_profile(self, dialog: Dialog, session: MediaSession, sdp: bytes) -> MediaProfile:
        """Return the leg's media profile: that of its own SDP, else the policy's, else a default for `sdp`."""
        learnt = profile_of_sdp(session.sdp_from(self.tag))
        if self.link is not None and self.link.tag == self.tag:
            return self.link.peer_profile or learnt or MEDIA_PROFILES["srtp" if b"a=crypto:" in sdp else "rtp"]
        if learnt is not None:
            return learnt
        name = session.caller_media_profile if self.tag == dialog_caller_tag(dialog) else session.callee_media_profile
        transport = UDP if self.address is None else self.address.transport
        name = name or session.guess_callee_profile(transport, self.rejected_offer_count)
        return MEDIA_PROFILES.get(name) or default_profile(transport, sdp)

    def build_command(
        self, dialog: Dialog, session: MediaSession, sdp: bytes, is_answer: bool
    ) -> dict[str, BencodeValue]:
        """Build the command that rewrites `sdp` for this leg.

        Every offer repeats all options, because the relay may have restarted.
        """
        profile = self.media_profile(dialog, session, sdp)
        keeps_ports = self.link is not None or session.relay_call_id_suffix != ""
        options = relay_options(
            profile, keeps_ports, bool(session.allows_handover), bool(session.has_strict_source), self.link is not None
        )
        command: dict[str, BencodeValue] = {ENCODED_PAIRS: options}
        command["command"] = b"answer" if is_answer else b"offer"
        command["call-id"] = call_id_at_media_relay(dialog, session.relay_call_id_suffix)
        command["from-tag"] = session.tag_at_relay(self.tag if is_answer else self.sender_tag)
        if is_answer or (self.tag and session.may_name_receiver(self.sender_tag, self.tag)):
            command["to-tag"] = session.tag_at_relay(self.sender_tag if is_answer else self.tag)
        party_sdp = sdp
        if session.relay_call_id_suffix and (sender := session.sdp_by_tag.get(self.sender_tag)) and sender.nat_mapping:
            party_sdp = with_public_endpoint(sdp, sender.nat_mapping)
        command["sdp"] = party_sdp
        command["replace"] = _REPLACED_WITH_CONNECTION if party_sdp.count(b"\nc=") > 1 else _REPLACED_SDP_FIELDS
        if self.link is not None and self.link.leads_to_relay and self.link.tag == self.sender_tag:
            # A replaced party may keep sending RTP briefly. rtpengine 10.5 accepts only a list.
            command["endpoint-learning"] = ["off"]
        # Without ICE, only a handshake that the phone starts passes its NAT. A connection keeps its roles, though.
        if is_answer:
            if profile.uses_dtls and not profile.uses_ice and not session.is_dtls_server(self.tag):
                command["DTLS"] = "passive"
            return command
        self._add_offer_options(command, session, self.tag == dialog_caller_tag(dialog))
        has_fingerprint = b"a=fingerprint:" in sdp
        if has_fingerprint and b"a=ice-ufrag:" not in sdp and not session.is_dtls_server(self.sender_tag):
            command["DTLS-reverse"] = "passive"
        if (profile.uses_ice or has_fingerprint) and self._allows_ice_lite(session, profile, sdp):
            command["ICE-lite"] = "both"
        return command

    def _allows_ice_lite(self, session: MediaSession, profile: MediaProfile, offer: bytes) -> bool:
        """Return True if the relay can be a lite ICE agent (RFC 8445 §2.5), which rules out role conflicts.

        rtpengine 10.5 signs its 487 with the wrong password. Chromium ignores it, so the conflict
        lasts, and the media stops seconds after a re-INVITE. But two lite agents never connect, and a
        session that began with a full agent must keep it.
        """
        is_browser = self.address is not None and is_websocket(self.address.transport)
        if _ICE_LITE in offer or (profile.uses_ice and not is_browser and not session.sdp_from(self.tag)):
            return False
        return not any(
            _ICE_LITE in party.received_sdp
            or (b"a=ice-ufrag:" in party.rewritten_sdp and _ICE_LITE not in party.rewritten_sdp)
            for party in session.sdp_by_tag.values()
        )

    def finish_sdp(self, session: MediaSession, sdp: bytes, is_answer: bool) -> bytes:
        """Make the changes to the relay's SDP that this leg needs and rtpengine 10.5 has no options for."""
        if b"a=ice-ufrag:" in sdp:
            # A browser plays only the SSRC that the SDP names, or any if it names none. The relay copies
            # the sender's, but uses another one for music, for transcoding and after a transfer.
            sdp, own_sdp = without_sources(sdp), session.sdp_from(self.tag)
            return assign_mids(sdp, own_sdp) if not own_sdp or b"a=mid:" in own_sdp else sdp
        if is_answer or len(sdp) <= _MAX_OFFER_BYTES_FOR_PHONE or b"AVPF " in sdp or b" rtx/" not in sdp:
            return sdp
        if self.link is not None and self.link.tag == self.tag and self.link.leads_to_relay:
            return sdp
        return without_rtp_feedback(without_sources(sdp).decode("latin-1")).encode("latin-1")

    def _add_offer_options(self, command: dict[str, BencodeValue], session: MediaSession, to_caller: bool) -> None:
        family = session.media_address_family(self.tag, self.address)
        if family:
            command["address-family"] = family
        if session.relay_interface_names:
            networks = session.relay_interface_names.split()
            command["direction"] = networks[::-1] if to_caller else networks
        if session.codecs and to_caller:
            command.update(caller_codec_options(session.codecs, session.sdp_from(self.tag)))
        elif session.codecs:
            command.update(callee_codec_options(session.codecs))
        if session.is_recorded:
            command["record-call"] = session.is_recorded
