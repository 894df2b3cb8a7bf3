"""This node's media relays (rtpengine) and whether each is enabled.

Each relay is represented by a gateway object, so that the code which enables and disables gateways
works for relays too.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from proxy.cluster.gateway_states import RECORD_KIND_ADMIN_STATE, GatewayStateStore
from proxy.errors import TableFull
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.shm.gateway_table import GatewayTable
from workers.runtime.gateways import is_gateway_enabled, override_gateway_admin_state
from workers.settings.media import RELAY_SET_SEPARATOR, MediaSettings

# snapshot key for the rows of the rtpengine table
TABLE_DATA_KEY_FOR_RTPENGINE_ROWS: Final = "engines"

MediaRelaySets = dict[int, list[GatewayEntry]]


def build_media_relay_sets(settings: MediaSettings, table_data: Mapping[str, Any]) -> MediaRelaySets:
    """Return the media relays from the configuration and the database, by set number.

    Each entry's `uri` is the relay's ng protocol address.
    """
    relay_sets: MediaRelaySets = {}
    stored = table_data.get(TABLE_DATA_KEY_FOR_RTPENGINE_ROWS, ()) if settings.table else ()
    for spec in (*settings.rtpengine, *stored):
        set_id, _, relay = spec.rpartition(RELAY_SET_SEPARATOR)
        address, _, weight = relay.partition("=")
        members = relay_sets.setdefault(int(set_id or 0), [])
        if address not in {member.uri for member in members}:
            entry = GatewayEntry(f"rtpengine {address}", address, weight=int(weight or 1))
            members.append(entry)
    return dict(sorted(relay_sets.items()))


def iter_media_relays(sets: MediaRelaySets) -> Iterator[GatewayEntry]:
    """Yield every media relay, once for each set it belongs to."""
    return (entry for members in sets.values() for entry in members)


def wrap_media_relays_as_gateways(sets: MediaRelaySets, table: GatewayTable) -> dict[int, list[Gateway]]:
    """Build a `Gateway` object for each media relay and return them by relay set. Relays are
    modelled as gateways so that they can be disabled in the same way. Each object refers to the
    relay's state in shared memory.
    """
    members: dict[int, list[Gateway]] = {}
    for set_id, entries in sets.items():
        for entry in entries:
            with suppress(TableFull):
                row = table.find_or_allocate_row(entry.name.encode(), int(time.time()))
                gateway = Gateway(entry._replace(name=entry.uri), row)
                members.setdefault(set_id, []).append(gateway)
    return members


# -- operator overrides ---------------------------------------------------------------------------


def is_relay_enabled(set_number: int, entry: GatewayEntry, state_store: GatewayStateStore) -> bool:
    """Return True if a media relay is enabled in the relay set with the given number.

    An operator command for that one set takes precedence over the relay's general state.
    """
    override = state_store.get(RECORD_KIND_ADMIN_STATE, _relay_override_key(set_number, entry))
    return is_gateway_enabled(entry, state_store) if override is None else override.payload == b"\1"


def is_relay_enabled_in_any_set(sets: MediaRelaySets, entry: GatewayEntry, state_store: GatewayStateStore) -> bool:
    """Return True if a media relay is enabled in at least one set."""
    return any(entry in sets[number] and is_relay_enabled(number, entry, state_store) for number in sets)


def set_relay_enabled(
    set_number: int, media_relay: GatewayEntry, enabled: bool, state_store: GatewayStateStore, now_ms: int
) -> None:
    """Enable or disable a media relay in one set, cluster-wide."""
    state_store.write_state(
        RECORD_KIND_ADMIN_STATE, _relay_override_key(set_number, media_relay), bytes((enabled,)), now_ms
    )


def set_relay_enabled_in_all_sets(
    sets: MediaRelaySets, entry: GatewayEntry, enabled: bool, state_store: GatewayStateStore, now_ms: int
) -> None:
    """Enable or disable a media relay in all sets, clearing any per-set overrides."""
    override_gateway_admin_state(entry, enabled, state_store, now_ms)
    for set_id in sets:
        state_store.remove_state(RECORD_KIND_ADMIN_STATE, _relay_override_key(set_id, entry), now_ms)


def _relay_override_key(set_number: int, entry: GatewayEntry) -> bytes:
    """Return the key that stores whether an operator has enabled a media relay in one relay set."""
    return f"{entry.name} in {set_number}".encode()
