"""Cluster-wide address bans, replicated through a dedicated script table."""

from __future__ import annotations

from proxy.limits.source import Trusted, source_of
from proxy.script_tables.table import read
from proxy.shm.sources import Sources


def follow(
    sources: Sources, trusted: Trusted, name: bytes, body: bytes | None, wall_ms: int, now_ms: int
) -> bool:
    """Apply a replicated ban record to the local flood guard; return True if banned.

    The record expires in wall-clock time (`wall_ms`); `now_ms` is the clock of `sources`.
    """
    try:
        source = source_of(name[1:].decode())  # skip the leading zero byte
    except ValueError:
        return False
    live = read(body).live(wall_ms)
    if not live or source in trusted:
        sources.lift(source, now_ms)
        return False
    return sources.keep_out(source, now_ms + live[-1].ends_ms - wall_ms, now_ms)
