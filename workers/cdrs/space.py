"""Forecasts whether the disk, and the limits on the copies, will hold the CDRs of the coming days.

The rate comes from the catalog and not from samples of the free space. So it survives a restart, and neither the daily
compression of a CDR file nor another program's large file looks like a trend.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.cdrs.catalog import DAY_MS, MAX_SEGMENTS, Catalog, Segment
from workers.cdrs.store import measure_free_space
from workers.settings.storage import DialogSettings
from workers.system.rotated_files import list_recent_rotated_files

FORECAST_DAYS: Final = 14
# Sizes in relation to the copies, at high call rates. At low rates they are smaller.
_SIZE_WITH_INDEX: Final = 2
_SIZE_OF_PLAIN_FILE: Final = 7
_SIZE_OF_COMPRESSED_FILE: Final = 1
_COMPRESSED_SUFFIXES: Final = (".gz", ".xz", ".bz2", ".zst")


def list_space_problems(catalog: Catalog, settings: DialogSettings, now_ms: int) -> Iterator[str]:
    """Yield a message for each thing that is full, or will be within `FORECAST_DAYS`."""
    assert settings.cdr_file is not None
    growth = _forecast_copies(catalog.segments.values(), settings.cdr_copy_days, now_ms)
    if settings.cdr_copy_bytes is not None:
        room = settings.cdr_copy_bytes - sum(segment.size for segment in catalog.segments.values())
        if when := _describe_end(growth, room):
            yield (
                f"[dialog] cdr_copy_bytes {when}, and then copies are deleted before cdr_copy_days: "
                "remove or raise that limit, or lower cdr_copy_days"
            )
        growth = [min(each, max(room, 0)) for each in growth]
    if len(catalog.segments) >= MAX_SEGMENTS * 0.9:
        yield (
            f"the copies have {len(catalog.segments):,} files, and beyond {MAX_SEGMENTS:,} the oldest are deleted: "
            "each start of a node begins a file, so look for crashes in the logs"
        )
    with suppress(OSError):  # the archiver reports a directory that cannot be read
        file_bytes = _measure_daily_file_bytes(catalog, settings.cdr_file, now_ms)
        growth = [each * _SIZE_WITH_INDEX + day * file_bytes for day, each in enumerate(growth)]
        if when := _describe_end(growth, measure_free_space(settings.cdr_file.parent)):
            yield (
                f"the disk of {settings.cdr_file.parent} {when}: "
                "enlarge it, move rotated CDR files elsewhere, or lower [dialog] cdr_copy_days"
            )


def _describe_end(growth: list[int], room: int) -> str:
    """Return when the growth until each coming day exceeds the room, or "" if it does not."""
    day = next((day for day, size in enumerate(growth) if size > room), None)
    if day is None:
        return ""
    return f"will be full within {day} {'days' if day > 1 else 'day'} at the present call rate" if day else "is full"


def _forecast_copies(segments: Collection[Segment], retention_days: int, now_ms: int) -> list[int]:
    """Return by how many bytes the copies will have grown after 0 to `FORECAST_DAYS` days."""
    daily_bytes, growth = _measure_daily_bytes(segments, now_ms), []
    for day in range(FORECAST_DAYS + 1):
        expiry_ms = now_ms + (day - retention_days) * DAY_MS
        expired_bytes = sum(segment.size for segment in segments if segment.last_ms < expiry_ms)
        growth.append(min(day, retention_days + 1) * daily_bytes - expired_bytes)
    return growth


def _measure_daily_file_bytes(catalog: Catalog, cdr_file: Path, now_ms: int) -> int:
    """Return by how much this node's CDR files grow in a day. The server never deletes them."""
    own = [each for name, each in catalog.segments.items() if name.startswith(f"{catalog.own_source.node}-")]
    is_compressed = any(path.suffix in _COMPRESSED_SUFFIXES for path in list_recent_rotated_files(cdr_file))
    return _measure_daily_bytes(own, now_ms) * (_SIZE_OF_COMPRESSED_FILE if is_compressed else _SIZE_OF_PLAIN_FILE)


def _measure_daily_bytes(segments: Collection[Segment], now_ms: int) -> int:
    """Return the bytes of the last day, or the last week's average if that is more, as after a weekend."""
    return max(_sum_bytes_since(segments, now_ms - DAY_MS), _sum_bytes_since(segments, now_ms - 7 * DAY_MS) // 7)


def _sum_bytes_since(segments: Collection[Segment], since_ms: int) -> int:
    return sum(
        each.size * (each.last_ms + 1 - max(each.first_ms, since_ms)) // (each.last_ms + 1 - each.first_ms)
        for each in segments
        if each.last_ms >= max(since_ms, each.first_ms)
    )
