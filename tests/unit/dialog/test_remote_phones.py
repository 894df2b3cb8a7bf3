"""Tests for the address that a CDR reports for a phone at another site."""

import pytest

from proxy.dialog.legs.remote_phones import RemotePhone, encode_remote_phones, find_remote_address

HOME, CONTACT = b"192.0.2.10:5060", b"sip:bob@10.0.0.7:5060"
FIELD = encode_remote_phones([RemotePhone(HOME, b"198.51.100.1:4000", CONTACT)])
ROUTE = b"<sip:192.0.2.10;lr;callee=%b~0123456789abcdef>"


@pytest.mark.parametrize(
    ("destination", "contact", "routes", "address"),
    [
        (HOME, CONTACT + b";ob", ROUTE % b"198.51.100.1:9", b"198.51.100.1:4000"),
        (HOME, b"sip:bob@10.0.0.8:5060", ROUTE % b"198.51.100.2:4001", b"198.51.100.2:4001"),
        (HOME, b"sip:bob@10.0.0.8:5060", ROUTE % b"[2001:db8::1]:4001~transport+tls", b"[2001:db8::1]:4001"),
        (HOME, b"sip:bob@10.0.0.8:5060", b"<sip:192.0.2.10;lr>", b"198.51.100.1:4000"),
        (b"203.0.113.1:5060", CONTACT, ROUTE % b"198.51.100.2:4001", b"203.0.113.1:5060"),
    ],
    ids=["known binding", "new binding", "new connection", "no flow token", "not a home node"],
)
def test_address_of_the_phone_that_answered(destination, contact, routes, address):
    assert find_remote_address(FIELD, destination, contact, routes) == address
