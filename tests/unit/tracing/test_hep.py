"""HEPv3 packets carry source, destination and message, but no credentials."""

from __future__ import annotations

import pytest

from proxy.sip.address import parse_address
from proxy.tracing.hep import encode_hep, redact_secrets
from tests.support.sip import hep
from tests.support.sip.wire import wire

INVITE = wire("""
INVITE sip:bob@example.com SIP/2.0
Via: SIP/2.0/UDP 192.0.2.1:5060;branch=z9hG4bK1
i: call-1@192.0.2.1
CSeq: 1 INVITE
Content-Length: 0
""")


def test_partial_and_oversized_messages_are_encoded():
    side = parse_address(b"192.0.2.1", 5060).sockaddr
    assert hep.read(encode_hep(side, side, False, 0, 1, b"BYE")).call_id == ""
    packet = encode_hep(side, side, False, 0, 1, INVITE + b"x" * 70_000)
    assert len(packet) == 65_507, "truncated to the largest datagram"
    assert hep.read(packet).message.startswith(INVITE)
    packet = encode_hep(side, side, False, 0, 1, INVITE.replace(b"call-1", b"c" * 65_400))
    assert (len(packet), hep.read(packet).call_id) == (65_507, "c" * 255)


@pytest.mark.parametrize(
    "lines",
    [
        "Authorization: Digest username=secret, response=secret",
        "PROXY-authorization :Digest secret,\r\n response=secret\r\n\tcnonce=secret",
        " Authorization: Basic secret",
        "Proxy-Authentication-Info: rspauth=secret",
        "Authorization: secret\r\nProxy-Authorization: secret",
    ],
)
def test_credentials_are_redacted(lines):
    message = b"REGISTER sip:a SIP/2.0\r\n" + lines.encode() + b"\r\nVia: here\r\n\r\n"
    redacted = redact_secrets(message)
    assert b"secret" not in redacted
    assert redacted.startswith(b"REGISTER sip:a SIP/2.0\r\n")
    assert redacted.endswith(b" left out\r\nVia: here\r\n\r\n")


def test_push_tokens_are_redacted():
    form = b"REGISTER sip:a SIP/2.0\r\nm: <sip:a@h;pn-prid=%b;ob>, <sip:b@h;PN-Tok=%b>\r\n\r\n"
    assert redact_secrets(form % (b"AA:remote&BB:voip", b"c%3AA")) == form % ((b"left-out",) * 2)


def test_digest_challenges_are_not_redacted():
    challenge = b'SIP/2.0 401 Unauthorized\r\nWWW-Authenticate: Digest nonce="1"\r\n\r\nauthor'
    assert redact_secrets(challenge) == challenge
