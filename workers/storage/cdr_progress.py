"""The table `sipherd_accounted`: how far each node's CDRs have been copied to a database, and which files it lacks."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final
from zlib import crc32

from sqlalchemy import Connection, delete, insert, select

from proxy.storage import schema
from workers.runtime.cdr_journal import CdrFilePosition

# A node has one row under its ID, and one for `end_time_of_first_cdr_ms`. The rows of gaps lie in between.
_GAP_ROW_BASE: Final = 1 << 29
_END_TIME_ROW_BASE: Final = 1 << 30
_table: Final = schema.cdr_export_progress_table


class CdrProgress:
    """The stored positions and gaps, within one transaction. A gap is identified by the start of its file."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        _table.create(connection, checkfirst=True)
        rows = connection.execute(select(_table.c.id, _table.c.first, _table.c.position)).all()
        numbers = {row_id: number for row_id, _, number in rows}
        self.position_by_node: dict[int, CdrFilePosition] = {
            node: CdrFilePosition(did, offset, numbers.get(node + _END_TIME_ROW_BASE, 0))
            for node, did, offset in rows
            if node < _GAP_ROW_BASE
        }
        self.gaps = {
            CdrFilePosition(did, 0, ms) for row_id, did, ms in rows if _GAP_ROW_BASE <= row_id < _END_TIME_ROW_BASE
        }

    def adopt_position(self, node: int, own_file_ids: list[str]) -> None:
        """Continue where this node has stopped under another node ID, which is recognised by its files."""
        stored = self.position_by_node
        candidates = [other for other, position in stored.items() if position.dialog_id_of_first_cdr in own_file_ids]
        if candidates and node not in candidates:
            former = max(
                candidates, key=lambda other: (stored[other].end_time_of_first_cdr_ms, stored[other].byte_offset)
            )
            self._delete_rows([former, former + _END_TIME_ROW_BASE])
            self.store_position(node, stored.pop(former))

    def store_position(self, node: int, position: CdrFilePosition) -> None:
        """Store how far a node's CDRs have been copied."""
        did, offset, end_ms = self.position_by_node[node] = position
        self._replace_rows([(node, did, offset), (node + _END_TIME_ROW_BASE, "", end_ms)])

    def add_gap(self, file: CdrFilePosition) -> None:
        """Record that CDRs of a file are missing."""
        self.gaps.add(file._replace(byte_offset=0))
        self._replace_rows([(_gap_row_id(file), file.dialog_id_of_first_cdr, file.end_time_of_first_cdr_ms)])

    def remove_gaps(self, gaps: set[CdrFilePosition]) -> None:
        """Record that these gaps have been filled or given up."""
        self._delete_rows([_gap_row_id(gap) for gap in gaps])
        self.gaps = self.gaps - gaps

    def _replace_rows(self, rows: list[tuple[int, str, int]]) -> None:
        self._delete_rows([row[0] for row in rows])
        self._connection.execute(insert(_table).values(rows))

    def _delete_rows(self, row_ids: list[int]) -> None:
        self._connection.execute(delete(_table).where(_table.c.id.in_(row_ids)))


def _gap_row_id(file: CdrFilePosition) -> int:
    return _GAP_ROW_BASE + crc32(file.dialog_id_of_first_cdr.encode()) % _GAP_ROW_BASE


def describe_gaps(gaps: Iterable[CdrFilePosition]) -> str:
    """Return a message that says which files to replay, or "" if there is no gap."""
    times = sorted(f"{datetime.fromtimestamp(gap.end_time_of_first_cdr_ms // 1_000, UTC):%F %T} UTC" for gap in gaps)
    if not times:
        return ""
    files = f"{len(times)} files that begin between {times[0]} and" if len(times) > 1 else "the file that begins at"
    return f"CDRs of {files} {times[-1]} are missing: run `sipherd cdr replay FILE...`"
