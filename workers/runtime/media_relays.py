"""The media engines of this node, as gateways that their operator switches on and off."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from proxy.cluster.destinations import WANTED, Destinations
from proxy.errors import TableFull
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.shm.gateway_table import GatewayTable
from workers.runtime.gateways import is_wanted, want
from workers.settings.media import IN_SET, MediaSettings

PUBLISHED: Final = "engines"  # what a book says of the table rtpengine

EngineSets = dict[int, list[GatewayEntry]]


def engine_sets(settings: MediaSettings, read: Mapping[str, Any]) -> EngineSets:
    """The engines of the file, and those that its table has come to, by their sets.

    `uri` is the address of the ng protocol.
    """
    found: EngineSets = {}
    stored = read.get(PUBLISHED, ()) if settings.table else ()
    for described in (*settings.rtpengine, *stored):
        number, _, engine = described.rpartition(IN_SET)
        address, _, weight = engine.partition("=")
        members = found.setdefault(int(number or 0), [])
        if address not in {each.uri for each in members}:
            entry = GatewayEntry(f"rtpengine {address}", address, weight=int(weight or 1))
            members.append(entry)
    return dict(sorted(found.items()))


def engines_in(sets: EngineSets) -> Iterator[GatewayEntry]:
    """Every engine, once for each set that it stands in."""
    return (entry for members in sets.values() for entry in members)


def gateways_in(sets: EngineSets, table: GatewayTable) -> dict[int, list[Gateway]]:
    """Them as a worker chooses among them, each with its row in the shared table."""
    members: dict[int, list[Gateway]] = {}
    for number, entries in sets.items():
        for entry in entries:
            with suppress(TableFull):
                row = table.claim(entry.name.encode(), int(time.time()))
                found = Gateway(entry._replace(name=entry.uri), row)
                members.setdefault(number, []).append(found)
    return members


# -- what their operator wants --------------------------------------------------------------------


def is_used(number: int, entry: GatewayEntry, known: Destinations) -> bool:
    """Whether an engine is to get new calls of a set; what was said of that set alone counts."""
    said = known.look(WANTED, name_in(number, entry))
    return is_wanted(entry, known) if said is None else said.payload == b"\1"


def is_used_anywhere(sets: EngineSets, entry: GatewayEntry, known: Destinations) -> bool:
    """Whether it is to get those of any set."""
    return any(entry in sets[number] and is_used(number, entry, known) for number in sets)


def use(number: int, entry: GatewayEntry, enabled: bool, known: Destinations, now_ms: int) -> None:
    """Remember what is wanted of an engine in one set, on all nodes."""
    known.tell(WANTED, name_in(number, entry), bytes((enabled,)), now_ms)


def use_everywhere(
    sets: EngineSets, entry: GatewayEntry, enabled: bool, known: Destinations, now_ms: int
) -> None:
    """The same of all sets, whatever was said of one."""
    want(entry, enabled, known, now_ms)
    for number in sets:
        known.forget(WANTED, name_in(number, entry), now_ms)


def name_in(number: int, entry: GatewayEntry) -> bytes:
    """What an engine is called in one set."""
    return f"{entry.name} in {number}".encode()
