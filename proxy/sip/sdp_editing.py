"""Removal of codecs and rejection of media streams in SDP text (RFC 4566, RFC 3264)."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from proxy.sip.sdp import STATIC_PAYLOAD_TYPES
from proxy.sip.sdp_streams import split_sections

# Payload formats that accompany a codec; a stream with only these carries no media.
NON_CODEC_PAYLOAD_FORMATS: Final = frozenset({"TELEPHONE-EVENT", "CN", "RTX", "RED", "ULPFEC"})
_MEDIA_LINE_PATTERN: Final = re.compile(r"m=(\S+) +(\S+) +(\S+)([^\r\n]*)")
# These three begin with a literal instead of "^", because the search is then several times faster.
_RTPMAP_PATTERN: Final = re.compile(r"\na=rtpmap:(\d+) +([^/\s]+)")
_RTX_FMTP_PATTERN: Final = re.compile(r"\na=fmtp:(\d+) [^\r\n]*\bapt=(\d+)")  # RFC 4588 §8.1
_FORMAT_ATTRIBUTE_PATTERN: Final = re.compile(r"a=(?<=\na=)(?:rtpmap|fmtp|rtcp-fb):(\d+)\b[^\n]*\n?")
_FEEDBACK_ATTRIBUTE_PATTERN: Final = re.compile(r"(?m)^a=(?:rtcp-fb|rtcp-rsize|extmap)\b[^\n]*\n")
_VIDEO_REPAIR_FORMATS: Final = ("RTX", "RED", "ULPFEC", "FLEXFEC-03")


def filter_codecs(sdp: str, media: str, is_wanted: Callable[[str], bool]) -> str | None:
    """Return the SDP without the unwanted codecs of its active RTP streams of type `media`.

    `is_wanted` gets each codec name in upper case. An empty `media` selects all streams. The
    result is None if a stream would be left without a codec.
    """
    sections = [each.decode("utf-8", "surrogatepass") for each in split_sections(sdp.encode("utf-8", "surrogatepass"))]
    for index, section in enumerate(sections):
        line = _MEDIA_LINE_PATTERN.match(section)
        if line is None or media not in ("", line[1]) or line[2] == "0" or "RTP" not in line[3]:
            continue
        filtered = _filter_section(section, line, is_wanted)
        if filtered is None:
            return None
        sections[index] = filtered
    return "".join(sections)


def _filter_section(section: str, line: re.Match[str], is_wanted: Callable[[str], bool]) -> str | None:
    names = STATIC_PAYLOAD_TYPES | {key: name.upper() for key, name in _RTPMAP_PATTERN.findall(section)}
    formats = line[4].split()
    removed = {item for item in formats if not is_wanted(names.get(item, item))}
    removed |= {rtx for rtx, original in _RTX_FMTP_PATTERN.findall(section) if original in removed}
    if not removed:
        return section
    remaining = [item for item in formats if item not in removed]
    if all(names.get(item) in NON_CODEC_PAYLOAD_FORMATS for item in remaining):
        return None
    attributes = _FORMAT_ATTRIBUTE_PATTERN.sub(
        lambda attribute: "" if attribute[1] in removed else attribute[0], section[line.end() :]
    )
    return " ".join([section[: line.end(3)], *remaining]) + attributes


def without_rtp_feedback(sdp: str) -> str:
    """Return the SDP without RTCP feedback (RFC 4585), header extensions and the repair formats of video."""
    sdp = _FEEDBACK_ATTRIBUTE_PATTERN.sub("", sdp)
    return filter_codecs(sdp, "video", lambda name: name not in _VIDEO_REPAIR_FORMATS) or sdp


def disable_media_streams(sdp: str, media_type: str) -> str:
    """Return the SDP with port 0 in each stream of type `media_type`.

    The m= lines stay, because an answer must have as many as its offer (RFC 3264 §6).
    """
    return re.sub(rf"(?m)^(m={re.escape(media_type)} +)\S+", r"\g<1>0", sdp)
