import ipaddress

import pytest

from proxy.constants import TLS
from proxy.limits.source_keys import TrustedNetworks, format_source_key, parse_source_key, source_key_from_sockaddr
from proxy.sip.address import address_with_transport, parse_address


@pytest.mark.parametrize(
    ("address", "text"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("[2001:db8:1:2::]", "2001:db8:1:2::/64"),
        ("2001:db8:1:2::/64", "2001:db8:1:2::/64"),
        ("2001:ffff::1", "2001:ffff::/64"),
        ("::1", "::/64"),
        ("0.0.0.0", "0.0.0.0"),
    ],
)
def test_a_source_is_an_address_or_a_network(address, text):
    assert format_source_key(parse_source_key(address)) == text
    assert parse_source_key(text) == parse_source_key(address) != 0


@pytest.mark.parametrize(
    "host", [*("192.0.2.1", "::ffff:192.0.2.1", "2001:db8:1:2:3:4:5:6", "::1", "::2.3.4.5"), "2001:db8::ffff:192.0.2.1"]
)
def test_source_from_a_sockaddr_matches_source_from_text(host):
    address = parse_address(host.encode(), 5060)
    assert source_key_from_sockaddr(address.sockaddr) == parse_source_key(host)
    with_name = address_with_transport(address, TLS, 7, b"sip.example.com")
    assert source_key_from_sockaddr(with_name.sockaddr) == parse_source_key(host)


@pytest.mark.parametrize("text", ["", "example.com", "192.0.2.1/24", "192.0.2.1:5060", "1"])
def test_invalid_source_text_is_rejected(text):
    with pytest.raises(ValueError, match="does not appear"):
        parse_source_key(text)


def test_trusted_networks():
    trusted = TrustedNetworks(
        map(ipaddress.ip_network, ["10.0.0.0/8", "192.0.2.7/32", "2001:db8::/32", "2001:db9:0:1:2::/80"])
    )
    for member in ("10.0.0.0", "10.255.255.255", "192.0.2.7", "2001:db8:ffff::1", "2001:db9:0:1::"):
        assert parse_source_key(member) in trusted, member
    for other in ("9.255.255.255", "11.0.0.0", "192.0.2.8", "2001:db9::", "2001:db7:ffff::", "::1"):
        assert parse_source_key(other) not in trusted, other
    assert parse_source_key("10.0.0.1") not in TrustedNetworks([])
    mapped = TrustedNetworks([ipaddress.ip_network("::ffff:10.0.0.0/104")])
    is_trusted = [parse_source_key(ip) in mapped for ip in ("10.0.0.0", "10.255.0.1", "11.0.0.0", "::1")]
    assert is_trusted == [True, True, False, False]
    assert parse_source_key("::1") in TrustedNetworks([ipaddress.ip_network("::1/128")])
