"""Reduces an offer in an established session to the codecs and crypto suites that are in use."""

from __future__ import annotations

import re
from typing import Final

from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_editing import NON_CODEC_PAYLOAD_FORMATS, filter_codecs
from proxy.sip.sdp_streams import split_sections

_CRYPTO_LINE_PATTERN: Final = re.compile(rb"(?m)^a=crypto:\d+ +(\S+)[^\n]*\n?")


def with_codec_of(offer: bytes, answer: bytes) -> bytes:
    """Return an offer with only the first audio codec of an earlier answer; unchanged if it lacks that codec.

    A party that is offered several picks its own favourite, while its peer keeps sending and expecting another.
    """
    streams = [stream for stream in parse_sdp(answer).streams if stream.kind == "audio" and stream.port]
    used = {next((name for name in each.codecs if name not in NON_CODEC_PAYLOAD_FORMATS), "") for each in streams}
    kept = used | NON_CODEC_PAYLOAD_FORMATS
    narrowed = filter_codecs(offer.decode("latin-1"), "audio", kept.__contains__)
    return offer if narrowed is None else narrowed.encode("latin-1")


def with_crypto_suite_of(offer: bytes, *exchanged: bytes) -> bytes:
    """Return an offer with only the SDES suites that the last offer and answer have in common, in each stream.

    A media relay offers all that it knows, which no longer fits into a UDP packet.
    """
    if b"a=crypto:" not in offer:
        return offer
    suites = [set(_CRYPTO_LINE_PATTERN.findall(sdp)) for sdp in exchanged if b"a=crypto:" in sdp]
    used = set.intersection(*suites) if suites else set()
    return b"".join(
        _CRYPTO_LINE_PATTERN.sub(lambda line: line[0] if line[1] in used else b"", section)
        if used.intersection(_CRYPTO_LINE_PATTERN.findall(section))
        else section
        for section in split_sections(offer)
    )
