"""Call quality statistics per party (packets, loss, jitter), from media relay and phones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import orjson

from proxy.features.media.relays import Answer

Found = dict[str, Any]


def quality_of(answer: Answer, caller: bytes) -> Found:
    """Extract packets, loss (%) and jitter (ms) of caller and callee from a relay response.

    Of several callees, the one with the most packets counts. Loss and jitter come from the other
    party's RTCP reports, if any. The result is empty if the response is malformed.
    """
    try:
        return heard_of(answer.get(b"tags") or {}, answer.get(b"SSRC") or {}, caller)
    except (AttributeError, KeyError, TypeError, ValueError):
        return {}


def heard_of(tags: Any, reports: Any, caller: bytes) -> Found:
    """Build the per-party statistics from the `tags` and `SSRC` parts of a relay response."""
    found: Found = {}
    for tag, party in tags.items():
        side = "caller" if tag == caller else "callee"
        heard: Found = {"packets": 0}
        for stream in streams_of(party):
            heard["packets"] += int(stream[b"stats"][b"packets"])
            report = reports.get(b"%d" % stream.get(b"SSRC", 0))
            if report:
                heard |= reported(report)
        if side not in found or found[side]["packets"] < heard["packets"]:
            found[side] = heard
    return found


def streams_of(party: Any) -> Iterator[Any]:
    """Yield the RTP streams of one party in a relay response."""
    for media in party.get(b"medias", ()):
        for stream in media.get(b"streams", ()):
            if b"RTP" in stream.get(b"flags", ()):
                yield stream


def reported(report: Any) -> Found:
    """Return a stream's average loss and jitter from its RTCP reports."""
    average = report.get(b"average MOS", {})
    found: Found = {}
    for name, said in (("lost_percent", b"packet loss"), ("jitter_ms", b"jitter")):
        with suppress(KeyError, TypeError, ValueError):
            found[name] = int(average[said])
    return found


def in_all(heard: bytes, found: Found) -> Found:
    """Return a relay's statistics with the packet counts stored from earlier relays added."""
    known = found_in(heard)
    return {
        side: {**said, "packets": said["packets"] + known.get(side, {}).get("packets", 0)}
        for side, said in found.items()
    }


def found_in(heard: bytes) -> Found:
    """Decode the call quality statistics stored in a dialog record."""
    with suppress(orjson.JSONDecodeError):  # a cluster peer may have sent invalid data
        found: Found = orjson.loads(heard or b"{}")
        return found
    return {}


def with_found(heard: bytes, found: Found) -> bytes:
    """Merge new statistics into the stored JSON and return the result."""
    known = found_in(heard)
    for name, said in found.items():
        known[name] = known.get(name, {}) | said if isinstance(said, dict) else said
    return orjson.dumps(known) if known else b""
