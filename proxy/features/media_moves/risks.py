"""The reasons why a party may have no audio with a new relay session, although it accepts the re-INVITE."""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final

from proxy.dialog.view import Party
from proxy.features.media_moves.conversation import Conversation
from proxy.features.media_moves.party_audio import PartyAudio

# A new rtpengine session tries the SRTP rollover counters 0 and 1, so these are the packets that it can follow.
_MAX_SRTP_PACKETS: Final = 65_536
_MAX_SRTP_CALL_MS: Final = _MAX_SRTP_PACKETS * 20
_SDES_KEY_PATTERN: Final = re.compile(rb"(?m)^a=crypto:.*? inline:([A-Za-z0-9+/]+)")
_FIXED_KEY_PHONES: Final = re.compile(rb"(?m)^a=tool:baresip ([0-2]|3\.(\d|1[01]))\.")


class Risk(StrEnum):
    """A reason, as logs and CDRs name it."""

    DTLS = "dtls"  # without ICE, many phones do not repeat the handshake
    SDES_KEY = "sdes_key"  # the phone is known to ignore a new key
    SDES_ROLLOVER = "sdes_rollover"  # the phone may keep its rollover counter
    NAT = "nat"  # it sends nothing, so the relay cannot learn its address


def find_encryption_risk(conversation: Conversation, party: Party, packets: int = 0) -> Risk | None:
    """Return what may keep a party that has sent so many `packets` from using the keys of a new session."""
    own_sdp = conversation.sdp_from(party)
    if b"a=crypto:" not in own_sdp and b"a=fingerprint:" not in own_sdp:
        return None
    audio, (call, session, tag) = PartyAudio(conversation, party), conversation.find_nearest_session(party)
    if party.is_local or audio.uses_ice:
        return None
    if b"a=fingerprint:" in audio.sdp and b"a=fingerprint:" in audio.relay_sdp:
        return Risk.DTLS
    keys = _SDES_KEY_PATTERN.findall(audio.relay_sdp)
    if not keys or b"a=crypto:" not in audio.sdp:
        return None
    # Between two SDES parties, the relay passes the keys on. It then decrypts only to transcode or record.
    has_peers_key = any(
        key in sdp.received_sdp for name, sdp in session.sdp_by_tag.items() if name != tag for key in keys
    )
    if not has_peers_key and _FIXED_KEY_PHONES.search(audio.sdp):
        return Risk.SDES_KEY
    is_long = packets > _MAX_SRTP_PACKETS or 0 < call.answered_ms < call.store.wall_ms - _MAX_SRTP_CALL_MS
    return Risk.SDES_ROLLOVER if is_long and (not has_peers_key or session.codecs or session.is_recorded) else None
