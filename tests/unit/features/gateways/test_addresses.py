"""Tests for identifying a gateway by source address, using current DNS results."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.core.next_hop.dns_cache import DNS_QUEUE_FULL, DNS_TIMEOUT, NO_SUCH_HOST
from proxy.core.next_hop.locate import NextHopResult
from proxy.features.gateways import registration
from proxy.features.gateways.addresses import MIN_GRACE_PERIOD_S, GatewayAddresses
from proxy.features.gateways.failover import Gateways
from proxy.gateways.gateway import Gateway, GatewayEntry, GatewaySet
from proxy.gateways.route_table import RouteTable
from proxy.gateways.sources import GatewaysBySourceAddress
from proxy.shm import gateway_table
from proxy.shm.gateway_table import IS_DISABLED_FIELD, GatewayTable
from proxy.shm.script_records import SharedKeyValueStore
from sipherd.testing.fake_worker import address
from tests.support.calls.bench import world
from workers.runtime.gateways import (
    GatewayDefinitionSource,
    GatewaySetDefinition,
    build_gateways,
    build_router_from_dr_rules,
    gateway_snapshot_path,
    sync_gateway_disabled_flags,
    unique_gateway_entries,
)
from workers.settings.gateways import GatewaySetSettings
from workers.udp.dns_store import LastKnownDnsResults

NORTH = address("192.0.2.50:5060")
MOVED = address("192.0.2.51:5060")
SETS = {
    "carriers": GatewaySetSettings.model_validate(
        {"members": {"north": {"uri": "sip:north.example.net:5071;transport=udp"}, "south": {"uri": "sip:192.0.2.60"}}}
    )
}


class Node:
    """A worker that periodically resolves the addresses of its gateways."""

    def __init__(self, directory: Path) -> None:
        self.world = world(directory)
        self.worker = self.world.worker
        self.worker.next_hop_resolver = self.resolve
        self.dns_result = NextHopResult((NORTH,))
        self.table = GatewayTable.create(None, 8)
        self.reload()
        self.addresses = GatewayAddresses(self.worker)

    def resolve(self, _h: bytes, _p: int, _t: bytes, callback: Callable[[Any], None]) -> None:
        callback(self.dns_result)

    def reload(self) -> None:
        source = GatewayDefinitionSource(Path(), self.table)
        source.reload_if_changed(SETS)
        self.worker.features[Gateways] = build_gateways(source, self.table)

    def matched_gateways(self, seconds: int = 31) -> list[str]:
        """Advance the clock and return the gateway names for the two test addresses ("" if none)."""
        self.world.now += seconds
        self.world.sync_clock()
        self.addresses.refresh_addresses()
        gateways = [
            self.worker.features[Gateways].index_by_source_address.find_gateway(source, b"")
            for source in (NORTH, MOVED)
        ]
        return [gateway.name if gateway else "" for gateway in gateways]


def test_full_table_drops_only_gateways_that_do_not_fit(tmp_path):
    node = Node(tmp_path)
    node.table = GatewayTable.create(None, 1)
    node.table.find_or_allocate_row(b"south", int(time.time()))
    node.reload()
    assert [member.name for member in node.worker.features[Gateways].sets["carriers"].members] == ["south"]
    carriers = {name: [name == "on", False, "", [["south", 1]]] for name in ("on", "off")}
    rule = {name: b'[[1, 0, -1, "N", [["#%b", 1]]]]' % name.encode() for name in carriers}
    route_table = RouteTable.create_table_file(None, {(0, b"1"): rule["on"], (0, b"2"): rule["off"]}, 0, b"")
    members = node.worker.features[Gateways].sets["carriers"].members
    router = build_router_from_dr_rules(route_table, {"carriers": carriers, "users": {}}, members, node.table)
    assert [bool(router.select_gateways(number, 0, random.random)) for number in "12"] == [True, False]


def test_operator_command_overrides_carrier_state_in_table(tmp_path):
    node = Node(tmp_path)
    route_table = RouteTable.create_table_file(None, {(0, b"1"): b'[[1, 0, -1, "N", [["#c", 1]]]]'}, 0, b"")
    members = node.worker.features[Gateways].sets["carriers"].members
    for in_table in (True, False):
        read = {"carriers": {"c": [in_table, False, "", [["south", 1]]]}, "users": {}}
        router = build_router_from_dr_rules(route_table, read, members, node.table)
        node.table.write_u32(node.table.find_row(b"#c"), IS_DISABLED_FIELD, in_table)
        assert bool(router.select_gateways("1", 0, random.random)) != in_table


def test_new_worker_trusts_the_addresses_of_its_predecessor_before_dns_responds(tmp_path):
    node = Node(tmp_path)
    table = SharedKeyValueStore.create(str(tmp_path / "dns.table"), 64, seed=7)
    store = LastKnownDnsResults(table, lambda: node.worker.wall_ms)
    node.addresses = GatewayAddresses(node.worker, store)
    for node.dns_result in (NextHopResult((NORTH,)), NextHopResult((MOVED,))):
        node.matched_gateways()
    node.reload()
    node.addresses, node.dns_result = GatewayAddresses(node.worker, store), NextHopResult((), DNS_TIMEOUT)
    assert node.matched_gateways() == ["north", "north"]
    node.dns_result = NextHopResult((MOVED,))
    assert node.matched_gateways(MIN_GRACE_PERIOD_S) == ["", "north"]


def test_address_removed_from_dns_is_trusted_only_for_a_grace_period(tmp_path):
    node = Node(tmp_path)
    assert node.matched_gateways() == ["north", ""]
    node.dns_result = NextHopResult((MOVED,))
    assert node.matched_gateways() == ["north", "north"]
    node.reload()
    assert node.matched_gateways(MIN_GRACE_PERIOD_S - 2) == ["north", "north"]
    assert node.matched_gateways(2) == ["", "north"]
    for failure in (DNS_TIMEOUT, DNS_QUEUE_FULL):  # inconclusive DNS results
        node.dns_result = NextHopResult((), failure)
        assert node.matched_gateways() == ["", "north"]
    node.reload()
    assert node.matched_gateways() == ["", "north"]
    node.dns_result = NextHopResult((), NO_SUCH_HOST)
    assert node.matched_gateways() == ["", "north"]
    assert node.matched_gateways(MIN_GRACE_PERIOD_S) == ["", ""]
    south = node.worker.features[Gateways].index_by_source_address.find_gateway(address("192.0.2.60:9"), b"")
    assert south is not None
    assert south.name == "south"


@pytest.mark.parametrize(
    ("state", "before", "after", "is_due"),
    [
        (registration.STATE_REGISTERED, (NORTH,), (MOVED,), True),
        (registration.STATE_REGISTERED, (), (MOVED,), True),  # in a new worker
        (registration.STATE_REGISTERED, (NORTH,), (MOVED, NORTH), False),
        (registration.STATE_REGISTERED, (NORTH, MOVED), (NORTH,), False),
        (registration.STATE_REGISTERED, (NORTH,), (), False),
        (registration.STATE_REGISTER_TIMEOUT, (NORTH,), (MOVED,), True),
        (registration.STATE_WRONG_CREDENTIALS, (NORTH,), (MOVED,), False),
    ],
)
def test_trunk_registers_again_when_its_registrar_leaves_the_name(tmp_path, state, before, after, is_due):
    node = Node(tmp_path)
    row = node.table.find_row(b"north")
    trunk = Gateway(GatewayEntry("north", "sip:north.example.net", register=600), row)
    node.worker.features[Gateways].sets = {"carriers": GatewaySet([trunk], 0)}
    node.table.write_u32(row, gateway_table.REGISTRATION_STATE_FIELD, state)
    node.table.write_u32(row, gateway_table.REGISTRAR_ADDRESS_HASH_FIELD, registration._hash_address(NORTH))
    node.table.write_u64(row, gateway_table.REGISTRATION_ACCOUNT_HASH_FIELD, 7)
    for addresses in (before, after):
        node.dns_result = NextHopResult(addresses)
        node.matched_gateways()
    assert node.table.read_u64(row, gateway_table.REGISTRATION_ACCOUNT_HASH_FIELD) == (0 if is_due else 7)


def test_name_is_resolved_periodically_and_may_have_several_addresses(tmp_path):
    node, queries = Node(tmp_path), []
    node.dns_result = NextHopResult((NORTH, MOVED))
    assert node.matched_gateways() == ["north", "north"]
    node.worker.next_hop_resolver = lambda *arguments: queries.append(arguments[:3])
    for _ in range(60):
        node.world.now += 1
        node.world.sync_clock()
        node.addresses.refresh_addresses()
    assert queries == [(b"north.example.net", 5071, b"udp")] * 30


def test_names_are_resolved_in_batches_of_100(tmp_path):
    node, queries = Node(tmp_path), []
    members = [Gateway(GatewayEntry(f"{n}", f"sip:g{n}.example.net"), 0) for n in range(130)]
    node.worker.features[Gateways].sets = {"many": GatewaySet(members, 0)}
    node.worker.next_hop_resolver = lambda host, *_: queries.append(host)
    for so_far in (100, 130, 130):
        node.addresses.refresh_addresses()
        assert len(queries) == len({*queries}) == so_far
    node.reload()
    node.matched_gateways()
    assert queries[130:] == [b"north.example.net"], "the names of removed gateways are no longer resolved"


def test_gateways_at_one_address_are_matched_by_listener_then_port():
    ports = {"usual": (5060, ""), "other": (5080, ""), "ours": (5080, "10.0.0.5:5060")}
    ports["second"] = (5090, "10.0.0.5:5060")
    sources = GatewaysBySourceAddress()
    gateways = {name: Gateway(GatewayEntry(name, "", socket=own), 0) for name, (_, own) in ports.items()}
    for name, (port, _) in ports.items():
        sources.set_addresses(gateways[name], (address(f"192.0.2.50:{port}"),))

    def gateway_at(port: int, socket: bytes) -> str:
        gateway = sources.find_gateway(address(f"192.0.2.50:{port}"), socket)
        return gateway.name if gateway else ""

    assert gateway_at(40_000, b"10.0.0.5:5060") == gateway_at(5060, b"10.0.0.5:5060") == "ours"
    assert gateway_at(5090, b"10.0.0.5:5060") == "second"
    assert gateway_at(5080, b"10.0.0.6:5060") == "other"
    assert gateway_at(40_000, b"10.0.0.6:5060") == "usual"
    for name in ports:
        sources.set_addresses(gateways[name], (MOVED,))
    assert gateway_at(5060, b"") == ""


def test_moving_a_gateway_keeps_others_at_its_old_address():
    one, other = (Gateway(GatewayEntry(name, ""), 0) for name in ("one", "other"))
    sources = GatewaysBySourceAddress()
    for gateway in (one, other, one):
        sources.set_addresses(gateway, (NORTH,))
    assert sources.find_gateway(NORTH, b"") is one, "an unchanged DNS result keeps the first gateway"
    sources.set_addresses(one, (MOVED,))
    assert [sources.find_gateway(at, b"") for at in (NORTH, MOVED)] == [other, one]


def test_reload_with_unchanged_gateways_does_not_rebuild_them():
    table = GatewayTable.create(None, 8)
    source = GatewayDefinitionSource(Path(), table)
    members = {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.60"}}

    def reload(order: list[str]) -> bool:
        section = {"members": {name: members[name] for name in order}}
        return source.reload_if_changed({**SETS, "more": GatewaySetSettings.model_validate(section)})

    assert reload(["north", "south"])
    assert not reload(["north", "south"])
    assert reload(["south", "north"]), "the order of gateways is significant"


def test_new_route_snapshot_is_loaded_once_and_only_when_readable(tmp_path):
    table = SimpleNamespace(db_gateway_list_version=0)
    source = GatewayDefinitionSource(tmp_path, table)
    assert source.reload_if_changed(SETS)
    table.db_gateway_list_version = 1
    assert not source.reload_if_changed(SETS)
    assert (source.reload_if_changed({}), source.gateway_sets) == (True, {}), "a reload does not wait for the snapshot"
    RouteTable.create_table_file(str(gateway_snapshot_path(tmp_path, 1)), {}, 0, b"{}")
    assert [source.reload_if_changed(SETS) for _ in range(2)] == [True, False]
    table.db_gateway_list_version = 2
    assert not source.reload_if_changed(SETS)
    RouteTable.create_table_file(str(gateway_snapshot_path(tmp_path, 2)), {}, 0, b'{"users": {}}')
    assert (source.reload_if_changed(SETS), source.data_from_database) == (True, {"users": {}}), "loading is retried"


def test_gateway_in_several_sets_is_shared_but_uses_options_of_each():
    table = GatewayTable.create(None, 8)
    source = GatewayDefinitionSource(Path(), table)
    keep_uri_set = SETS["carriers"].model_copy(update={"keep_uri": True})
    source.reload_if_changed({**SETS, "kept": keep_uri_set, "again": SETS["carriers"]})
    assert [(entry.name, entry.aor) for entry in unique_gateway_entries(source.gateway_sets)] == [
        ("north", "sip:north.example.net"),
        ("south", "sip:192.0.2.60"),
    ]
    first, keep_uri_set, again = (gateway_set.members[0] for gateway_set in build_gateways(source, table).sets.values())
    assert (first is again, first.keeps_request_uri, keep_uri_set.keeps_request_uri) == (True, False, True)
    assert build_gateways(source, table, float).random_float_function is float


def test_explicit_registrar_overrides_account_domain():
    settings = {"uri": "sip:192.0.2.1", "username": "us@carrier.example", "registrar": "sip:r.example"}
    source = GatewayDefinitionSource(Path(), GatewayTable.create(None, 8))
    source.reload_if_changed({"a": GatewaySetSettings.model_validate({"members": {"north": settings}})})
    assert [entry.registrar for entry in unique_gateway_entries(source.gateway_sets)] == ["sip:r.example"]


@pytest.mark.parametrize("name", ["south", "#south"])
def test_entry_disabled_in_config_is_disabled_in_reused_table_row(name):
    table = GatewayTable.create(None, 1)
    table.find_or_allocate_row(b"gone", 1)
    source = GatewayDefinitionSource(Path(), table)
    if name == "south":
        source.gateway_sets = {
            "a": GatewaySetDefinition("free", 0, False, members=[GatewayEntry(name, "sip:a", False)])
        }
        build_gateways(source, table)
    else:
        source.data_from_database = {"carriers": {"south": [False, False, "", []]}, "users": {}}
        build_router_from_dr_rules(RouteTable.create_table_file(None, {}, 0, b""), source.data_from_database, [], table)
    sync_gateway_disabled_flags(source, table, None)
    assert (table.find_row(name.encode()), bool(table.is_disabled(0))) == (0, True)
