"""Tests for finding the public address of a phone whose Contact has a private address."""

from __future__ import annotations

import pytest

from proxy.dialog.legs.nat import caller_nat_address, is_private_address, nat_address_for_contact, sender_nat_address
from tests.support.calls.bench import request
from tests.support.calls.world import address

PUBLIC = "203.0.113.7:1024"
PUBLIC_V6 = "[2001:db8::7]:1024"
CONNECTED = f"{PUBLIC};transport=tcp;flow=7"


@pytest.mark.parametrize(
    ("contact", "previous", "seen", "expected"),
    [
        (b"sip:a@10.0.0.5", b"", PUBLIC, PUBLIC),
        (b"sip:a@10.0.0.5", b"sip:a@10.0.0.9", PUBLIC, PUBLIC),
        (b"sip:a@10.0.0.5", b"", "10.0.0.9:5060", ""),  # no NAT between phone and proxy
        (b"sip:a@192.168.1.7", b"", "10.0.0.9:5060", ""),
        (b"sip:a@[fd00::1]", b"", PUBLIC, PUBLIC),
        (b"sip:a@[2001:db8::1]", b"", PUBLIC, ""),
        (b"sip:a@203.0.113.7:1024", b"sip:203.0.113.7:1024", PUBLIC, ""),
        (b"sip:a@203.0.113.7", b"sip:203.0.113.7", PUBLIC, PUBLIC),  # the NAT has mapped another port
        (b"sip:a@203.0.113.7:5062", b"sip:203.0.113.7:5062", PUBLIC, PUBLIC),
        # the phone uses another port for calls
        (b"sip:a@203.0.113.7:5062", b"sip:203.0.113.7", PUBLIC, ""),
        (b"sip:a@198.51.100.7", b"", PUBLIC, ""),
        # the phone was not at this address before
        (b"sip:a@198.51.100.7:5070", b"sip:198.51.100.7", PUBLIC, PUBLIC),
        (b"sip:a@198.51.100.8", b"sip:198.51.100.7", PUBLIC, ""),
        (b"sip:a@pc.example", b"", PUBLIC, ""),
        (b"sip:a@pc.example", b"sip:pc.example:5062", PUBLIC, PUBLIC),
        (b"SIPS:a@10.0.0.5", b"", PUBLIC, ""),  # sips: requires TLS
        *((to, b"", CONNECTED, CONNECTED) for to in (b"sip:a@x", b"sips:a@10.0.0.5", b"tel:+49")),
        (b"tel:+4930123456", b"", PUBLIC, ""),
        (b"", b"sip:x", PUBLIC, ""),
        (b"nonsense", b"sip:198.51.100.7", PUBLIC, ""),
    ],
)
def test_reachable_address_of_contact(contact, previous, seen, expected):
    assert nat_address_for_contact(contact, previous, address(seen)) == expected.encode()


@pytest.mark.parametrize(
    ("seen", "vias", "contact", "expected"),
    [
        (PUBLIC, "192.168.1.7:5060;rport", "192.168.1.7:5060", PUBLIC),
        (PUBLIC, "203.0.113.7:5060;rport", "203.0.113.7", PUBLIC),
        (PUBLIC, "203.0.113.7", "203.0.113.7:5060", ""),  # sends from another port, listens there
        (PUBLIC, "203.0.113.7;rport", "203.0.113.7", PUBLIC),
        ("203.0.113.7:5060", "203.0.113.7;rport", "203.0.113.7:5062", ""),
        (PUBLIC, "203.0.113.7:1024;rport", "203.0.113.7", ""),
        (PUBLIC, "203.0.113.7:1024;rport", "192.168.1.7", PUBLIC),
        (PUBLIC, "198.51.100.1", "198.51.100.1", PUBLIC),
        (PUBLIC, "198.51.100.1", "198.51.100.2", ""),
        (PUBLIC, "Phone1.Example.NET", "phone1.example.net", PUBLIC),
        # sent by another proxy, not by a phone
        (PUBLIC, "203.0.113.7:1024 10.0.0.1", "10.0.0.1", ""),
        (PUBLIC_V6, "[2001:db8::5]:5060;rport", "[2001:db8::5]", PUBLIC_V6),
        (PUBLIC_V6, "[2001:db8::7]:1024;rport", "[2001:db8::5]", ""),
        (CONNECTED, "203.0.113.7:1024", "203.0.113.7:1024", CONNECTED),
    ],
)
def test_nat_of_sender_is_detected_from_via(seen, vias, contact, expected):
    message = request(vias=tuple(vias.split()), headers=f"Contact: <sip:a@{contact}>")
    nat_address = sender_nat_address(f"sip:a@{contact}".encode(), message, address(seen))
    assert nat_address == caller_nat_address(message, address(seen)) == expected.encode()


@pytest.mark.parametrize("headers", ["", "Record-Route: <sip:p;lr>|Contact: <sip:a@192.168.1.7>"])
def test_caller_nat_detection_needs_contact_and_no_record_route(headers):
    message = request(vias=("192.168.1.7",), headers=headers)
    assert caller_nat_address(message, address(PUBLIC)) == b""


def test_private_address_ranges():
    inside = b"10.0.0.1 127.0.0.1 169.254.1.1 172.16.0.1 172.31.255.255 192.168.0.1 100.64.0.1"
    inside += b" 100.127.0.1 ::1 [fe80::1] febf::1 fd00::1"
    assert [host for host in inside.split() if not is_private_address(host)] == []
    outside = b"11.0.0.1 169.255.1.1 172.15.0.1 172.32.0.1 192.169.0.1 100.63.0.1 100.128.0.1"
    outside += b" 101.64.0.1 203.0.113.1 h \xff 10.1 10.pbx.example.com 172.x.0.1 100.x.0.1 2001:db8::1"
    assert [host for host in (b"", *outside.split()) if is_private_address(host)] == []
