"""This node's media relays (rtpengine), modelled as gateways that can be disabled."""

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

PUBLISHED: Final = "engines"  # snapshot key for the rows of the rtpengine table

EngineSets = dict[int, list[GatewayEntry]]


def engine_sets(settings: MediaSettings, read: Mapping[str, Any]) -> EngineSets:
    """Return the media relays from the configuration and the database, by set number.

    Each entry's `uri` is the relay's ng protocol address.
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
    """Yield every media relay, once for each set it belongs to."""
    return (entry for members in sets.values() for entry in members)


def gateways_in(sets: EngineSets, table: GatewayTable) -> dict[int, list[Gateway]]:
    """Build a `Gateway` for each media relay, by set, with its row in the shared table."""
    members: dict[int, list[Gateway]] = {}
    for number, entries in sets.items():
        for entry in entries:
            with suppress(TableFull):
                row = table.claim(entry.name.encode(), int(time.time()))
                found = Gateway(entry._replace(name=entry.uri), row)
                members.setdefault(number, []).append(found)
    return members


# -- operator overrides ---------------------------------------------------------------------------


def is_used(number: int, entry: GatewayEntry, known: Destinations) -> bool:
    """Return True if a media relay is enabled in a set; a per-set override takes precedence."""
    said = known.look(WANTED, name_in(number, entry))
    return is_wanted(entry, known) if said is None else said.payload == b"\1"


def is_used_anywhere(sets: EngineSets, entry: GatewayEntry, known: Destinations) -> bool:
    """Return True if a media relay is enabled in at least one set."""
    return any(entry in sets[number] and is_used(number, entry, known) for number in sets)


def use(number: int, entry: GatewayEntry, enabled: bool, known: Destinations, now_ms: int) -> None:
    """Enable or disable a media relay in one set, cluster-wide."""
    known.tell(WANTED, name_in(number, entry), bytes((enabled,)), now_ms)


def use_everywhere(
    sets: EngineSets, entry: GatewayEntry, enabled: bool, known: Destinations, now_ms: int
) -> None:
    """Enable or disable a media relay in all sets, clearing any per-set overrides."""
    want(entry, enabled, known, now_ms)
    for number in sets:
        known.forget(WANTED, name_in(number, entry), now_ms)


def name_in(number: int, entry: GatewayEntry) -> bytes:
    """Return the key under which a media relay's override for one set is stored."""
    return f"{entry.name} in {number}".encode()
