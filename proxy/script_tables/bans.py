"""Cluster-wide bans of IP addresses, which are replicated as entries of a shared key-value table
(script table).
"""

from __future__ import annotations

from proxy.limits.source import TrustedNetworks, parse_source_key
from proxy.script_tables.table import decode_or_empty
from proxy.shm.flood_sources import FloodSourceTable


def apply_ban_record(
    sources: FloodSourceTable,
    trusted: TrustedNetworks,
    name: bytes,
    body: bytes | None,
    wall_ms: int,
    now_ms: int,
) -> bool:
    """Ban or unban an IP address on this node according to a ban record shared by the cluster.

    Return True if the address is now banned. `wall_ms` is the current wall-clock time, in which the
    record expires; `now_ms` is the current time on the clock of the flood protection table
    `sources`.
    """
    try:
        source = parse_source_key(name[1:].decode())  # skip the leading zero byte
    except ValueError:
        return False
    live = decode_or_empty(body).unexpired_node_values(wall_ms)
    if not live or source in trusted:
        sources.lift_ban(source, now_ms)
        return False
    return sources.insert_and_ban(source, now_ms + live[-1].expires_at_ms - wall_ms, now_ms)
