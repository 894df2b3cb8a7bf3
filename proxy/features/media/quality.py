"""Call quality statistics per party (packets, loss, jitter), from media relay and phones."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import cython
import orjson

from proxy.features.media.relays import NgResponse
from proxy.features.media.session import LINK_TAG_SUFFIX

SUBSCRIPTION_TAG_PREFIX = b"recorder "  # of the legs that a relay lists beside the parties; no SIP tag has a space
CallQualityStatsDict = dict[str, Any]
MIN_AUDIO_GAP_S = 10  # longer than the usual interval between RTCP reports


def parse_media_relay_quality_stats(ng_response: NgResponse, caller: bytes) -> CallQualityStatsDict:
    """Extract packets, loss (%) and jitter (ms) of caller and callee from a relay response.

    If there are several callees, the callee with the most packets is used. The loss and jitter of a
    party's audio come from the RTCP reports of the party that received it, if there are any. The
    result is empty if the response is malformed.
    """
    try:
        return _stats_by_party(find_relay_parties(ng_response, caller), ng_response.get(b"SSRC"))
    except (AttributeError, KeyError, TypeError, ValueError):
        return {}


def find_relay_parties(ng_response: Any, caller: bytes) -> dict[str, Any]:
    """Return a relay response's entries for "caller" and "callee". Of several, the one with the most packets counts."""
    parties: dict[str, Any] = {}
    for tag, party in (ng_response.get(b"tags") or {}).items():
        if tag.startswith(SUBSCRIPTION_TAG_PREFIX):
            continue
        name = "caller" if tag.removesuffix(LINK_TAG_SUFFIX) == caller else "callee"
        if (
            name not in parties
            or _read_party(parties[name], None)[0]["packets"] < _read_party(party, None)[0]["packets"]
        ):
            parties[name] = party
    return parties


def _stats_by_party(parties: dict[str, Any], reports: Any) -> CallQualityStatsDict:
    """Return the statistics of each party. One whose audio ended long before the other's has `idle_seconds`."""
    by_party, last_audio_at = {}, {}
    for name, party in parties.items():
        by_party[name], last_audio_at[name] = _read_party(party, reports)
    if last_audio_at.get("caller") and last_audio_at.get("callee"):
        lead_s = last_audio_at["caller"] - last_audio_at["callee"]
        idle = by_party["callee" if lead_s > 0 else "caller"]
        if abs(lead_s) >= MIN_AUDIO_GAP_S:
            idle["idle_seconds"] = abs(lead_s)
    return by_party


def _read_party(party: Any, reports: Any) -> tuple[CallQualityStatsDict, int]:
    """Return a party's statistics, and the relay's time of its last audio packet or 0. `reports` is by SSRC."""
    stats, last_audio_at = {"packets": 0}, 0
    media = cython.declare(dict)
    stream = cython.declare(dict)
    for media in party.get(b"medias", ()):
        for stream in media.get(b"streams", ()):
            if b"RTP" not in stream.get(b"flags", ()):
                continue
            stats["packets"] += int(stream[b"stats"][b"packets"])
            if media.get(b"type") == b"audio":
                last_audio_at = max(last_audio_at, int(stream.get(b"last packet", 0)))
            report = reports and reports.get(b"%d" % _main_ssrc(stream))
            if report:
                stats |= _rtcp_averages(report)
    return stats, last_audio_at


def lacks_audio(stats: CallQualityStatsDict) -> bool:
    """Return True if a party sent no RTP, or none towards the end of the call."""
    return bool([sent for sent in stats.values() if not sent["packets"] or "idle_seconds" in sent])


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
        if name in stored and isinstance(stats, dict) and "packets" in stats:
            stored[name].pop("idle_seconds", None)  # at an earlier relay
        stored[name] = stored.get(name, {}) | stats if isinstance(stats, dict) else stats
    return orjson.dumps(stored) if stored else b""
