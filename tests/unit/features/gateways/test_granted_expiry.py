"""Tests for reading the granted expiry from a registrar's 200 response."""

from __future__ import annotations

import pytest

from proxy.features.gateways.registration import granted_expires
from proxy.sip.message import parse

OUR_CONTACT, OTHER_CONTACT = "<sip:us@192.0.2.100:5060>", "<sip:us@192.0.2.9>"


@pytest.mark.parametrize(
    ("lines", "seconds"),
    [
        ([f"Contact: {OUR_CONTACT};expires=60"], 60),
        ([f"Contact: {OTHER_CONTACT};expires=3000, <sip:us@192.0.2.100>;expires=60"], 60),
        ([f"Contact: {OUR_CONTACT};expires=4294967295"], 2**32 - 1),
        ([f"Contact: {OTHER_CONTACT};expires=3000, {OUR_CONTACT};expires=60"], 60),
        (["Contact: <sip:us@192.0.2.100:5070>;expires=3000", f"Contact: {OUR_CONTACT};expires=60"], 60),
        (["Contact: <sip:they@192.0.2.100>;expires=3000", f"Contact: {OUR_CONTACT};expires=60"], 60),
        (["Contact: <sip:they@>;expires=3000", f"Contact: {OUR_CONTACT};expires=60"], 60),
        ([f"Contact: {OUR_CONTACT};expires=60", f"Contact: {OUR_CONTACT[:-1]};line=old>;expires=3000"], 60),
        ([f"Contact: {OTHER_CONTACT};expires=70"], 70),  # a single Contact, rewritten by the registrar
        ([f"Contact: {OTHER_CONTACT};expires=70", f"Contact: {OTHER_CONTACT};expires=80"], 600),
        ([f"Contact: {OUR_CONTACT}", "Expires: 90"], 90),
        ([f"Contact: {OUR_CONTACT};expires=0", "Expires: 90"], 0),
        ([f"Contact: {OUR_CONTACT};expires=99999999999"], 0),  # out of range
        ([f"Contact: {OUR_CONTACT};expires=soon", "Expires: 90"], 90),
        ([f"Contact: {OUR_CONTACT}", "Expires: later"], 600),
        ([f"Contact: {OUR_CONTACT[:-1]};expires=60", "Expires: 90"], 90),  # malformed Contact
        ([], 600),
    ],
)
def test_granted_expiry_is_parsed(lines, seconds):
    head = ["SIP/2.0 200 OK", "Via: SIP/2.0/UDP 192.0.2.100;branch=z9hG4bK1", "CSeq: 1 REGISTER"]
    head += ["From: <sip:us@a>;tag=1", "To: <sip:us@a>;tag=2", "Call-ID: 1", *lines]
    response = parse("\r\n".join([*head, "", ""]).encode())
    for our_uri in (b"sip:us@192.0.2.100:5060", b"sip:us@192.0.2.100"):
        assert granted_expires(response, our_uri, 600) == seconds
