"""What a media relay has received from the parties of a session, according to its response to `query`."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

_MIN_REJECTED_PACKETS: Final = 3
_MAX_EARLY_RTCP_PACKETS: Final = 3  # in the first seconds of a session


class PartyActivity(NamedTuple):
    """One party's audio at the relay. Times are Unix seconds on the relay's clock, and endpoints `b"HOST PORT"`."""

    packets: int
    last_packet_at: int
    is_undecryptable: bool  # its RTP arrives, but all of it fails SRTP authentication
    advertised_endpoint: bytes  # in its SDP
    learned_endpoint: bytes  # the source of its packets; until then, the advertised endpoint


class SessionActivity(NamedTuple):
    """The packets of one session."""

    parties: dict[bytes, PartyActivity]  # by tag
    packets: int  # RTP and RTCP, of all streams
    last_packet_at: int  # 0 if none is known to have arrived since the last offer or answer


def read_activity(response: Any) -> SessionActivity | None:
    """Return the activity in a response to `query`; None if it has no valid statistics."""
    try:
        medias = [(tag, media) for tag, leg in response[b"tags"].items() for media in leg[b"medias"]]
        streams = [stream for _, media in medias for stream in media[b"streams"] if stream[b"stats"][b"packets"]]
        newest = max((int(stream[b"last packet"]) for stream in streams), default=0)
        return SessionActivity(
            {
                tag: _read_party(media)
                for tag, media in medias[::-1]
                if media[b"type"] == b"audio" and media[b"streams"]
            },
            sum(int(stream[b"stats"][b"packets"]) for stream in streams),
            newest if newest > response[b"last signal"] else 0,  # each offer and answer resets those times
        )
    except (AttributeError, LookupError, TypeError, ValueError):
        return None


def _read_party(media: Any) -> PartyActivity:
    stream = media[b"streams"][0]
    packets, errors = int(stream[b"stats"][b"packets"]), int(stream[b"stats"].get(b"errors", 0))
    # Errors also count packets that could not be sent to the party. With rtcp-mux, its RTCP is among the packets.
    has_source = bool(stream.get(b"SSRC") or stream.get(b"ingress SSRCs"))
    rtcp_packets = _MAX_EARLY_RTCP_PACKETS * (b"rtcp-mux" in media[b"flags"])
    is_undecryptable = (
        has_source and b"SDES" in media[b"flags"] and errors >= _MIN_REJECTED_PACKETS and packets <= rtcp_packets
    )
    advertised, learned = (_format_endpoint(stream.get(name)) for name in (b"advertised endpoint", b"endpoint"))
    return PartyActivity(packets, int(stream[b"last packet"]), is_undecryptable, advertised, learned)


def _format_endpoint(endpoint: Any) -> bytes:
    return b"%b %d" % (endpoint[b"address"], endpoint[b"port"]) if endpoint else b""
