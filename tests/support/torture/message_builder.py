"""Builds torture messages from default headers plus their unusual parts."""

from __future__ import annotations

from typing import Any

from proxy.sip import header_ids as h
from proxy.sip.headers import parse_contacts
from proxy.sip.message import Message
from tests.support.sip.wire import wire
from tests.support.torture.case import Case

SDP = b"v=0\r\no=ann 7 7 IN IP4 192.0.2.61\r\ns=-\r\nc=IN IP4 192.0.2.61\r\nt=0 0\r\nm=audio 40000 RTP/AVP 0\r\n"
DEFAULT_HEADERS = """\
Via: SIP/2.0/UDP host7.example.net:5062;branch=z9hG4bK-{name}
Max-Forwards: 70
From: <sip:ann@example.net>;tag=f-{name}
To: <sip:ben@example.com>
Call-ID: {name}.own@host7.example.net
"""


def build_message(name: str, start_line: str, rest: str, body: bytes = b"") -> bytes:
    """Build a message with the default headers followed by `rest`."""
    return wire(start_line + "\n" + DEFAULT_HEADERS.replace("{name}", name) + rest.lstrip("\n"), body)


def make_case(
    name: str,
    section: str,
    parse_status: int,
    start_line: str,
    rest: str,
    body: bytes = b"",
    *,
    swap: tuple[str, str] = ("", ""),
    **more: Any,
) -> Case:
    """Build a `Case` with the default headers; `swap` replaces a piece of their text."""
    old, new = (text.encode() for text in swap)
    data = build_message(name, start_line, rest, body)
    if old not in data:
        raise ValueError(old)
    return Case(name, section, parse_status, data.replace(old, new, 1) if old else data, **more)


def contact(message: Message) -> bytes:
    return parse_contacts(message.headers(h.CONTACT))[0].uri


OPTIONS = "OPTIONS sip:ben@example.com SIP/2.0"
INVITE = "INVITE sip:ben@example.com SIP/2.0"
OPTIONS_CSEQ = "CSeq: 8 OPTIONS\nContent-Length: 0\n"
INVITE_CSEQ = "CSeq: 8 INVITE\nContent-Length: 0\n"
