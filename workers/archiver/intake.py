"""Copies this node's own CDRs from its CDR files into segments.

The files are followed, and gaps are detected, in the same way as for the CDR tables. A CDR that is read twice after a
crash is stored twice, and `cdr export` drops the duplicate.
"""

from __future__ import annotations

import secrets
import time
from pathlib import Path
from typing import Final

import orjson

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from workers.cdrs.catalog import DAY_MS, MAX_SEGMENTS, GapCause, SourceGap
from workers.cdrs.members import compress_member
from workers.cdrs.store import CopyStore, summarize_member
from workers.runtime.cdr_follower import CdrFileReader
from workers.runtime.cdr_journal import CdrFilePosition, find_skipped_files, lists_all_files, read_journal
from workers.settings.storage import DialogSettings
from workers.system.terminal_json import terminal_safe_json

# A file's CDRs are not in the order of their ends, because some are delayed.
_DISORDER_MS: Final = 3_600_000
_SEGMENT_BYTES: Final = 16 << 20
_SEGMENTS_PER_LIMIT: Final = 256
_SEGMENTS_PER_TOTAL: Final = 128


class CdrIntake:
    """Follows the CDR files of this node."""

    def __init__(self, store: CopyStore, cdr_file: Path, journal: Path) -> None:
        self._store = store
        self._reader = CdrFileReader(cdr_file)
        self._journal_path = journal
        # Each run begins a new segment, because the disk may have been rolled back to a shorter one than the peers'.
        self.segment_name = ""

    def copy_batch(self, now_ms: int, expired_before_ms: int, settings: DialogSettings) -> bool:
        """Copy the next batch; return False if there was none. Raise OSError also while the files are being rotated."""
        state, journal = self._store.state, read_journal(self._journal_path)
        before = state.position = state.position or self._choose_start(expired_before_ms)
        cdrs, after = self._reader.read_next_cdr_batch(before)
        if cdrs:
            self._append(cdrs, now_ms, settings)
        if skipped := find_skipped_files(journal, before, after):
            next_file_ms = now_ms if after is None or after == before else after.end_time_of_first_cdr_ms
            self._record_removed_files(skipped, min(now_ms, next_file_ms + _DISORDER_MS))
            after = skipped[-1] if after == before else after
        state.position = after
        return after != before

    def _choose_start(self, expired_before_ms: int) -> CdrFilePosition:
        """Return a position before the oldest file with a CDR that has not expired. Record what precedes it."""
        starts_ms = self._reader.list_file_starts_ms()
        expired_ms = [each for each in starts_ms if each <= expired_before_ms]
        journal = read_journal(self._journal_path)
        has_expired_files = any(each.end_time_of_first_cdr_ms <= expired_before_ms for each in journal)
        if expired_ms or has_expired_files or (starts_ms and not lists_all_files(self._journal_path)):
            first_ms = (
                max(expired_ms) if expired_ms else min(starts_ms, default=self._store.catalog.own_source.started_ms)
            )
            gap = SourceGap(
                cause=GapCause.UNLISTED_FILES, first_ms=0, last_ms=max(first_ms - 1, 0), predates_source=True
            )
            self._store.catalog.own_source.add_gap(gap)
        return CdrFilePosition("", 0, max(max(expired_ms, default=expired_before_ms) - 1, 1))

    def _record_removed_files(self, files: list[CdrFilePosition], last_ms: int) -> None:
        source = self._store.catalog.own_source
        first_ms = source.complete_until_ms or max(files[0].end_time_of_first_cdr_ms - _DISORDER_MS, 1)
        predates_source = not source.complete_until_ms and files[-1].end_time_of_first_cdr_ms < source.started_ms
        source.add_gap(
            SourceGap(cause=GapCause.REMOVED_FILE, first_ms=first_ms, last_ms=last_ms, predates_source=predates_source)
        )

    def _find_segment_limits(self, settings: DialogSettings) -> tuple[int, int]:
        """Return a segment's largest size and time span in ms. Both grow, so that the catalog can list all segments."""
        days = 1 + settings.cdr_copy_days * (1 + len(self._store.state.peers)) // (MAX_SEGMENTS // 2)
        if settings.cdr_copy_bytes is not None:
            return settings.cdr_copy_bytes // _SEGMENTS_PER_LIMIT, days * DAY_MS
        return max(_SEGMENT_BYTES, sum(self._store.catalog.stored_bytes.values()) // _SEGMENTS_PER_TOTAL), days * DAY_MS

    def _append(self, cdrs: list[CdrFields], now_ms: int, settings: DialogSettings) -> None:
        catalog = self._store.catalog
        segment_bytes, segment_ms = self._find_segment_limits(settings)
        member = compress_member(terminal_safe_json(b"".join(orjson.dumps(cdr) + b"\n" for cdr in cdrs)))
        added = summarize_member(cdrs, 0)
        segment = catalog.segments.get(self.segment_name)
        if (
            segment is None
            or segment.size != catalog.stored_bytes.get(self.segment_name)
            or segment.size + len(member) > segment_bytes
            or added.last_ms - segment.first_ms > segment_ms  # a segment expires as a whole
        ):
            created = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_ms // 1_000))
            self.segment_name = f"{catalog.own_source.node}-{created}-{secrets.token_hex(4)}.copy"
        self._store.append(self.segment_name, member)
        added.size = catalog.stored_bytes[self.segment_name]
        catalog.extend_segment(self.segment_name, added)
