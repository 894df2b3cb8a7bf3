"""Applying IP bans replicated from another node."""

from __future__ import annotations

from ipaddress import ip_network

from proxy.limits.source_keys import TrustedNetworks, parse_source_key
from proxy.script_tables.bans import apply_ban_record
from proxy.script_tables.record import NodeShareOfTableValue, ScriptTableRecord, encode_script_table_record
from proxy.shm.flood_sources import FloodSourceTable

WALL, NOW = 1_700_000_000_000, 50_000


def test_ban_lasts_until_expiry_or_lifting_and_skips_trusted_sources():
    sources = FloodSourceTable.create(None, 16, sampling_interval_ms=1_000, max_datagrams_per_interval=3, seed=7)
    banned = ScriptTableRecord(
        node_values=(NodeShareOfTableValue((4, 2), 1, WALL + 9, 1), NodeShareOfTableValue((5, 1), 1, WALL + 60_000, 1))
    )
    lifted = banned.as_tombstone((6, 1), WALL)
    name = b"\x00192.0.2.1"
    assert not apply_ban_record(
        sources, TrustedNetworks([]), b"\0no address", encode_script_table_record(banned), WALL, NOW
    )
    assert apply_ban_record(sources, TrustedNetworks([]), name, encode_script_table_record(banned), WALL, NOW)
    assert sources.list_bans(NOW) == [(parse_source_key("192.0.2.1"), 60_000)]
    assert not apply_ban_record(sources, TrustedNetworks([]), name, encode_script_table_record(lifted), WALL, NOW)
    assert sources.list_bans(NOW) == []
    trusted = TrustedNetworks([ip_network("192.0.2.0/24")])
    assert not apply_ban_record(sources, trusted, name, encode_script_table_record(banned), WALL, NOW)
    assert sources.list_bans(NOW) == []


def test_ban_evicts_the_one_that_expires_first():
    sources = FloodSourceTable.create(None, 16, sampling_interval_ms=1_000, max_datagrams_per_interval=3, seed=7)
    for number, lasts_ms in enumerate((60_000, *range(1_000, 1_100))):
        record = ScriptTableRecord(node_values=(NodeShareOfTableValue((4, 2), 1, WALL + lasts_ms, 1),))
        apply_ban_record(
            sources, TrustedNetworks([]), b"\x00192.0.2.%d" % number, encode_script_table_record(record), WALL, NOW
        )
    assert (parse_source_key("192.0.2.0"), 60_000) in sources.list_bans(NOW)
