"""The SDP between the media relay, which has one subscription per party, and the recorder, which has one session."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.sip.sdp_narrowing import with_codec_of
from proxy.sip.sdp_streams import split_sections

_CRYPTO_LINE: Final = re.compile(rb"(?m)^a=crypto:(\d+) (\S+) inline:([A-Za-z0-9+/]+)[^\n]*\n?")
_CONNECTION_LINE: Final = re.compile(rb"(?m)^c=(IN IP[46] \S+)")
_ORIGIN_VERSION: Final = re.compile(rb"(?m)^(o=\S+ \d+) \d+")
_PAYLOAD_TYPES: Final = {"PCMA": 8, "PCMU": 0}
# The relay also offers suites without encryption.
_SUITES: Final = (
    *(b"AEAD_AES_256_GCM", b"AEAD_AES_128_GCM", b"AES_256_CM_HMAC_SHA1_80"),
    *(b"AES_CM_128_HMAC_SHA1_80", b"AES_CM_128_HMAC_SHA1_32"),
)


def list_keys(sdps: Iterable[bytes]) -> set[bytes]:
    """Return the SDES keys in some SDPs."""
    return {key for sdp in sdps for _, _, key in _CRYPTO_LINE.findall(sdp)}


def build_offer(relay_offers: Sequence[bytes], first_codec: str, secret_keys: set[bytes]) -> bytes:
    """Return the offer for a recorder, with one labelled stream per offer of the relay; empty if one is unusable.

    The relay repeats a party's own key for the suite that this party uses, so that suite is left out (RFC 7866 §12.2).
    Its streams are `inactive` while the call is on hold, which a recorder might take for the end.
    """
    codecs = sorted(_PAYLOAD_TYPES, key=lambda name: name != first_codec)
    formats = " ".join(str(_PAYLOAD_TYPES[name]) for name in codecs)
    rtpmaps = "".join(f"a=rtpmap:{_PAYLOAD_TYPES[name]} {name}/8000\r\n" for name in codecs)
    connection, sections = _CONNECTION_LINE.search(relay_offers[0]), []
    for label, offer in enumerate(relay_offers, 1):
        stream, section = _find_audio(offer)
        if connection is None or stream < 0:
            return b""
        audio = parse_sdp(offer).streams[stream]
        lines = [
            each[0] for each in _CRYPTO_LINE.finditer(section) if each[2] in _SUITES and each[3] not in secret_keys
        ]
        if "SAVP" in audio.protocol and not lines:
            return b""
        sections += [f"m=audio {audio.port} {audio.protocol} {formats}\r\n{rtpmaps}".encode(), *lines]
        sections.append(b"a=sendonly\r\na=label:%d\r\n" % label)
    assert connection is not None
    head = b"v=0\r\no=- 1 1 %b\r\ns=-\r\nc=%b\r\nt=0 0\r\n" % (connection[1], connection[1])
    return head + b"".join(sections)


def _find_audio(sdp: bytes) -> tuple[int, bytes]:
    """Return the index and the section of the first audio stream; the index is -1 if there is none."""
    streams = zip(parse_sdp(sdp).streams, split_sections(sdp)[1:], strict=False)
    found = ((index, text) for index, (each, text) in enumerate(streams) if each.kind == "audio" and each.port)
    return next(found, (-1, b""))


def find_first_codec(sdp: bytes) -> str:
    """Return the name of an SDP's first codec; empty if there is none."""
    return next(iter(parse_sdp(sdp).codecs), "")


def with_version(offer: bytes, version: int) -> bytes:
    """Return an SDP of `build_offer` with another version in its o= line."""
    return _ORIGIN_VERSION.sub(rb"\1 %d" % version, offer)


def as_inactive(offer: bytes) -> bytes:
    """Return an SDP of `build_offer` that announces a pause (RFC 7866 §7.1.1.1)."""
    return offer.replace(b"a=sendonly", b"a=inactive")


def is_inactive(offer: bytes) -> bool:
    """Return True for an SDP of `as_inactive`."""
    return b"a=inactive" in offer


def as_null_answer(relay_offer: bytes) -> bytes:
    """Return an answer to the relay that has no address to send to."""
    return as_inactive(_CONNECTION_LINE.sub(b"c=IN IP4 0.0.0.0", relay_offer))


def is_acceptable(recorder_sdp: bytes, offer: bytes) -> bool:
    """Return True if a recorder takes every stream, with an offered codec and the offered encryption."""
    accepted, offered = parse_sdp(recorder_sdp).streams, parse_sdp(offer).streams
    sections = [split_sections(sdp)[1:] for sdp in (recorder_sdp, offer)]
    if not len(accepted) == len(offered) == len(sections[0]):
        return False
    return all(
        theirs.port
        and theirs.protocol == ours.protocol
        and not _PAYLOAD_TYPES.keys().isdisjoint(theirs.codecs)
        and ("SAVP" not in ours.protocol or _find_common_suite(*pair))
        for theirs, ours, *pair in zip(accepted, offered, *sections, strict=True)
    )


def is_receiving(recorder_sdp: bytes) -> bool:
    """Return False if the recorder has paused the recording itself."""
    streams = parse_sdp(recorder_sdp).streams
    return all("recv" in each.direction and each.address not in NULL_ADDRESSES for each in streams)


def _find_common_suite(recorder_section: bytes, section: bytes) -> bytes:
    offered = {suite for _, suite, _ in _CRYPTO_LINE.findall(section)}
    return next((suite for _, suite, _ in _CRYPTO_LINE.findall(recorder_section) if suite in offered), b"")


def _keep_suite(section: bytes, suite: bytes, tagged_like: bytes) -> bytes:
    """Return a section with only the crypto line of `suite`, under the tag that it has in another section."""
    tags = {name: tag for tag, name, _ in _CRYPTO_LINE.findall(tagged_like)}

    def replace(line: re.Match[bytes]) -> bytes:
        return line[0].replace(line[1], tags[suite], 1) if line[2] == suite else b""

    return _CRYPTO_LINE.sub(replace, section) if suite else section


def with_agreed_suites(offer: bytes, recorder_sdp: bytes, is_answer: bool = False) -> bytes:
    """Return an SDP of `build_offer` with only the recorder's crypto suite, in each stream that still has that.

    With `is_answer`, it has the tags of the recorder's offer and only its codec.
    """
    head, *sections = split_sections(offer)
    for index, theirs in enumerate(split_sections(recorder_sdp)[1 : 1 + len(sections)]):
        ours = sections[index]
        sections[index] = _keep_suite(ours, _find_common_suite(theirs, ours), theirs if is_answer else ours)
    narrowed = head + b"".join(sections)
    return with_codec_of(narrowed, recorder_sdp) if is_answer else narrowed


def split_answer(recorder_sdp: bytes, offer: bytes, relay_offers: Sequence[bytes]) -> list[bytes]:
    """Return the answer to each offer of the relay. It has one codec, which the recorder thus gets throughout."""
    head, *sections = split_sections(recorder_sdp.rstrip() + b"\r\n")
    answers = []
    for theirs, ours, relay_offer in zip(sections, split_sections(offer)[1:], relay_offers, strict=True):
        audio = _keep_suite(theirs, _find_common_suite(theirs, ours), ours)
        others = [b"m=%b 0 RTP/AVP 0\r\n" % each.kind.encode() for each in parse_sdp(relay_offer).streams]
        others[_find_audio(relay_offer)[0]] = audio
        codec = next(name for name in parse_sdp(head + audio).codecs if name in _PAYLOAD_TYPES)
        answers.append(
            with_codec_of(head + b"".join(others), b"v=0\r\nm=audio 9 RTP/AVP %d\r\n" % _PAYLOAD_TYPES[codec])
        )
    return answers
