"""Applying IP bans replicated from another node."""

from __future__ import annotations

from ipaddress import ip_network

from proxy.limits.source import Trusted, source_of
from proxy.script_tables.bans import follow
from proxy.script_tables.record import Part, Record, encode
from proxy.shm.sources import Sources

WALL, NOW = 1_700_000_000_000, 50_000


def test_ban_lasts_until_expiry_or_lifting_and_skips_trusted_sources():
    sources = Sources.create(None, 16, unit=1_000, density=3, seed=7)
    banned = Record(parts=(Part((4, 2), 1, WALL + 9, 1), Part((5, 1), 1, WALL + 60_000, 1)))
    lifted = banned.removed((6, 1), WALL)
    name = b"\x00192.0.2.1"
    assert not follow(sources, Trusted([]), b"\0no address", encode(banned), WALL, NOW)
    assert follow(sources, Trusted([]), name, encode(banned), WALL, NOW)
    assert sources.banned(NOW) == [(source_of("192.0.2.1"), 60_000)]
    assert not follow(sources, Trusted([]), name, encode(lifted), WALL, NOW)
    assert sources.banned(NOW) == []
    trusted = Trusted([ip_network("192.0.2.0/24")])
    assert not follow(sources, trusted, name, encode(banned), WALL, NOW)
    assert sources.banned(NOW) == []


def test_ban_evicts_the_one_that_expires_first():
    sources = Sources.create(None, 16, unit=1_000, density=3, seed=7)
    for number, lasts_ms in enumerate((60_000, *range(1_000, 1_100))):
        record = Record(parts=(Part((4, 2), 1, WALL + lasts_ms, 1),))
        follow(sources, Trusted([]), b"\x00192.0.2.%d" % number, encode(record), WALL, NOW)
    assert (source_of("192.0.2.0"), 60_000) in sources.banned(NOW)
