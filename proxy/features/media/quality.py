"""Call quality statistics per party (packets, loss, jitter), from media relay and phones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import orjson

from proxy.features.media.relays import NgResponse
from proxy.features.media.session import LINK_TAG_SUFFIX

CallQualityStatsDict = dict[str, Any]


def parse_media_relay_quality_stats(ng_response: NgResponse, caller: bytes) -> CallQualityStatsDict:
    """Extract packets, loss (%) and jitter (ms) of caller and callee from a relay response.

    If there are several callees, the callee with the most packets is used. The loss and jitter of a
    party's audio come from the RTCP reports of the party that received it, if there are any. The
    result is empty if the response is malformed.
    """
    try:
        return _stats_by_party(ng_response.get(b"tags") or {}, ng_response.get(b"SSRC") or {}, caller)
    except (AttributeError, KeyError, TypeError, ValueError):
        return {}


def _stats_by_party(tags: Any, reports: Any, caller: bytes) -> CallQualityStatsDict:
    """Build the call quality statistics of caller and callee from the `tags` and `SSRC` entries of
    an rtpengine response.
    """
    by_party: CallQualityStatsDict = {}
    for tag, party in tags.items():
        party_name = "caller" if tag.removesuffix(LINK_TAG_SUFFIX) == caller else "callee"
        stats: CallQualityStatsDict = {"packets": 0}
        for stream in _rtp_streams(party):
            stats["packets"] += int(stream[b"stats"][b"packets"])
            report = reports.get(b"%d" % _main_ssrc(stream))
            if report:
                stats |= _rtcp_averages(report)
        if party_name not in by_party or by_party[party_name]["packets"] < stats["packets"]:
            by_party[party_name] = stats
    return by_party


def _rtp_streams(party: Any) -> Iterator[Any]:
    """Yield the RTP streams of one party in a relay response."""
    for media in party.get(b"medias", ()):
        for stream in media.get(b"streams", ()):
            if b"RTP" in stream.get(b"flags", ()):
                yield stream


def _main_ssrc(stream: Any) -> int:
    """Return the SSRC that a party sent. rtpengine 12.5 lists them all, and the one with the most packets counts."""
    sources = stream.get(b"ingress SSRCs") or [stream]
    return int(max(sources, key=lambda source: source.get(b"packets", 0)).get(b"SSRC", 0))


def _rtcp_averages(report: Any) -> CallQualityStatsDict:
    """Return a stream's average loss and jitter from its RTCP reports."""
    average = report.get(b"average MOS", {})
    averages: CallQualityStatsDict = {}
    for name, field in (("lost_percent", b"packet loss"), ("jitter_ms", b"jitter")):
        if field in average:
            with suppress(TypeError, ValueError):
                averages[name] = int(average[field])
    return averages


def add_packet_counts_of_previous_relays(
    previous_stats_json: bytes, new_stats: CallQualityStatsDict
) -> CallQualityStatsDict:
    """Return a media relay's call statistics `new_stats`, increased by the packet counts of the
    relays that the call used before.
    """
    if not previous_stats_json:
        return new_stats
    earlier = decode_quality_stats(previous_stats_json)
    return {
        party: {**stats, "packets": stats["packets"] + earlier.get(party, {}).get("packets", 0)}
        for party, stats in new_stats.items()
    }


def decode_quality_stats(stored_json: bytes) -> CallQualityStatsDict:
    """Decode the call quality statistics stored in a dialog record."""
    try:
        stats: CallQualityStatsDict = orjson.loads(stored_json) if stored_json else {}
    except orjson.JSONDecodeError:  # a cluster peer may have sent invalid data
        return {}
    return stats


def merge_quality_stats(stored_json: bytes, new_stats: CallQualityStatsDict) -> bytes:
    """Merge new call quality statistics into the JSON that the dialog record stores, and return the new JSON."""
    stored = decode_quality_stats(stored_json)
    for name, stats in new_stats.items():
        stored[name] = stored.get(name, {}) | stats if isinstance(stats, dict) else stats
    return orjson.dumps(stored) if stored else b""
