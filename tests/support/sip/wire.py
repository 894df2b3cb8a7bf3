"""Helpers that build SIP messages from text and parse them in full."""

from __future__ import annotations

import hashlib

from proxy.sip import header_ids as h
from proxy.sip.headers import parse_contacts, parse_expires, parse_routes, parse_via
from proxy.sip.message import Message, parse
from proxy.sip.uri import aor_key, parse_uri


def wire(text: str, body: bytes = b"") -> bytes:
    """Encode text as a datagram: CRLF line ends, Latin-1, and the body size for {length}."""
    head = text.lstrip("\n").replace("{length}", str(len(body))).replace("\n", "\r\n")
    return head.encode("latin-1") + b"\r\n" + body


def parse_fully(data: bytes) -> Message:
    """Parse a message, including every header that routing and registration use."""
    message = parse(data)
    for via in message.values(h.VIA):
        parse_via(via)
    for address in (message.from_addr, message.to_addr):
        aor_key(parse_uri(address.uri))
    for number in (h.ROUTE, h.RECORD_ROUTE, h.PATH):
        for route in parse_routes(message.headers(number)):
            parse_uri(route.uri)
    for contact in parse_contacts(message.headers(h.CONTACT)):
        if not contact.is_wildcard:
            parse_uri(contact.uri)
    expires = message.header(h.EXPIRES)
    if expires is not None:
        parse_expires(expires)
    if message.is_request:
        aor_key(message.uri)
    return message


def md5_hex_digest(text):
    return hashlib.md5(text.encode()).hexdigest()
