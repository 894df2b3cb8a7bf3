"""The SDP between the media relay, which has one subscription per party, and the recorder, which has one session."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from proxy.sip.sdp import NULL_ADDRESSES, parse_sdp
from proxy.sip.sdp_narrowing import with_codec_of
from proxy.sip.sdp_streams import split_sections

_CRYPTO_LINE: Final = re.compile(rb"(?m)^a=crypto:(\d+) (\S+) inline:([A-Za-z0-9+/]+)[^\n]*\n?")
_CONNECTION_LINE: Final = re.compile(rb"(?m)^c=(IN IP[46] \S+)")
_ORIGIN_LINE: Final = re.compile(rb"(?m)^o=.*")
_ORIGIN_VERSION: Final = re.compile(rb"(?m)^(o=\S+ \d+) \d+")
_PORT: Final = re.compile(rb"^(m=\S+) \d+")
_PAYLOAD_TYPES: Final = {"PCMA": 8, "PCMU": 0}
# The suites that a recorder is offered, with the length of key and salt.
_KEY_BYTES_BY_SUITE: Final = {
    b"AES_CM_128_HMAC_SHA1_80": 30,
    b"AEAD_AES_256_GCM": 44,
    b"AEAD_AES_128_GCM": 28,
    b"AES_256_CM_HMAC_SHA1_80": 46,
    b"AES_CM_128_HMAC_SHA1_32": 30,
}
DEFAULT_SUITE: Final = b"AES_CM_128_HMAC_SHA1_80"  # every SRTP implementation has it (RFC 3711 §5)
_STREAM_COUNT: Final = 2
_REJECTED_SECTION: Final = b"m=audio 0 RTP/AVP 0\r\n"


def list_keys(sdps: Iterable[bytes], ignored_suites: Sequence[bytes] = ()) -> set[bytes]:
    """Return the SDES keys in some SDPs, except those of some crypto suites."""
    return {key for sdp in sdps for _, suite, key in _CRYPTO_LINE.findall(sdp) if suite not in ignored_suites}


def list_suites(sdp: bytes) -> list[bytes]:
    """Return the crypto suites in an SDP or in one of its sections."""
    return [suite for _, suite, _ in _CRYPTO_LINE.findall(sdp)]


@lru_cache(maxsize=256)  # one step reads the same SDPs several times
def find_address(sdp: bytes) -> str:
    """Return the address of an SDP's first audio stream that has one; empty if there is none."""
    addresses = (each.address for each in parse_sdp(sdp).streams if each.kind == "audio" and each.port)
    return next((address for address in addresses if address not in NULL_ADDRESSES), "")


def build_offer(relay_offers: Sequence[bytes], first_codec: str, secret_keys: set[bytes]) -> bytes:
    """Return the offer for a recorder, with one labelled stream per offer of the relay; empty if one is unusable.

    No key of a party may reach the recorder (RFC 7866 §12.2), so an offer with one of the `secret_keys` is unusable.
    The relay's streams are `inactive` while the call is on hold, which a recorder might take for the end.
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
        crypto = _CRYPTO_LINE.search(section)
        if "SAVP" in audio.protocol and (crypto is None or crypto[3] in secret_keys):
            return b""
        lines = [] if crypto is None else [crypto[0], *_list_alternatives(crypto[2], crypto[3])]
        sections += [f"m=audio {audio.port} {audio.protocol} {formats}\r\n{rtpmaps}".encode(), *lines]
        sections.append(b"a=sendonly\r\na=label:%d\r\n" % label)
    assert connection is not None
    head = b"v=0\r\no=- 1 1 %b\r\ns=-\r\nc=%b\r\nt=0 0\r\n" % (connection[1], connection[1])
    return head + b"".join(sections)


def _list_alternatives(suite: bytes, key: bytes) -> list[bytes]:
    """Return the crypto lines for the suites other than the one that a subscription has, whose tag is 1.

    The relay makes a key for only one suite, so these keys are stand-ins that encrypt nothing. A recorder that selects
    one gets a re-INVITE with a real key for its suite.
    """
    lines = []
    for tag, other in enumerate((each for each in _KEY_BYTES_BY_SUITE if each != suite), 2):
        stand_in = blake2b(other + key, digest_size=_KEY_BYTES_BY_SUITE[other]).digest()
        lines.append(b"a=crypto:%d %b inline:%b\r\n" % (tag, other, b64encode(stand_in)))
    return lines


def _find_audio(sdp: bytes) -> tuple[int, bytes]:
    """Return the index and the section of the first audio stream; the index is -1 if there is none."""
    streams = zip(parse_sdp(sdp).streams, split_sections(sdp)[1:], strict=False)
    found = ((index, text) for index, (each, text) in enumerate(streams) if each.kind == "audio" and each.port)
    return next(found, (-1, b""))


def find_first_codec(sdp: bytes) -> str:
    """Return the name of the first codec of an SDP's audio; empty if there is none."""
    codecs = (name for each in parse_sdp(sdp).streams if each.kind == "audio" and each.port for name in each.codecs)
    return next(codecs, "")


def with_version(offer: bytes, version: int) -> bytes:
    """Return an SDP of `build_offer` with another version in its o= line."""
    return _ORIGIN_VERSION.sub(rb"\1 %d" % version, offer)


def with_origin_of(offer: bytes, earlier: bytes) -> bytes:
    """Return an SDP with the o= line of an earlier one, which must stay if the relay changes (RFC 3264 §8)."""
    origin = _ORIGIN_LINE.search(earlier)
    return offer if origin is None else _ORIGIN_LINE.sub(lambda _: origin[0], offer)


def as_inactive(offer: bytes) -> bytes:
    """Return an SDP of `build_offer` that announces a pause (RFC 7866 §7.1.1.1)."""
    return offer.replace(b"a=sendonly", b"a=inactive")


def is_inactive(offer: bytes) -> bool:
    """Return True for an SDP of `as_inactive`."""
    return b"a=inactive" in offer


def build_placeholder(relay_offer: bytes, family: str, suite: bytes) -> bytes:
    """Return an SDP for a subscription that has an address family and a crypto suite, but no address to send to.

    An empty `suite` means plain RTP. The key is that of packets from the recorder, which the relay never accepts.
    """
    connection = b"IN IP6 ::" if family == "IP6" else b"IN IP4 0.0.0.0"
    audio = b"m=audio 1024 %b 8 0\r\na=inactive\r\n" % (b"RTP/SAVP" if suite else b"RTP/AVP")
    if suite:
        audio += b"a=crypto:1 %b inline:%b\r\n" % (suite, b64encode(bytes(_KEY_BYTES_BY_SUITE[suite])))
    head = b"v=0\r\no=- 1 1 %b\r\ns=-\r\nc=%b\r\nt=0 0\r\n" % (connection, connection)
    return head + _with_other_streams_rejected(audio, relay_offer)


def _with_other_streams_rejected(audio: bytes, source_sdp: bytes) -> bytes:
    """Return an audio section in the place that it has in a party's SDP, after rejections of the earlier streams."""
    earlier = parse_sdp(source_sdp).streams[: max(_find_audio(source_sdp)[0], 0)]
    return b"".join(b"m=%b 0 RTP/AVP 0\r\n" % each.kind.encode() for each in earlier) + audio


def with_both_streams(recorder_sdp: bytes) -> bytes:
    """Return a recorder's SDP with a rejected stream in place of one that it has left out, against RFC 3264 §6."""
    head, *sections = split_sections(recorder_sdp.rstrip() + b"\r\n")
    if len(sections) != 1:
        return recorder_sdp
    sections.insert(0 if b"a=label:2" in sections[0] else 1, _REJECTED_SECTION)
    return head + b"".join(sections)


def is_acceptable(recorder_sdp: bytes, offer: bytes) -> bool:
    """Return True if a recorder takes at least one stream, each with an offered codec and the offered encryption."""
    accepted, offered = parse_sdp(recorder_sdp).streams, parse_sdp(offer).streams
    sections = [split_sections(sdp)[1:] for sdp in (recorder_sdp, offer)]
    if not len(accepted) == len(offered) == len(sections[0]) or not any(each.port for each in accepted):
        return False
    return all(
        theirs.protocol == ours.protocol
        and not _PAYLOAD_TYPES.keys().isdisjoint(theirs.codecs)
        and ("SAVP" not in ours.protocol or _find_common_suite(*pair))
        for theirs, ours, *pair in zip(accepted, offered, *sections, strict=True)
        if theirs.port
    )


def list_unsent_streams(recorder_sdp: bytes) -> bytes:
    """Return the indexes of the streams that a recorder has rejected or paused, one per byte."""
    return bytes(
        index
        for index, each in enumerate(parse_sdp(recorder_sdp).streams)
        if not each.port or "recv" not in each.direction or each.address in NULL_ADDRESSES
    )


def is_receiving(recorder_sdp: bytes) -> bool:
    """Return False if a recorder wants no stream, because it has paused the recording itself."""
    return len(list_unsent_streams(recorder_sdp)) < _STREAM_COUNT


def list_agreed_suites(own_sdp: bytes) -> list[bytes]:
    """Return for each stream the crypto suite that the recorder has selected, or else the default."""
    offered = [list_suites(section) for section in split_sections(own_sdp)[1:]] or [[]] * _STREAM_COUNT
    return [suites[0] if len(suites) == 1 else DEFAULT_SUITE for suites in offered]


def _find_common_suite(recorder_section: bytes, section: bytes) -> bytes:
    offered = {suite for _, suite, _ in _CRYPTO_LINE.findall(section)}
    return next((suite for _, suite, _ in _CRYPTO_LINE.findall(recorder_section) if suite in offered), b"")


def _keep_suite(section: bytes, suite: bytes, tagged_like: bytes) -> bytes:
    """Return a section with only the crypto line of `suite`, under the tag that it has in another section."""
    tags = {name: tag for tag, name, _ in _CRYPTO_LINE.findall(tagged_like)}

    def replace(line: re.Match[bytes]) -> bytes:
        return line[0].replace(line[1], tags[suite], 1) if line[2] == suite else b""

    return _CRYPTO_LINE.sub(replace, section) if suite else section


def with_agreed_suites(offer: bytes, recorder_sdp: bytes) -> bytes:
    """Return an SDP of `build_offer` with only the recorder's crypto suite, in each stream that still has that."""
    head, *sections = split_sections(offer)
    for index, theirs in enumerate(split_sections(recorder_sdp)[1 : 1 + len(sections)]):
        ours = sections[index]
        sections[index] = _keep_suite(ours, _find_common_suite(theirs, ours), ours)
    return head + b"".join(sections)


def build_answer(own_sdp: bytes, recorder_offer: bytes) -> bytes:
    """Return the answer to an acceptable offer of the recorder, with its crypto tags, codecs and rejected streams."""
    head, *sections = split_sections(own_sdp)
    their_head, *their_sections = split_sections(recorder_offer.rstrip() + b"\r\n")
    unsent, answer = list_unsent_streams(recorder_offer), head
    for index, (ours, theirs) in enumerate(zip(sections, their_sections, strict=True)):
        if not parse_sdp(their_head + theirs).streams[0].port:
            answer += _PORT.sub(rb"\1 0", ours)
            continue
        section = _with_codec(_keep_suite(ours, _find_common_suite(theirs, ours), theirs), their_head + theirs)
        answer += as_inactive(section) if index in unsent else section
    return answer


def _with_codec(section: bytes, recorder_stream: bytes) -> bytes:
    """Return a media section with only the first G.711 codec of an SDP that has one of the recorder's streams."""
    codec = next(name for name in parse_sdp(recorder_stream).codecs if name in _PAYLOAD_TYPES)
    narrowed = with_codec_of(b"v=0\r\n" + section, b"v=0\r\nm=audio 9 RTP/AVP %d\r\n" % _PAYLOAD_TYPES[codec])
    return narrowed.removeprefix(b"v=0\r\n")


def split_answer(recorder_sdp: bytes, offer: bytes, source_sdps: Sequence[bytes]) -> dict[int, bytes]:
    """Return the answer to the relay for each stream that the recorder takes, by its index.

    An answer has one codec, which the recorder thus gets throughout.
    """
    head, *sections = split_sections(recorder_sdp.rstrip() + b"\r\n")
    unsent, answers = list_unsent_streams(recorder_sdp), {}
    for index, (theirs, ours) in enumerate(zip(sections, split_sections(offer)[1:], strict=True)):
        if index not in unsent:
            audio = _with_codec(_keep_suite(theirs, _find_common_suite(theirs, ours), ours), head + theirs)
            answers[index] = head + _with_other_streams_rejected(audio, source_sdps[index])
    return answers
