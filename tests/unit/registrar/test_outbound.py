"""The registrar confirms SIP Outbound with `Require: outbound` (RFC 5626 §6)."""

from __future__ import annotations

import pytest

FLOW = b'Contact: <sip:alice@198.51.100.7>;+sip.instance="<urn:uuid:1>";reg-id=1'
SUPPORTED = b"Supported: path, Outbound"
PROXIED = b"Via: SIP/2.0/UDP 10.0.0.7;branch=z9hG4bKphone"


@pytest.mark.parametrize(
    ("lines", "is_confirmed"),
    [
        ((FLOW, SUPPORTED), True),
        ((FLOW, b"Require: outbound"), True),
        ((FLOW, SUPPORTED, PROXIED, b"Path: <sip:198.51.100.7;lr;ob>"), True),
        ((FLOW, SUPPORTED, PROXIED, b"Path: <sip:198.51.100.7;lr>"), False),
        ((FLOW, SUPPORTED, PROXIED), False),
        ((FLOW,), False),
        ((FLOW.removesuffix(b";reg-id=1"), SUPPORTED), False),
    ],
)
def test_registration_and_refresh_confirm_outbound(registrar, lines, is_confirmed):
    for cseq in (1, 2):
        result = registrar.register(*lines, cseq=cseq)
        assert (result.status, b"Require: outbound\r\n" in result.headers) == (200, is_confirmed)


def test_flow_of_another_phone_confirms_nothing(registrar):
    registrar.register(FLOW, SUPPORTED)
    result = registrar.register(b"Contact: <sip:alice@198.51.100.8>", SUPPORTED, call_id=b"other")
    assert (result.status, b"Require" in result.headers) == (200, False)
