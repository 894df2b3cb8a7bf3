"""Parses inputs of the sizes on the command line. Each call of `getppid` makes Callgrind write its count so far."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from contextlib import suppress

from proxy.errors import BadMessage
from proxy.sip.address import Address
from proxy.sip.digest_client import parse_challenge
from proxy.sip.message import parse
from proxy.sip.parse_error_response import build_parse_error_response
from proxy.sip.sdp import parse_message_sdp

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


def parse_or_reject(data: bytes) -> None:
    """Parse a message and its SDP, or build the error response."""
    try:
        parse_message_sdp(parse(data))
    except BadMessage as error:
        build_parse_error_response(data, error, SOURCE)


def message_with_body(body: bytes, kind: bytes = b"application/sdp") -> bytes:
    return message(b"Content-Type: " + kind, body)


def codecs(size: int) -> bytes:
    half = size // 2
    names = b"a=rtpmap:96 opus/48000\n" * (half // 23)
    return message_with_body(b"m=audio 4000 RTP/AVP" + b" 96" * (half // 3) + b"\n" + names)


INPUTS: dict[str, tuple[Callable[[bytes], object], Callable[[int], bytes]]] = {
    "white space": (parse_or_reject, lambda size: message(b"Subject: a" + b"\t" * size + b"b")),
    "folds": (parse_or_reject, lambda size: message(b"Subject: a" + b"\r\n b" * (size // 4))),
    "quoted pairs": (parse_or_reject, lambda size: message(b'Subject: "' + b"\\\1" * (size // 2) + b'"')),
    "codecs": (parse_or_reject, codecs),
    "streams": (parse_or_reject, lambda size: message_with_body(b"m=audio 1 RTP/AVP 1\n" * (size // 20))),
    "parts": (parse_or_reject, lambda size: message_with_body(b"--x\r\n" * (size // 5), b"multipart/mixed;boundary=x")),
    "a challenge's name": (parse_challenge, lambda size: b"Digest " + b"a" * size),
    "a challenge's space": (parse_challenge, lambda size: b"Digest a" + b"\t" * size),
}


def main() -> None:
    gc.disable()
    for read, build in INPUTS.values():
        for data in map(build, map(int, sys.argv[1:])):
            for _ in range(2):  # the first run also fills caches
                with suppress(BadMessage):
                    read(data)
                os.getppid()


if __name__ == "__main__":
    main()
