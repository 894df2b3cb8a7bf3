"""Tests for reading OpenSIPS and Kamailio gateway tables, including invalid rows."""

from __future__ import annotations

import random
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine

from proxy.gateways.gateway import PROBE_ALWAYS, PROBE_NEVER, Gateway, GatewayEntry
from proxy.gateways.route_table import MAX_PREFIX_DIGITS, RouteTable
from proxy.gateways.routes import DynamicRouter
from proxy.limits.bounds import MAX_GATEWAY_NAME_BYTES, MAX_GATEWAYS
from proxy.storage.schema import METADATA
from workers.runtime.gateways import build_gateway_set_definitions, decode_routing_rules
from workers.settings.gateways import GatewaySetSettings, GatewaySettings
from workers.settings.media import MAX_MEDIA_RELAYS
from workers.settings.value_types import Endpoint
from workers.storage.gateway_rows import GatewayRowParser, parse_prefix_column, resolve_socket_to_listener

OPENSIPS = {
    "id": 7,
    "setid": 1,
    "destination": "sip:192.0.2.60:5070",
    "socket": "udp:192.0.2.1:5060",
    "state": 0,
    "probe_mode": 0,
    "weight": "3",
    "priority": 10,
    "attrs": "x",
    "description": "",
}
KAMAILIO = {
    "id": 8,
    "setid": 1,
    "destination": "sip:192.0.2.61",
    "flags": 0,
    "priority": 12,
    "attrs": "weight=50;maxload=30; duid = media1 ;socket=udp:192.0.2.1:5060",
    "description": "m",
}
GATEWAY = {"id": 1, "gwid": "gw1", "type": 0, "address": "192.0.2.70", "strip": 1, "state": 0}


LISTENERS = {
    "udp": [Endpoint("192.0.2.1", 5060), Endpoint("192.0.2.2", 5070), Endpoint("2001:db8::1", 5060)],
    "tls": [Endpoint("192.0.2.1", 5061)],
    "tcp": [Endpoint("192.0.2.1", 5060)],
}


def only_gateway(table: str, row: dict[str, Any]) -> GatewayEntry:
    reader = GatewayRowParser()
    (members,) = reader.parse_gateway_sets(table, [row]).values()
    assert not reader.errors
    return members[0]


def test_opensips_dispatcher_row() -> None:
    entry = only_gateway("dispatcher", OPENSIPS)
    assert entry[:6] == ("ds7", "sip:192.0.2.60:5070", True, 3, -10, 0)
    assert (entry.socket, entry.attrs, entry.number) == ("192.0.2.1:5060", "x", 7)
    assert only_gateway("dispatcher", {**OPENSIPS, "attrs": "maxload=2;rweight=9"})[:6] == entry[:6]
    assert only_gateway("dispatcher", {**OPENSIPS, "weight": 3.0}).weight == 3
    assert not only_gateway("dispatcher", {**OPENSIPS, "state": 1}).enabled
    assert only_gateway("dispatcher", {**OPENSIPS, "state": 2}).enabled


def test_kamailio_dispatcher_row() -> None:
    entry = only_gateway("dispatcher", KAMAILIO)
    assert entry[:6] == ("media1", "sip:192.0.2.61", True, 50, -12, 30)
    assert entry.socket == "192.0.2.1:5060"
    attrs = "weight=50;rweight=20;cc=1;duid=A=b"
    entry = only_gateway("dispatcher", {**KAMAILIO, "attrs": attrs})
    assert (entry.weight, entry.name, entry.attrs) == (20, "A=b", attrs)
    for attrs, weight in (("duid=", 1), ("weight=0", 0)):
        entry = only_gateway("dispatcher", {**KAMAILIO, "id": 18, "attrs": attrs})
        assert (entry.name, entry.weight) == ("ds18", weight)
    for flags, is_enabled in {1: False, 4: False, 8: True, 9: True, 12: False}.items():
        assert only_gateway("dispatcher", {**KAMAILIO, "flags": flags}).enabled == is_enabled


# For each table, all columns that OpenSIPS reads, each with two values of different meaning.
# fmt: off
COLUMNS: dict[str, dict[str, tuple[Any, Any]]] = {
    "dispatcher": {
        "id": (7, 8), "setid": (1, 2), "destination": ("sip:a", "sip:b"), "socket": (None, "udp:a"),
        "state": (0, 1), "weight": ("3", "4"), "priority": (10, 9), "attrs": ("x", "y"),
        "description": ("x", "y"),
    },
    "load_balancer": {
        "id": (7, 8), "group_id": (1, 2), "dst_uri": ("sip:a", "sip:b"),
        "resources": ("a=3", "a=4"), "probe_mode": (0, 1),
        "attrs": ("x", "y"), "description": ("x", "y"),
    },
    "dr_gateways": {
        "id": (7, 8), "gwid": ("a", "b"), "address": ("a", "b"), "strip": (0, 1),
        "pri_prefix": ("", "0"), "attrs": ("x", "y"), "probe_mode": (0, 2), "state": (0, 1),
        "socket": (None, "udp:a"), "description": ("x", "y"),
    },
    "registrant": {
        "id": (7, 8), "registrar": ("sip:a", "sip:b"), "proxy": ("sip:c", "sip:d"),
        "aor": ("sip:a@a", "sip:b@a"), "third_party_registrant": (None, "sip:a@b"),
        "username": ("a", "b"), "password": ("a", "b"), "binding_URI": ("sip:a@c", "sip:b@c"),
        "binding_params": (None, ";a"), "expiry": (600, 700), "forced_socket": (None, "udp:a"),
        "cluster_shtag": (None, "vip/1"), "state": (0, 1),
    },
}
# fmt: on


@pytest.mark.parametrize(("table", "column"), [(table, column) for table, row in COLUMNS.items() for column in row])
def test_every_column_affects_the_result(table: str, column: str) -> None:
    row = {name: values[0] for name, values in COLUMNS[table].items()}
    other = row | {column: COLUMNS[table][column][1]}
    reader = GatewayRowParser()
    results = [reader.parse_gateway_sets(table, [variant]) for variant in (row, other)]
    assert not reader.errors
    assert results[0] != results[1]


@pytest.mark.parametrize(
    ("table", "columns", "expected"),
    [
        ("dispatcher", {"destination": "sip:a"}, {"name": "ds1", "priority": 0}),
        (
            "load_balancer",
            {"dst_uri": "sip:a", "resources": "a=3"},
            {"name": "lb1", "calls": 3, "resource": "a=3", "probing": PROBE_NEVER},
        ),
        ("dr_gateways", {"gwid": "a", "address": "sip:a"}, {"name": "a", "probing": PROBE_NEVER}),
    ],
)
def test_omitted_columns_get_opensips_defaults(table: str, columns: dict[str, str], expected: dict[str, Any]) -> None:
    schema = METADATA.tables[table]
    with create_engine("sqlite://", poolclass=NullPool).begin() as connection:
        schema.create(connection)
        connection.execute(schema.insert().values(columns))
        (row,) = connection.execute(schema.select()).mappings()
    assert only_gateway(table, dict(row)) == GatewayEntry(uri="sip:a", number=1, **expected)


def test_sloppy_but_unambiguous_values_are_accepted() -> None:
    assert only_gateway("dr_gateways", {**GATEWAY, "address": "<sip:192.0.2.70>"}).uri == "sip:192.0.2.70"
    row = {**GATEWAY, "gwid": "X" * MAX_GATEWAY_NAME_BYTES, "pri_prefix": 0, "strip": " +2 "}
    entry = only_gateway("dr_gateways", row)
    assert (entry.name, entry.prefix, entry.strip) == (row["gwid"], "0", 2)
    carrier = {"id": 1, "carrierid": " c1 ", "gwlist": "gw1 = 3; gw2; gw1=0", "sort_alg": "weight"}
    rows = [carrier | {"attrs": "x", "state": 2, "flags": 4}, carrier | {"carrierid": "c\x07"}]
    carriers = GatewayRowParser().parse_carriers(rows, {"gw1", "gw2"})
    assert carriers == {"c1": (True, False, "W", [("gw1", 3), ("gw2", 1), ("gw1", 0)], "x")}
    reader = GatewayRowParser()
    assert reader.parse_carriers([carrier | {"gwlist": None}], set())["c1"].gateway_names == []
    users = [{"id": 4, "username": "Bob", "groupid": 0}, {"id": 5, "groupid": None}]
    assert reader.parse_user_groups(users) == {"Bob": 0}
    assert reader.errors == [("dr_groups", 5, "groupid is empty")]
    sets = reader.parse_gateway_sets("dispatcher", [OPENSIPS | {"id": at, "setid": at % 2} for at in (1, 2, 3)])
    assert {at: [gateway_entry.number for gateway_entry in sets[at]] for at in sets} == {0: [2], 1: [1, 3]}


def test_gateway_in_opensips_probing_state_stays_enabled() -> None:
    """State 2 means probing; state 1 means disabled by an operator."""
    rows = [{**GATEWAY, "state": state} for state in (0, 1, 2)]
    assert [only_gateway("dr_gateways", row).enabled for row in rows] == [True, False, True]


def test_load_balancer_capacity_is_that_of_scarcest_resource() -> None:
    expected = {"resource": "transc= 100; ;conf=32;pstn=30;", "number": 13, "probing": PROBE_ALWAYS}
    row = {"id": 13, "group_id": 2, "dst_uri": "sip:192.0.2.5", "resources": expected["resource"]}
    assert only_gateway("load_balancer", row) == GatewayEntry("lb13", "sip:192.0.2.5", calls=30, **expected)


@pytest.mark.parametrize(
    ("table", "row", "reason"),
    [
        ("dispatcher", {**OPENSIPS, "destination": "sip:a b"}, "destination 'sip:a b' is not a SIP"),
        ("dispatcher", {**OPENSIPS, "weight": "fs://x"}, "FreeSWITCH"),
        ("dispatcher", {**OPENSIPS, "weight": "many"}, "many"),
        ("dispatcher", {**OPENSIPS, "weight": "1.05"}, "weight '1.05'"),
        ("dispatcher", {**KAMAILIO, "id": 7, "attrs": "duid=a\x07"}, "not a valid gateway name"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a b", "resources": "a=1"}, "dst_uri 'sip:a b'"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a", "resources": "a=fs://b"}, "FreeSWITCH"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a", "resources": "pstn"}, "pstn"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a", "resources": ""}, "has no valid capacity"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a", "resources": "a=1;pstn=0"}, "pstn=0"),
        ("load_balancer", {"id": 7, "dst_uri": "sip:a", "resources": f"a={1 << 31}"}, "2147483648"),
        *(
            ("dr_gateways", {**GATEWAY, "id": 7, "gwid": name}, "not a valid gateway name")
            for name in ("", "a\x07", "ü" * (MAX_GATEWAY_NAME_BYTES // 2 + 1))
        ),
        ("dr_gateways", {**GATEWAY, "id": 7}, "duplicate gateway gw1"),
        ("dr_gateways", {**GATEWAY, "id": 7, "address": "10.2.0.0/24"}, "10.2.0.0/24"),
        ("dr_gateways", {**GATEWAY, "id": 7, "strip": -1}, "strip -1"),
        ("dr_gateways", {**GATEWAY, "id": 7, "strip": 1 << 30}, "strip '1073741824'"),
        ("dispatcher", {**OPENSIPS, "priority": -1 << 31}, "priority '-2147483648'"),
        ("dr_gateways", {**GATEWAY, "id": 7, "pri_prefix": "4.9E+3"}, "pri_prefix '4.9E+3'"),
        ("dr_gateways", {**GATEWAY, "id": 7, "probe_mode": 3}, "probe_mode 3"),
        ("dr_gateways", {**GATEWAY, "id": 7, "gwid": "b", "socket": "udp:eth0"}, "is not an IP address"),
    ],
)
def test_invalid_row_is_reported_and_other_rows_are_loaded(table: str, row: Any, reason: str) -> None:
    reader = GatewayRowParser(LISTENERS)
    good = {"dispatcher": KAMAILIO, "load_balancer": {"id": 1, "dst_uri": "a", "resources": "a=1"}}
    sets = reader.parse_gateway_sets(table, [good.get(table, GATEWAY), row])
    assert sum(map(len, sets.values())) == 1
    (error,) = reader.errors
    assert error[:2] == (table, 7)
    assert reason in error.reason


def test_socket_of_another_node_falls_back_to_default_listener():
    reader = GatewayRowParser(LISTENERS)
    ((entry,),) = reader.parse_gateway_sets("dr_gateways", [{**GATEWAY, "socket": "udp:192.0.2.7"}]).values()
    assert entry.socket == ""
    assert reader.errors == []
    (loss,) = reader.warnings
    assert loss == ("dr_gateways", 1, "socket 'udp:192.0.2.7' is not in [listen] udp")


@pytest.mark.parametrize(
    ("socket", "listener"),
    [
        ("udp:192.0.2.1:5060", "192.0.2.1:5060"),
        ("UDP:192.0.2.1", "192.0.2.1:5060"),
        ("192.0.2.1", "192.0.2.1:5060"),
        ("udp:192.0.2.2", "192.0.2.2:5070"),  # the only listener on that address
        ("udp:[2001:db8::1]", "[2001:db8::1]:5060"),
        ("tls:192.0.2.1", "192.0.2.1:5061;transport=tls"),
        ("tcp:192.0.2.1", "192.0.2.1:5060;transport=tcp"),
        ("", ""),
    ],
)
def test_socket_column_resolves_to_a_listener(socket: str, listener: str) -> None:
    assert resolve_socket_to_listener(socket, LISTENERS) == listener


def test_socket_with_unknown_port_is_rejected() -> None:
    with pytest.raises(ValueError, match="is not in"):
        resolve_socket_to_listener("udp:192.0.2.2:5060", LISTENERS)


@pytest.mark.parametrize(
    ("written", "digits"),
    [
        ("33 1", "331"),
        ("39-02", "3902"),
        ("(44)", "44"),
        ("(0)", "0"),
        ("'0044", "0044"),
        ("+49 30/12", "+493012"),
        ("*21#", "*21#"),
        ("conf-", "conf-"),
        (None, ""),
    ],
)
def test_formatted_prefix_is_normalised_to_digits(written: str | None, digits: str) -> None:
    assert parse_prefix_column({"prefix": written}, "prefix") == digits


def test_each_of_many_rules_is_found() -> None:
    rules = {(group, b"%d" % (7 * n)): b"%d" % n for group in (0, 3) for n in range(900)}
    route_table = RouteTable.create_table_file(None, rules, 1, b"text")
    assert {key: route_table.lookup_prefix(*key) for key in rules} == rules
    assert [route_table.lookup_prefix(0, b"%d" % (7 * n + 1)) for n in range(900)] == [None] * 900
    assert route_table.encoded_metadata == b"text"
    small_table = RouteTable.create_table_file(None, {(0, b"%d" % n): b"" for n in range(8)}, 0, b"")
    assert small_table.lookup_prefix(0, b"8") is None


@pytest.mark.parametrize("written", ["+44 (0)20", "33.0", "4.93E+10", "33;34", "ü", "a,b"])
def test_ambiguous_prefix_is_rejected(written: str) -> None:
    with pytest.raises(ValueError, match="use digits only"):
        parse_prefix_column({"prefix": written}, "prefix")


def router(rules: list[dict[str, Any]], carriers: list[dict[str, Any]] | None = None) -> DynamicRouter:
    reader = GatewayRowParser()
    names = {"gw1", "gw2", "gw3"}
    parsed_carriers = reader.parse_carriers(carriers or [], names)
    rows = [{"ruleid": n, "groupid": "0", "priority": 0, **rule} for n, rule in enumerate(rules)]
    route_table = RouteTable.create_table_file(
        None, reader.parse_rules(rows, names, parsed_carriers), len(reader.routing_rule_time_conditions), b"{}"
    )
    assert not reader.errors, reader.errors
    gateways = {name: Gateway(GatewayEntry(name, f"sip:{name}"), 0) for name in sorted(names)}
    domains = {"bob": "A.Example.", "carol": ""}
    users = reader.parse_user_groups(
        [{"username": name, "domain": domain, "groupid": 3} for name, domain in domains.items()]
        + [{"username": "bob", "groupid": "4,5"}]  # ambiguous group
    )
    return DynamicRouter(route_table, gateways, parsed_carriers, users, decode_routing_rules)


def route_names(dynamic_router: DynamicRouter, number: str, group: int = 0) -> list[str]:
    return [member.name for member in dynamic_router.select_gateways(number, group, random.random).members]


def test_longest_currently_active_prefix_wins() -> None:
    dynamic_router = router(
        [
            {"prefix": "", "gwlist": "gw3"},
            {"prefix": "49", "gwlist": "gw2", "groupid": "0,3"},
            {"prefix": "4930", "gwlist": "gw1", "timerec": "20300101T000000", "attrs": "x"},
            {"prefix": "4930", "gwlist": "gw1,gw2", "priority": -1},
        ]
    )
    assert route_names(dynamic_router, "493012") == ["gw1"]
    routes = dynamic_router.select_gateways("493012", 0, random.random)
    assert (routes.prefix, routes.attrs) == ("4930", "x")
    dynamic_router.route_table.set_time_window_active(0, False)
    assert route_names(dynamic_router, "+493012") == ["gw1", "gw2"]
    assert route_names(dynamic_router, "4989") == ["gw2"]
    assert route_names(dynamic_router, "1") == ["gw3"]
    assert route_names(dynamic_router, "1", 3) == []
    assert not dynamic_router.select_gateways("1", 3, random.random)
    domains = ("a.example", "a.example.", "b.example")
    assert [dynamic_router.find_caller_group("bob", domain) for domain in domains] == [3, 3, 0]
    assert [dynamic_router.find_caller_group("carol", domain) for domain in domains] == [3, 3, 3]


def test_prefix_with_plus_takes_precedence_over_same_digits() -> None:
    dynamic_router = router([{"prefix": "+49", "gwlist": "gw1"}, {"prefix": "49", "gwlist": "gw2"}])
    assert [route_names(dynamic_router, number) for number in ("+4930", "4930")] == [["gw1"], ["gw2"]]


def test_each_time_recurrence_is_evaluated_separately() -> None:
    times = [{"prefix": f"{n}", "gwlist": "gw1", "timerec": f"203{n}0101T000000"} for n in range(3)]
    times.insert(2, {**times[1], "prefix": "3"})
    dynamic_router = router(times)
    dynamic_router.route_table.set_time_window_active(1, False)
    assert [route_names(dynamic_router, f"{n}") for n in range(4)] == [["gw1"], [], ["gw1"], []]


def test_carrier_expands_to_its_gateway_list() -> None:
    carriers = [
        {"id": 1, "carrierid": "c1", "gwlist": "gw2,gw3", "flags": 1, "sort_alg": "N", "state": 0},
        {"id": 2, "carrierid": "c2", "gwlist": "gw3", "flags": 0, "sort_alg": "N", "state": 1},
        {"id": 3, "carrierid": "c3", "gwlist": "gw3", "flags": 2, "sort_alg": "N", "state": 0},
    ]
    dynamic_router = router([{"prefix": "1", "gwlist": "#c1,#c2,#c3,gw1,gw2"}], carriers)
    assert route_names(dynamic_router, "12") == ["gw2", "gw1"]


def test_gwlist_drops_only_unknown_gateways() -> None:
    reader = GatewayRowParser(names=["gw9"])  # defined in another table
    carriers = [{"id": 4, "carrierid": "c1", "gwlist": "gw9, gw2"}]
    parsed = reader.parse_carriers(carriers, {"gw1", "gw2"})
    assert (parsed["c1"].gateway_names, parsed["c1"].gateway_sort_algorithm) == ([("gw2", 1)], "N")
    rows = [
        {"ruleid": 5, "groupid": "0,", "prefix": "1", "gwlist": "gw9=5,gw1=3,#c2,#c1"},
        {"ruleid": 6, "groupid": " 0 ; 3000000000", "prefix": "1", "gwlist": "gw2", "priority": 7},
        {"ruleid": 2, "groupid": "0", "prefix": "4", "gwlist": "gw2", "sort_alg": "W"},
        {"ruleid": 7, "groupid": ",", "prefix": "1", "gwlist": "gw2"},
        {"ruleid": 3, "groupid": "0", "prefix": "2", "gwlist": "gw9"},
        {"ruleid": 4, "groupid": "0", "prefix": "1", "gwlist": "gw1"},
        {"ruleid": 8, "groupid": "0", "prefix": "1" * MAX_PREFIX_DIGITS, "gwlist": "gw1"},
        {"ruleid": 9, "groupid": "0", "prefix": "1" * (MAX_PREFIX_DIGITS + 1), "gwlist": "gw1"},
        {"ruleid": 10, "groupid": "0", "prefix": "3", "gwlist": "gw1", "timerec": "never"},
    ]
    rules = reader.parse_rules(rows, {"gw1", "gw2"}, parsed)
    assert [rule.destinations for rule in decode_routing_rules(rules[0, b"1"])] == [
        [["gw2", 1]],
        [["gw1", 1]],
        [["gw1", 3], ["#c1", 1]],
    ], "ordered by priority, then by rule ID"
    assert decode_routing_rules(rules.pop((0, b"4")))[0].destination_sort_algorithm == "W"
    assert set(rules) == {(0, b"1"), (0, b"1" * MAX_PREFIX_DIGITS), (3_000_000_000, b"1")}
    assert reader.warnings == [
        ("dr_carriers", 4, "gwlist refers to unknown gw9"),
        ("dr_rules", 5, "gwlist refers to unknown gw9, #c2"),
    ]
    assert reader.errors == [
        ("dr_rules", 7, "groupid is empty"),
        ("dr_rules", 3, "gwlist refers to unknown gw9"),
        ("dr_rules", 9, f"a prefix has at most {MAX_PREFIX_DIGITS} digits"),
        ("dr_rules", 10, "unknown time zone 'never'"),
    ]


def test_rule_with_several_groups_is_sorted_by_priority_in_each() -> None:
    rows = [{"ruleid": n, "priority": n, "groupid": "1,2,3", "gwlist": "gw1"} for n in range(4)]
    rules = GatewayRowParser().parse_rules(rows, {"gw1"}, ())
    priorities = {key: [rule.priority for rule in decode_routing_rules(text)] for key, text in rules.items()}
    assert priorities == {(group, b""): [3, 2, 1, 0] for group in (1, 2, 3)}


def test_gateways_beyond_capacity_are_reported() -> None:
    reader = GatewayRowParser(names=["north", "#saver"])
    rows = [{**GATEWAY, "id": number, "gwid": f"gw{number}"} for number in range(MAX_GATEWAYS)]
    rows.append({**GATEWAY, "id": MAX_GATEWAYS, "gwid": "north"})  # this name already has a slot
    (members,) = reader.parse_gateway_sets("dr_gateways", rows).values()
    assert len(members) == MAX_GATEWAYS - 1
    assert reader.errors == [
        ("dr_gateways", MAX_GATEWAYS - left, "the limit of 4,096 gateways and carriers is reached") for left in (2, 1)
    ]


def test_registrant_row_is_read_completely() -> None:
    row = {
        "id": 4,
        "registrar": "sip:provider.example",
        "proxy": "sip:192.0.2.50:5070",
        "aor": "sip:us@provider.example",
        "third_party_registrant": "sip:admin@provider.example",
        "username": "4E+1us",
        "password": "4.9E+3",
        "binding_URI": "sip:us@192.0.2.100",
        "binding_params": ";reg-id=1",
        "expiry": 600,
        "forced_socket": None,
        "cluster_shtag": "vip/1",
        "state": 0,
    }
    reader = GatewayRowParser()
    uris = ("registrar", "proxy", "aor", "third_party_registrant", "binding_URI")
    wrong = {"binding_params": "x", "username": "4.93E+11", "expiry": -1}
    wrong |= dict.fromkeys(uris, "sip:a b")
    rows = [row | {"id": at, name: wrong[name]} for at, name in enumerate(wrong, 5)]
    ((entry,),) = reader.parse_gateway_sets("registrant", [row, *rows]).values()
    assert [error.row for error in reader.errors] == [each["id"] for each in rows]
    assert (entry.enabled, only_gateway("registrant", row | {"state": 2}).enabled) == (True, False)
    with_defaults = only_gateway("registrant", row | {"expiry": None, "proxy": None})
    assert (with_defaults.register, with_defaults.uri, with_defaults.number) == (3_600, row["registrar"], 4)
    assert only_gateway("registrant", row | {"cluster_shtag": "vip"}).tag == "vip"
    assert (entry.uri, entry.registrar, entry.tag) == (row["proxy"], row["registrar"], "vip")
    assert (entry.name, entry.username, entry.password) == ("reg4", "4E+1us", "4.9E+3")
    assert entry.non_empty_optional_fields == {
        "contact_params": ";reg-id=1",
        "third_party_registrant": "sip:admin@provider.example",
    }
    published = {
        "groups": {"trunk": {"0": [entry.positional_fields]}},
        "later": {entry.name: entry.non_empty_optional_fields},
    }
    group = build_gateway_set_definitions({"trunk": GatewaySetSettings(table="registrant")}, published)["trunk"]
    assert group.members == [entry]


@pytest.mark.parametrize("order", [("trunk", "logins"), ("logins", "trunk")])
def test_credentials_from_any_section_apply_to_table_gateway(order: tuple[str, str]) -> None:
    entry = only_gateway("dr_gateways", GATEWAY)
    account = {"uri": "sip:192.0.2.9", "username": "us", "register_seconds": 60}
    sets = {
        "trunk": GatewaySetSettings(table="dr_gateways"),
        "logins": GatewaySetSettings.model_validate({"members": {entry.name: account}}),
    }
    later = {entry.name: {"username": "them"}}
    published = {"groups": {"trunk": {"0": [entry.positional_fields]}}, "later": later}
    groups = build_gateway_set_definitions({name: sets[name] for name in order}, published)
    (gateway_entry,) = groups["trunk"].members
    assert (gateway_entry.username, gateway_entry.register, gateway_entry.aor) == ("us", 60, "sip:us@192.0.2.9")
    assert (gateway_entry.uri, gateway_entry.prefix, gateway_entry.strip) == (entry.uri, entry.prefix, entry.strip)


# `dr_gateways` has columns for these, or its rules decide. `each_address` would need further rows.
DECIDED_BY_THE_TABLE = {"uri", "enabled", "weight", "priority", "prefix", "strip", "listener", "attrs", "description"}
ACCOUNT = {"uri": "sip:192.0.2.9", "username": "us", "register_seconds": 60}
OTHER_VALUES = {
    **dict.fromkeys(("calls", "per_second", "register_seconds"), 7),
    **dict.fromkeys(("user", "our_name", "username", "password", "carrier"), "other"),
    **dict.fromkeys(("outbound_proxy", "aor", "registrar", "contact", "third_party_registrant"), "sip:x@other.example"),
    "sources": ["198.51.100.0/24"],
    "contact_params": ";a",
}


@pytest.mark.parametrize("name", sorted(GatewaySettings.model_fields.keys() - DECIDED_BY_THE_TABLE - {"each_address"}))
def test_setting_without_a_column_applies_to_the_table_gateway_of_that_name(name: str) -> None:
    entry = only_gateway("dr_gateways", GATEWAY)

    def build(member: dict[str, object]) -> GatewayEntry:
        sets = {"a": GatewaySetSettings(table="dr_gateways")}
        sets["b"] = GatewaySetSettings.model_validate({"members": {entry.name: member}})
        return build_gateway_set_definitions(sets, {"groups": {"a": {"0": [entry]}}})["a"].members[0]

    changed = build(ACCOUNT | {name: OTHER_VALUES[name]})
    field = {"register_seconds": "register", "outbound_proxy": "uri"}.get(name, name)
    assert getattr(changed, field) in (OTHER_VALUES[name], ("198.51.100.0/24",))
    assert (changed.domain_uri or changed.uri) == entry.uri


def test_every_gateway_setting_has_an_entry_field() -> None:
    others = GatewaySettings.model_fields.keys() - {*GatewayEntry._fields, "each_address"}  # that multiplies entries
    assert others == {"listener", "register_seconds", "outbound_proxy"}  # the entry's `socket`, `register` and `uri`


def test_gateway_object_copies_settings_from_its_entry() -> None:
    texts = {name: name for name, default in GatewayEntry._field_defaults.items() if default == ""}
    numbers = {"weight": 2, "priority": 3, "calls": 4, "per_second": 5, "strip": 6}
    entry = GatewayEntry("north", "sip:192.0.2.1", **texts, **numbers)
    gateway = Gateway(entry, 0)
    expected = (*numbers, "uri", "prefix", "socket", "attrs", "username", "password", "our_name")
    attribute_by_setting = {
        "calls": "max_concurrent_calls",
        "per_second": "max_calls_per_second",
        "our_name": "advertised_hostport",
    }
    for name in expected:
        actual = getattr(gateway, attribute_by_setting.get(name, name))
        configured = getattr(entry, name)
        assert (actual.decode() if isinstance(actual, bytes) else actual) == configured


def test_dispatcher_gateways_are_ordered_by_priority() -> None:
    rows = [only_gateway("dispatcher", {**OPENSIPS, "id": at, "priority": at}).positional_fields for at in (2, 9, 5)]
    sets = {"trunk": GatewaySetSettings(table="dispatcher")}
    group = build_gateway_set_definitions(sets, {"groups": {"trunk": {"1": rows}}})["trunk:1"]
    assert [member.name for member in group.members] == ["ds9", "ds5", "ds2"]


def test_media_relay_rows() -> None:
    reader = GatewayRowParser()
    rows = [
        {"id": 1, "socket": "udp:192.0.2.7:2223 udp:192.0.2.8=2", "set_id": 0},
        {"id": 2, "socket": "udp:192.0.2.9:2224", "set_id": 3},
        {"id": 3, "socket": "unix:/run/engine", "set_id": 0},
        {"id": 4, "socket": None, "set_id": 0},
        {"id": 5, "url": "udp:192.0.2.9:2224"},
        {"id": 6, "socket": "udp:192.0.2.9:2224", "set_id": -1},
        {"id": 7, "socket": "udp:192.0.2.7 udp:192.0.2.8 unix:/run/engine"},
    ]
    assert reader.parse_media_relays(rows) == ["192.0.2.7:2223", "192.0.2.8:22222=2", "3 == 192.0.2.9:2224"]
    unix, nothing, kamailio, negative, third = reader.errors
    assert (unix.row, third.row) == (3, 7)
    assert negative == ("rtpengine", 6, "set_id -1 is negative")
    assert unix.reason.startswith("socket 'unix:/run/engine' is not an IP address")
    assert nothing.reason == "socket lists no media relay"
    assert kamailio.reason == "no column 'socket'"
    assert (
        len(reader.parse_media_relays([{**rows[1], "id": n} for n in range(MAX_MEDIA_RELAYS + 1)])) == MAX_MEDIA_RELAYS
    )
    assert len(reader.parse_media_relays([rows[1], *[rows[0]] * MAX_MEDIA_RELAYS])) == MAX_MEDIA_RELAYS - 1, (
        "a row is never loaded partially"
    )


def test_empty_table_yields_empty_gateway_set():
    sets = {"a": GatewaySetSettings(table="dr_gateways")}
    assert build_gateway_set_definitions(sets, {"groups": {}})["a"].members == []
    assert build_gateway_set_definitions(sets, {}) == {}, "the table has not been read yet"


@pytest.mark.parametrize(
    ("name", "values", "seconds"),
    [("carriers", {}, 30), ("recorders", {}, 5), ("srs", {"role": "recorder"}, 5), ("recorders", {"probe": 30}, 30)],
)
def test_recorders_are_pinged_more_often_by_default(name, values, seconds):
    assert build_gateway_set_definitions({name: GatewaySetSettings(**values)}, {})[name].probe_interval_s == seconds
