"""How much each side of a call has sent, and how well it came: by its engine, and by telephones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import orjson

from proxy.features.media.relays import Answer

Found = dict[str, Any]


def quality_of(answer: Answer, caller: bytes) -> Found:
    """Packets, loss in per cent and jitter in ms of caller and callee, if that can be read.

    Of several callees that with the most packets was the one. Loss and jitter are what the other
    side has reported (RTCP), if it has.
    """
    try:
        return heard_of(answer.get(b"tags") or {}, answer.get(b"SSRC") or {}, caller)
    except (AttributeError, KeyError, TypeError, ValueError):
        return {}


def heard_of(tags: Any, reports: Any, caller: bytes) -> Found:
    """The same from the two parts of the answer that have it."""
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
    """The RTP streams of one side."""
    for media in party.get(b"medias", ()):
        for stream in media.get(b"streams", ()):
            if b"RTP" in stream.get(b"flags", ()):
                yield stream


def reported(report: Any) -> Found:
    """What receivers have said of a stream, on the average."""
    average = report.get(b"average MOS", {})
    found: Found = {}
    for name, said in (("lost_percent", b"packet loss"), ("jitter_ms", b"jitter")):
        with suppress(KeyError, TypeError, ValueError):
            found[name] = int(average[said])
    return found


def in_all(heard: bytes, found: Found) -> Found:
    """What an engine has found, with the packets that others had before it."""
    known = found_in(heard)
    return {
        side: {**said, "packets": said["packets"] + known.get(side, {}).get("packets", 0)}
        for side, said in found.items()
    }


def found_in(heard: bytes) -> Found:
    """What a call's record says of its sound."""
    with suppress(orjson.JSONDecodeError):  # another node may have said anything
        found: Found = orjson.loads(heard or b"{}")
        return found
    return {}


def with_found(heard: bytes, found: Found) -> bytes:
    """The same as text, with what has been found out since."""
    known = found_in(heard)
    for name, said in found.items():
        known[name] = known.get(name, {}) | said if isinstance(said, dict) else said
    return orjson.dumps(known) if known else b""
