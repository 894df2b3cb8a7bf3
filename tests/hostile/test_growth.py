"""Reading takes time that grows with the size, no faster: else one datagram stops a worker.

What is compared is the time of a small input with that of a large one, whatever the machine.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

import pytest

from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.sip.digest_client import parse as parse_challenge
from proxy.sip.message import parse
from proxy.sip.parse_error_response import refusal
from proxy.sip.sdp import read_description

SMALL = 8_400  # too long for a header line, as the large one is
TIMES = 7  # as large
AT_MOST = 3 * TIMES  # as long; what grows with the square takes TIMES * TIMES
SOURCE = Address.parse(b"198.51.100.66", 40_000)


def message(line: bytes, body: bytes = b"") -> bytes:
    lines = [
        b"INVITE sip:bob@example.com SIP/2.0",
        b"Via: SIP/2.0/UDP 192.0.2.66:5060;branch=z9hG4bK1",
        b"From: <sip:mallory@example.com>;tag=1",
        b"To: <sip:bob@example.com>",
        b"Call-ID: 1",
        b"CSeq: 1 INVITE",
        line,
        b"Content-Length: %d" % len(body),
    ]
    return b"\r\n".join([*lines, b"", body])


def take(data: bytes) -> None:
    """Read a message, or say why not."""
    try:
        read_description(parse(data))
    except BadMessage as error:
        refusal(data, error, SOURCE)


def described(body: bytes, kind: bytes = b"application/sdp") -> bytes:
    return message(b"Content-Type: " + kind, body)


def codecs(size: int) -> bytes:
    half = size // 2
    names = b"a=rtpmap:96 opus/48000\n" * (half // 23)
    return described(b"m=audio 4000 RTP/AVP" + b" 96" * (half // 3) + b"\n" + names)


INPUTS: dict[str, tuple[Callable[[bytes], object], Callable[[int], bytes]]] = {
    "white space": (take, lambda size: message(b"Subject: a" + b"\t" * size + b"b")),
    "folds": (take, lambda size: message(b"Subject: a" + b"\r\n b" * (size // 4))),
    "quoted pairs": (take, lambda size: message(b'Subject: "' + b"\\\1" * (size // 2) + b'"')),
    "codecs": (take, codecs),
    "streams": (take, lambda size: described(b"m=audio 1 RTP/AVP 1\n" * (size // 20))),
    "parts": (
        take,
        lambda size: described(b"--x\r\n" * (size // 5), b"multipart/mixed;boundary=x"),
    ),
    "a challenge's name": (parse_challenge, lambda size: b"Digest " + b"a" * size),
    "a challenge's space": (parse_challenge, lambda size: b"Digest a" + b"\t" * size),
}


def seconds(read: Callable[[bytes], object], data: bytes) -> float:
    """The shortest time of some."""
    times = []
    for _ in range(5):
        before = time.thread_time()
        with suppress(BadMessage):
            read(data)
        times.append(time.thread_time() - before)
    return min(times)


@pytest.mark.parametrize("name", INPUTS)
def test_time_grows_with_the_size(name):
    read, made = INPUTS[name]
    assert seconds(read, made(TIMES * SMALL)) < AT_MOST * seconds(read, made(SMALL))
