"""Tests for matching source addresses against address groups."""

from __future__ import annotations

import pytest

from proxy.api.public.request import to_public_request
from proxy.core.proxy_request import make_proxy_request
from proxy.features.auth.address_groups import AddressGroups
from proxy.sip.address import parse_address
from tests.support.calls.bench import CALLER, request, world

ROWS: list[list[bytes | None]] = [
    [b"1", b"192.0.2.0", b"24", b"0", b"any", None, b"network"],
    [b"2", b"192.0.2.7", b"32", b"5060", b"udp", None, b"one host, one port"],
    [b"3", b"2001:db8::", b"32", b"0", b"any", None, None],
    [b"4", b"198.51.100.9", None, None, b"TCP", b"", b""],
    [b"5", b"203.0.113.9", b"128", b"0", b"any", b"sip:*@example.com", b"pattern"],
    [b"0", b"10.0.0.0", b"8", b"0", b"any", None, b"any group"],
    [b"4294967295", b"198.51.100.8", b"32", b"65535", b"any", None, None],
]
BAD: list[list[bytes | None]] = [
    [b"1", b"gateway.example.com", b"32", b"0", b"any", None, None],
    [b"1", b"192.0.2.1", b"33", b"0", b"any", None, None],
    [b"1", b"192.0.2.1", b"-1", b"0", b"any", None, None],
    [b"1", b"192.0.2.1", b"32", b"65536", b"any", None, None],
    [b"1", b"192.0.2.1", b"32", b"0", b"carrier pigeon", None, None],
    [b"x", b"192.0.2.1", b"32", b"0", b"any", None, None],
    [b"4294967296", b"192.0.2.1", b"32", b"0", b"any", None, None],
    [b"1", None, b"32", b"0", b"any", None, None],
    [b"1", b"\xff", b"32", b"0", b"any", None, None],
]


@pytest.fixture
def groups() -> AddressGroups:
    address_groups = AddressGroups()
    address_groups.replace_entries(ROWS + BAD)
    return address_groups


def info(groups: AddressGroups, *options: object) -> str | None:
    entry = groups.find_matching_entry(*options)  # type: ignore[arg-type]
    return None if entry is None else entry.context_info


@pytest.mark.parametrize(
    ("ip", "group"),
    [
        *(("192.0.2.9", 1), ("::ffff:192.0.2.9", 1), ("2001:db8::9", 2), ("2001:db8:0:1::9", -1)),
        ("c000:200::", -1),  # starts with the same bytes as 192.0.2.0
    ],
)
def test_ipv4_and_ipv6_entries_coexist(ip, group):
    groups, rest = AddressGroups(), [b"0", b"any", None, None]
    groups.replace_entries([[b"1", b"192.0.2.0", b"24", *rest], [b"2", b"2001:db8::", b"64", *rest]])
    assert groups.group_id_for_address(parse_address(ip.encode(), 5060)) == group


def test_port_selects_group_among_rows_of_one_address():
    address_groups = AddressGroups()
    address_groups.replace_entries([b"%d" % n, b"192.0.2.7", None, b"506%d" % n, None, None, None] for n in range(4))
    assert [address_groups.group_id_for_address(parse_address(b"192.0.2.7", 5060 + n)) for n in range(5)] == [
        0,
        1,
        2,
        3,
        -1,
    ]


def test_row_may_name_any_transport():
    names, address_groups = ["udp", "tcp", "tls", "sctp", "ws", "wss"], AddressGroups()
    address_groups.replace_entries([b"1", b"::1", None, None, name.encode(), None, name.encode()] for name in names)
    assert [info(address_groups, 1, "::1", 0, name) for name in names] == names


def test_only_first_20_bad_rows_are_reported():
    address_groups = AddressGroups()
    assert (address_groups.bad_row_count, address_groups.bad_row_errors) == (0, [])
    address_groups.replace_entries(BAD * 20)
    assert (address_groups.bad_row_count, len(address_groups.bad_row_errors)) == (len(BAD) * 20, 20)
    address_groups.replace_entries(ROWS)
    assert (address_groups.bad_row_count, address_groups.bad_row_errors) == (0, [])


def test_empty_columns_get_defaults_and_first_duplicate_wins():
    address_groups, ip = AddressGroups(), b"2001:db8::7"
    address_groups.replace_entries([[None, ip, None, None, None, b"A*", b"B\xf6b"], [b"2", ip, *[b""] * 5]])
    assert address_groups.find_matching_entry(2, "2001:db8::7") == (0, "2001:db8::7", 128, 0, "any", "A*", "B\\xf6b")


def test_check_address(groups):
    assert groups.bad_row_count == len(BAD)
    assert info(groups, 1, "192.0.2.200", 5060, "udp") == "network"
    assert info(groups, 1, "192.0.3.1") is None
    assert info(groups, 2, "192.0.2.7", 5060, "udp") == "one host, one port"
    assert info(groups, 2, "192.0.2.7", 5061, "udp") is None
    assert info(groups, 2, "192.0.2.7", 0, "any") == "one host, one port"
    assert info(groups, 2, "192.0.2.7", 5060, "tcp") is None
    assert info(groups, 0, "192.0.2.7", 5060, "udp") == "one host, one port"  # longest prefix
    assert info(groups, 0, "192.0.2.7", 5062, "udp") == "network"
    assert info(groups, 3, "2001:db8:ffff::1") == ""
    assert info(groups, 3, "2001:db9::1") is None
    assert info(groups, 4, "198.51.100.9", 1, "tcp") == ""
    assert info(groups, 9, "10.1.2.3") == "any group"
    assert info(groups, 1, "192.0.2.200", 5060, "udp", "anything") == "network"  # it has no pattern
    assert info(groups, 1, "::ffff:192.0.2.200") == "network"
    assert info(groups, 1, "no address") is None
    assert info(groups, 5, "203.0.113.9", 0, "any", "sip:a@example.com") == "pattern"
    assert info(groups, 5, "203.0.113.9", 0, "any", "sip:a@example.org") is None
    assert info(groups, 5, "203.0.113.9", 0, "any", "SIP:a@example.com") is None
    assert info(groups, 5, "203.0.113.9") == "pattern"


@pytest.mark.parametrize(
    ("ip", "mask", "expected"),
    [
        (b"10.2.0.0/24", b"32", ("10.2.0.0", 24)),  # 32 is the column's default
        (b"10.2.0.7/32", b"32", ("10.2.0.7", 32)),
        (b"2001:db8::7/128", b"32", ("2001:db8::7", 128)),
        (b"10.2.0.7/24", b"24", ("10.2.0.7", 24)),
        (b" 10.2.0.0/255.255.255.0 ", None, ("10.2.0.0", 24)),
        (b"2001:db8::/48", b"32", ("2001:db8::", 48)),
        (b"2001:db8::/48", b"128", ("2001:db8::", 48)),
        (b"::ffff:10.2.0.0/120", b"32", ("::ffff:10.2.0.0", 24)),
    ],
)
def test_cidr_notation_in_ip_column(ip, mask, expected):
    address_groups = AddressGroups()
    address_groups.replace_entries([[b"1", ip, mask, b"0", b"any", None, None]])
    assert [(entry.ip, entry.mask) for entry in address_groups.entries] == [expected]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ([b"1", b"10.2.0.0/24", b"16"], "'10.2.0.0/24' conflicts with the mask column, 16"),
        ([b"1", b"10.2.0.0/33", b"32"], "'10.2.0.0/33' is not an IP address"),
        ([b"1", b"::ffff:10.2.0.0/64", b"32"], "'::ffff:10.2.0.0/64' is not an IP address"),
        ([b"1", b"gw.example.com", b"32"], "'gw.example.com' is not an IP address"),
        ([b"0,", b"10.2.0.0", b"32"], "grp '0,' is not a number from 0 to 4294967295"),
        ([b"1", b"10.2.0.0", b"33"], "10.2.0.0 has an invalid mask 33: use 0 to 32"),
    ],
)
def test_invalid_row_is_reported(row, reason):
    address_groups = AddressGroups()
    address_groups.replace_entries([[*row, b"0", b"any", None, None]])
    assert address_groups.bad_row_count == 1
    assert address_groups.bad_row_errors[0].startswith(reason)


def test_old_list_stays_in_effect_until_new_one_is_loaded(groups):
    rows = [[b"9", b"198.51.100.%d" % (n % 250), None, None, None, None, None] for n in range(900)]
    steps = groups.load_rows_incrementally(rows)
    seen = [groups.group_id_for_address(parse_address(b"198.51.100.77", 1)) for _ in steps]
    assert (len(seen), set(seen)) == (4, {-1})
    assert groups.group_id_for_address(parse_address(b"198.51.100.77", 1)) == 9
    assert (
        groups.group_id_for_address(parse_address(b"192.0.2.7", 5060)),
        len(groups.entries),
        groups.bad_row_count,
    ) == (-1, 900, 0)


def test_get_source_group(groups):
    assert groups.group_id_for_address(parse_address(b"192.0.2.7", 5060)) == 2
    assert groups.group_id_for_address(parse_address(b"192.0.2.7", 5062)) == 1
    assert groups.group_id_for_address(parse_address(b"192.0.2.8", 1)) == 1
    assert groups.group_id_for_address(parse_address(b"8.8.8.8", 1)) == -1
    assert groups.group_id_for_address(parse_address(b"198.51.100.8", 65_535)) == 4_294_967_295
    assert AddressGroups().group_id_for_address(parse_address(b"8.8.8.8", 1)) == -1


def test_source_group_and_check_source_address_in_policy(tmp_path):
    node = world(tmp_path)
    received = to_public_request(make_proxy_request(node.worker, request(), CALLER, 0))
    assert received.source_group is None
    assert received.check_source_address(0) is None
    node.worker.features[AddressGroups].replace_entries([[b"8", CALLER.host, b"32", b"0", b"udp", None, b"trunk"]])
    assert received.source_group == 8
    entry = received.check_source_address(8)
    assert entry is not None
    assert entry.context_info == "trunk"
    assert received.check_source_address(9) is None
