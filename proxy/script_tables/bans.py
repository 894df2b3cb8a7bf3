"""Cluster-wide bans of IP addresses, which are replicated as entries of a shared key-value table (script table)."""

from __future__ import annotations

from proxy.limits.source_keys import TrustedNetworks, parse_source_key
from proxy.script_tables.table import decode_record_or_default
from proxy.shm.flood_sources import FloodSourceTable


def apply_ban_record(
    source_table: FloodSourceTable,
    trusted_networks: TrustedNetworks,
    record_key: bytes,
    encoded_ban: bytes | None,
    wall_ms: int,
    now_ms: int,
) -> bool:
    """Ban or unban an IP address on this node according to a replicated ban record.

    Return True if the address is now banned. `record_key` is the record's key, which contains the
    address, and `encoded_ban` is the encoded record. The ban is stored in the flood protection
    table `source_table`. An address in `trusted_networks` is never banned.

    The record and the table use different clocks, so the current time is passed twice: `wall_ms` is
    the wall-clock time, and `now_ms` is the time on the table's clock.
    """
    try:
        source = parse_source_key(record_key[1:].decode())  # skip the leading zero byte
    except ValueError:
        return False
    live = decode_record_or_default(encoded_ban).unexpired_per_node_values(wall_ms)
    if not live or source in trusted_networks:
        source_table.lift_ban(source, now_ms)
        return False
    return source_table.insert_and_ban(source, now_ms + live[-1].expires_at_ms - wall_ms, now_ms)
