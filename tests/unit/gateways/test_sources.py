"""Tests for identifying a gateway by source address, using current DNS results."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from proxy.core.next_hop.dns_cache import FULL, NO_SUCH_HOST, SILENT
from proxy.core.next_hop.locate import Located
from proxy.features.gateways.addresses import GatewayAddresses
from proxy.features.gateways.failover import Gateways
from proxy.gateways.gateway import Gateway, GatewayEntry, GatewaySet
from proxy.gateways.route_table import RouteBook
from proxy.gateways.sources import GatewaySources
from proxy.shm.gateway_table import DISABLED, GatewayTable
from tests.unit.routing.bench import world
from workers.runtime.gateways import (
    GatewaySource,
    Group,
    book_file,
    entries,
    gateways_from,
    router_from,
    switch,
)
from workers.settings.gateways import GatewaySetSettings
from workers.testing.fake_worker import address

NORTH = address("192.0.2.50:5060")
MOVED = address("192.0.2.51:5060")
SETS = {
    "carriers": GatewaySetSettings.model_validate(
        {
            "members": {
                "north": {"uri": "sip:north.example.net:5071;transport=udp"},
                "south": {"uri": "sip:192.0.2.60"},
            }
        }
    )
}


class Node:
    """A worker that periodically resolves the addresses of its gateways."""

    def __init__(self, folder: Path) -> None:
        self.here = world(folder)
        self.worker = self.here.worker
        self.worker.resolve = self.resolve
        self.told = Located((NORTH,))
        self.table = GatewayTable.create(None, 8)
        self.reload()
        self.addresses = GatewayAddresses(self.worker)

    def resolve(self, _h: bytes, _p: int, _t: bytes, callback: Callable[[Any], None]) -> None:
        callback(self.told)

    def reload(self) -> None:
        source = GatewaySource(Path(), self.table)
        source.look(SETS)
        self.worker.features[Gateways] = gateways_from(source, self.table)

    def known(self) -> list[str]:
        """Advance 31 s and return the gateway names for the two test addresses ("" if none)."""
        self.here.now += 31
        self.here.tell_time()
        self.addresses.look()
        found = [self.worker.features[Gateways].sources.find(each, b"") for each in (NORTH, MOVED)]
        return [each.name if each else "" for each in found]


def test_full_table_drops_only_gateways_that_do_not_fit(tmp_path):
    node = Node(tmp_path)
    node.table = GatewayTable.create(None, 1)
    node.table.claim(b"south", int(time.time()))
    node.reload()
    assert [each.name for each in node.worker.features[Gateways].sets["carriers"].members] == [
        "south"
    ]
    carriers = {name: [name == "on", False, "", [["south", 1]]] for name in ("on", "off")}
    rule = {name: b'[[1, 0, -1, "N", [["#%b", 1]]]]' % name.encode() for name in carriers}
    book = RouteBook.write(None, {(0, b"1"): rule["on"], (0, b"2"): rule["off"]}, 0, b"")
    members = node.worker.features[Gateways].sets["carriers"].members
    router = router_from(book, {"carriers": carriers, "users": {}}, members, node.table)
    assert [bool(router.routes(number, 0, random.random)) for number in "12"] == [True, False]


def test_operator_command_overrides_carrier_state_in_table(tmp_path):
    node = Node(tmp_path)
    book = RouteBook.write(None, {(0, b"1"): b'[[1, 0, -1, "N", [["#c", 1]]]]'}, 0, b"")
    members = node.worker.features[Gateways].sets["carriers"].members
    for in_table in (True, False):
        read = {"carriers": {"c": [in_table, False, "", [["south", 1]]]}, "users": {}}
        router = router_from(book, read, members, node.table)
        node.table.put(node.table.find(b"#c"), DISABLED, in_table)
        assert bool(router.routes("1", 0, random.random)) != in_table


def test_address_removed_from_dns_is_no_longer_trusted(tmp_path):
    node = Node(tmp_path)
    assert node.known() == ["north", ""]
    node.told = Located((MOVED,))
    assert node.known() == ["", "north"]
    for failure in (SILENT, FULL):  # inconclusive DNS results
        node.told = Located((), failure)
        assert node.known() == ["", "north"]
    node.reload()
    assert node.known() == ["", "north"]
    node.told = Located((), NO_SUCH_HOST)
    assert node.known() == ["", ""]
    south = node.worker.features[Gateways].sources.find(address("192.0.2.60:9"), b"")
    assert south is not None
    assert south.name == "south"


def test_name_is_resolved_periodically_and_may_have_several_addresses(tmp_path):
    node, asked = Node(tmp_path), []
    node.told = Located((NORTH, MOVED))
    assert node.known() == ["north", "north"]
    node.worker.resolve = lambda *question: asked.append(question[:3])
    for _ in range(60):
        node.here.now += 1
        node.here.tell_time()
        node.addresses.look()
    assert asked == [(b"north.example.net", 5071, b"udp")] * 2


def test_names_are_resolved_in_batches_of_100(tmp_path):
    node, asked = Node(tmp_path), []
    members = [Gateway(GatewayEntry(f"{n}", f"sip:g{n}.example.net"), 0) for n in range(130)]
    node.worker.features[Gateways].sets = {"many": GatewaySet(members, 0)}
    node.worker.resolve = lambda host, *_: asked.append(host)
    for so_far in (100, 130, 130):
        node.addresses.look()
        assert len(asked) == len({*asked}) == so_far
    node.reload()
    node.known()
    assert asked[130:] == [b"north.example.net"], "and for those of earlier gateways no longer"


def test_gateways_at_one_address_are_matched_by_listener_then_port():
    ports = {"usual": (5060, ""), "other": (5080, ""), "ours": (5080, "10.0.0.5:5060")}
    ports["second"] = (5090, "10.0.0.5:5060")
    sources = GatewaySources()
    gateways = {
        name: Gateway(GatewayEntry(name, "", socket=own), 0) for name, (_, own) in ports.items()
    }
    for name, (port, _) in ports.items():
        sources.add(gateways[name], (address(f"192.0.2.50:{port}"),))

    def found(port: int, socket: bytes) -> str:
        gateway = sources.find(address(f"192.0.2.50:{port}"), socket)
        return gateway.name if gateway else ""

    assert found(40_000, b"10.0.0.5:5060") == found(5060, b"10.0.0.5:5060") == "ours"
    assert found(5090, b"10.0.0.5:5060") == "second"
    assert found(5080, b"10.0.0.6:5060") == "other"
    assert found(40_000, b"10.0.0.6:5060") == "usual"
    for name in ports:
        sources.add(gateways[name], (MOVED,))
    assert found(5060, b"") == ""


def test_moving_a_gateway_keeps_others_at_its_old_address():
    one, other = (Gateway(GatewayEntry(name, ""), 0) for name in ("one", "other"))
    sources = GatewaySources()
    for gateway in (one, other, one):
        sources.add(gateway, (NORTH,))
    assert sources.find(NORTH, b"") is one, "however often the DNS says the same"
    sources.add(one, (MOVED,))
    assert [sources.find(at, b"") for at in (NORTH, MOVED)] == [other, one]


def test_reload_with_unchanged_gateways_does_not_rebuild_them():
    table = GatewayTable.create(None, 8)
    source = GatewaySource(Path(), table)
    members = {"north": {"uri": "sip:192.0.2.50"}, "south": {"uri": "sip:192.0.2.60"}}

    def look(order: list[str]) -> bool:
        described = {"members": {name: members[name] for name in order}}
        return source.look({**SETS, "more": GatewaySetSettings.model_validate(described)})

    assert look(["north", "south"])
    assert not look(["north", "south"])
    assert look(["south", "north"]), "the order decides who is first"


def test_new_route_snapshot_is_loaded_once_and_only_when_readable(tmp_path):
    table = SimpleNamespace(generation=0)
    source = GatewaySource(tmp_path, table)
    assert source.look(SETS)
    table.generation = 1
    assert not source.look(SETS)
    assert (source.look({}), source.groups) == (True, {}), "a reload does not wait for it"
    RouteBook.write(str(book_file(tmp_path, 1)), {}, 0, b"{}")
    assert [source.look(SETS) for _ in range(2)] == [True, False]
    table.generation = 2
    assert not source.look(SETS)
    RouteBook.write(str(book_file(tmp_path, 2)), {}, 0, b'{"users": {}}')
    assert (source.look(SETS), source.read) == (True, {"users": {}}), "it is tried again"


def test_gateway_in_several_sets_is_shared_but_uses_options_of_each():
    table = GatewayTable.create(None, 8)
    source = GatewaySource(Path(), table)
    kept = SETS["carriers"].model_copy(update={"keep_uri": True})
    source.look({**SETS, "kept": kept, "again": SETS["carriers"]})
    assert [(each.name, each.aor) for each in entries(source.groups)] == [
        ("north", "sip:north.example.net"),
        ("south", "sip:192.0.2.60"),
    ]
    first, kept, again = (each.members[0] for each in gateways_from(source, table).sets.values())
    assert (first is again, first.keeps_uri, kept.keeps_uri) == (True, False, True)
    assert gateways_from(source, table, float).uniform is float


def test_explicit_registrar_overrides_account_domain():
    said = {"uri": "sip:192.0.2.1", "username": "us@carrier.example", "registrar": "sip:r.example"}
    source = GatewaySource(Path(), GatewayTable.create(None, 8))
    source.look({"a": GatewaySetSettings.model_validate({"members": {"north": said}})})
    assert [each.registrar for each in entries(source.groups)] == ["sip:r.example"]


@pytest.mark.parametrize("name", ["south", "#south"])
def test_entry_disabled_in_config_is_disabled_in_reused_table_row(name):
    table = GatewayTable.create(None, 1)
    table.claim(b"gone", 1)
    source = GatewaySource(Path(), table)
    if name == "south":
        source.groups = {"a": Group("free", 0, False, members=[GatewayEntry(name, "sip:a", False)])}
        gateways_from(source, table)
    else:
        source.read = {"carriers": {"south": [False, False, "", []]}, "users": {}}
        router_from(RouteBook.write(None, {}, 0, b""), source.read, [], table)
    switch(source, table, None)
    assert (table.find(name.encode()), bool(table.is_disabled(0))) == (0, True)
