"""Gateway pools: a gateway with `each_address` stands for one gateway per address of its host name.

A worker resolves the names and publishes the addresses in a file, from which all processes derive the same gateways.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import orjson

from proxy.gateways.gateway import GatewayEntry
from workers.settings.gateways import GatewaySetSettings

_POOLS_FILE: Final = "gateway-pools.json"

PoolAddresses = dict[str, list[str]]  # "host:port" by the configured URI


def list_pool_uris(sets: Mapping[str, GatewaySetSettings]) -> set[str]:
    """Return the URIs of the gateways with `each_address`."""
    return {member.next_hop_uri for each in sets.values() for member in each.members.values() if member.each_address}


def read_pool_addresses(directory: Path) -> PoolAddresses:
    """Return the last published addresses, or {} if there are none."""
    try:
        return dict(orjson.loads((directory / _POOLS_FILE).read_bytes()))
    except (OSError, ValueError):
        return {}


def write_pool_addresses(directory: Path, pools: PoolAddresses) -> None:
    """Publish the addresses atomically."""
    draft = directory / f"{_POOLS_FILE}.new"
    draft.write_bytes(orjson.dumps(pools))
    os.replace(draft, directory / _POOLS_FILE)


def expand_pool(entry: GatewayEntry, pools: PoolAddresses) -> list[GatewayEntry]:
    """Return one gateway per address, or the entry itself if its name has never resolved."""
    parameters = "".join(entry.uri.rpartition("@")[2].partition(";")[1:])
    addresses = pools.get(entry.uri, ())
    return [entry._replace(name=f"{entry.name}@{x}", uri=f"sip:{x}{parameters}") for x in addresses] or [entry]
