"""Replacing a message body, however its headers are written."""

from __future__ import annotations

import pytest

from proxy.sip.body import with_body
from proxy.sip.message import parse

HEAD = [
    "INVITE sip:b@c SIP/2.0",
    "Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1",
    "From: <sip:a@b>;tag=1",
    "To: <sip:b@c>",
    "Call-ID: 1",
    "CSeq: 1 INVITE",
]


@pytest.mark.parametrize(
    ("lines", "kind", "expected"),
    [
        (["Content-Type: a/b", "Content-Length: 3"], "", ["Content-Type: a/b", "Content-Length: 5"]),
        (["l : 3", "c: a/b;", " c=d", "X: l: 3"], "e/f", ["l: 5", "c: e/f", "X: l: 3"]),
        (["c: a/b;", " c=d"], "", ["c: a/b;", " c=d", "Content-Length: 5"]),
        ([], "e/f", ["Content-Length: 5", "Content-Type: e/f"]),
        (["Content-Length:", "\t3", "X: 1"], "", ["Content-Length: 5", "X: 1"]),
    ],
)
def test_replacing_the_body_keeps_the_header_order(lines, kind, expected):
    message = parse("\r\n".join(["", *HEAD, *lines, "", "old"]).encode())
    changed = with_body(message, b"other", kind.encode())
    assert changed.data.decode().split("\r\n") == [*HEAD, *expected, "", "other"]
    assert changed.body == b"other"
