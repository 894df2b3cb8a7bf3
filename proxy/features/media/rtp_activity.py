"""What a media relay has received from the parties of a session, according to its response to `query`."""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, NamedTuple

_MIN_REJECTED_PACKETS: Final = 3
_MAX_EARLY_RTCP_PACKETS: Final = 3  # in the first seconds of a session
_MIN_PACKETS_OF_AUDIO: Final = 5  # a muted phone may send fewer to open its NAT, and a PBX before it latches
_MIN_TALKING_PACKETS_PER_S: Final = 4  # more than comfort noise and NAT keepalives
_STOPPED_AFTER_S: Final = 2
_MAX_COUNTING_ERROR: Final = 1  # a query can fall between the two counts of one packet


class PartyActivity(NamedTuple):
    """One party's audio at the relay. Endpoints are `b"HOST PORT"`."""

    read_at_ms: int
    packets: int
    rtcp_packets: int  # at a port of their own
    idle_s: int  # by which its last packet precedes the session's last one
    is_undecryptable: bool  # its RTP arrives, but all of it fails SRTP authentication
    advertised_endpoint: bytes  # in its SDP
    learned_endpoint: bytes  # the source of its packets; until then, the advertised endpoint
    dropped_packets: int = 0  # mostly those from another address, with `strict-source`
    counts_dropped_packets: bool = True  # in `packets` too, which the kernel module does not


class SessionActivity(NamedTuple):
    """The packets of one session."""

    read_at_ms: int
    parties: dict[bytes, PartyActivity]  # by tag
    packets: int  # RTP and RTCP, of all streams
    last_packet_at: int  # Unix seconds on the relay's clock; 0 if none has arrived since the last offer or answer


class Flow(Enum):
    """What a relay receives from one party."""

    UNKNOWN = 0  # the relay has not reported it
    NOTHING = 1
    UNDECRYPTABLE = 2
    ONLY_RTCP = 3
    FEW_PACKETS = 4  # too few to be audio
    STOPPED = 5  # there has been audio
    SENDING = 6  # packets arrive, at a low or unknown rate
    TALKING = 7


FLOWS_WITH_AUDIO: Final = frozenset({Flow.STOPPED, Flow.SENDING, Flow.TALKING})  # at some time in the session


def judge_packets(latest: PartyActivity | None, earlier: PartyActivity | None = None) -> Flow:
    """Return what a party's packet counts mean. No other module compares them with a threshold.

    `earlier` is from a previous query of the same session, if any. Without it, the result is never `Flow.TALKING`.
    """
    if latest is None:
        return Flow.UNKNOWN
    if latest.is_undecryptable:
        return Flow.UNDECRYPTABLE
    if not latest.packets:
        return Flow.ONLY_RTCP if latest.rtcp_packets else Flow.NOTHING
    is_recent = latest.idle_s < _STOPPED_AFTER_S
    if earlier is not None and 0 < earlier.packets < latest.packets:
        min_packets = (latest.read_at_ms - earlier.read_at_ms) / 1_000 * _MIN_TALKING_PACKETS_PER_S
        return Flow.TALKING if is_recent and latest.packets - earlier.packets >= min_packets else Flow.SENDING
    if latest.packets < _MIN_PACKETS_OF_AUDIO:
        return Flow.FEW_PACKETS
    has_stood_still = earlier is not None and earlier.packets > 0
    return Flow.SENDING if is_recent and not has_stood_still else Flow.STOPPED


def has_dropped_packets(activity: SessionActivity) -> bool:
    """Return True if a relay has dropped more than a few packets of a session, at any time."""
    return any(party.dropped_packets >= _MIN_PACKETS_OF_AUDIO for party in activity.parties.values())


def has_new_source(latest: PartyActivity | None, earlier: PartyActivity | None) -> bool:
    """Return True if RTP has arrived for a party between two queries, and the relay has dropped all of it."""
    if latest is None or earlier is None:
        return False
    dropped = latest.dropped_packets - earlier.dropped_packets
    accepted = latest.packets - earlier.packets - (dropped if latest.counts_dropped_packets else 0)
    return dropped >= _MIN_PACKETS_OF_AUDIO and accepted <= _MAX_COUNTING_ERROR


def read_activity(response: Any, now_ms: int) -> SessionActivity | None:
    """Return the activity in a response to `query`; None if it has no valid statistics."""
    try:
        medias = [(tag, media) for tag, leg in response[b"tags"].items() for media in leg[b"medias"]]
        streams = [stream for _, media in medias for stream in media[b"streams"] if stream[b"stats"][b"packets"]]
        newest = max([int(stream[b"last packet"]) for stream in streams], default=0)
        if newest <= response[b"last signal"]:  # each offer and answer resets those times
            newest = 0
        parties = {
            tag: _read_party(media, newest, now_ms)
            for tag, media in medias[::-1]
            if media[b"type"] == b"audio" and media[b"streams"]
        }
        return SessionActivity(now_ms, parties, sum([int(stream[b"stats"][b"packets"]) for stream in streams]), newest)
    except (AttributeError, LookupError, TypeError, ValueError):
        return None


def _read_party(media: Any, newest_packet_at: int, now_ms: int) -> PartyActivity:
    stream, *rtcp_streams = media[b"streams"]
    packets = int(stream[b"stats"][b"packets"])
    errors = int(stream[b"stats"].get(b"errors", 0))
    stream_flags = stream.get(b"flags", ())
    # Errors also count packets that could not be sent to the party. With rtcp-mux, its RTCP is among the packets.
    has_source = bool(stream.get(b"SSRC") or stream.get(b"ingress SSRCs"))
    muxed_packets = _MAX_EARLY_RTCP_PACKETS if b"rtcp-mux" in media[b"flags"] else 0
    is_undecryptable = (
        has_source and b"SDES" in media[b"flags"] and errors >= _MIN_REJECTED_PACKETS and packets <= muxed_packets
    )
    return PartyActivity(
        now_ms,
        packets,
        int(rtcp_streams[0][b"stats"][b"packets"]) if rtcp_streams else 0,
        newest_packet_at - int(stream[b"last packet"]),
        is_undecryptable,
        _format_endpoint(stream.get(b"advertised endpoint")),
        _format_endpoint(stream.get(b"endpoint")),
        errors,
        b"kernelized" not in stream_flags or b"no kernel support" in stream_flags,
    )


def _format_endpoint(endpoint: Any) -> bytes:
    return b"%b %d" % (endpoint[b"address"], endpoint[b"port"]) if endpoint else b""
