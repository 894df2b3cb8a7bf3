"""Call detail records in the tables `acc` and `missed_calls`, as OpenSIPS fills them.

The file of call detail records has each call once. Each database follows it at its own pace, and
notes in the same transaction how far it has come. So each call is there once, whatever is killed,
and a database that was away gets what it lacks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

import orjson
from sqlalchemy import Column, Connection, MetaData, Table, delete, insert, select

from proxy.constants import reason_phrase
from proxy.storage import schema
from workers.runtime.child import Child
from workers.storage.circuit_breaker import Unavailable
from workers.storage.database import BadStatement, Database
from workers.storage.database_clock import DatabaseClock
from workers.system.rotated_files import latest_files

LINES: Final = 500  # of one transaction
BLOCK_BYTES: Final = 1 << 20
LOOK_S: Final = 1.0
REFUSED_S: Final = 30.0  # before a database that does not like our rows is tried again
SECOND_NOTE: Final = 1 << 30  # added to the id of a node: the row that has `first_ms`
_notes: Final = schema.accounted.c

Detail = Mapping[str, Any]


class Place(NamedTuple):
    """How far a database has come: in the file that begins with this call, at this byte."""

    first: str
    position: int
    first_ms: int = 0  # when that call has ended: it tells older files when this one is gone


def unread(path: Path, place: Place | None) -> tuple[list[Detail], Place | None]:
    """The next calls behind a place, and the place behind them."""
    files = _files(path)
    names = [top.first for top, _ in files]
    start = names.index(place.first) if place and place.first in names else 0
    for top, file in files[start:]:
        if place and top.first_ms < place.first_ms and file != path:
            continue
        position = place.position if place and place.first == top.first else 0
        with file.open("rb") as opened:
            opened.seek(position)
            lines = opened.read(BLOCK_BYTES).split(b"\n")[:-1][:LINES]
        if lines:
            place = top._replace(position=position + sum(map(len, lines)) + len(lines))
            return [detail for line in lines if (detail := _detail(line))], place
    return [], place


def _files(path: Path) -> list[tuple[Place, Path]]:
    """The file and those renamed last, the oldest first, each with the place at its top.

    A copy stands right behind what it was made of: elsewhere it would lead back, again and again.
    """
    found: dict[Place, list[Path]] = {}
    for file in latest_files(path):
        if file.is_file():
            with file.open("rb") as opened:
                first = _detail(opened.readline())
            if first:
                top = Place(str(first["did"]), 0, round(first.get("end", 0) * 1_000))
                found.setdefault(top, []).append(file)
    return [(top, file) for top, alike in found.items() for file in alike]


def _detail(line: bytes) -> Detail:
    """What a line says; nothing if it is none of ours."""
    try:
        detail = orjson.loads(line)
    except orjson.JSONDecodeError:
        return {}
    return detail if isinstance(detail, dict) and "did" in detail else {}


def row_of(detail: Detail, table: Table, clock: DatabaseClock, plainly: bool) -> dict[str, Any]:
    """The row of a call. Columns that somebody has added get what the file has by their names."""
    answered, ms_duration = detail["answer"], round(detail["duration"] * 1_000)
    moment = answered or detail["end"]
    told: dict[str, Any] = {
        **detail["variables"],
        **detail,
        "method": "INVITE",
        "from_tag": detail["caller_tag"],
        "to_tag": detail["callee_tag"],
        "callid": detail["call_id"],
        "sip_code": str(detail["code"]),
        "sip_reason": detail.get("phrase") or reason_phrase(detail["code"]).decode(),
        "time": clock.as_time(int(moment)),
        "created": clock.as_time(int(detail["start"])),
        "setuptime": int(moment) - int(detail["start"]),
        "duration": -(-ms_duration // 1_000),  # a second that has begun counts, as with OpenSIPS
        "ms_duration": ms_duration,
    }
    row = {}
    for column in table.columns:
        if column.name in told and column.name != "id":
            value = told[column.name]
            if isinstance(value, list | dict):
                value = orjson.dumps(value).decode()
            if plainly and isinstance(value, str):
                value = value.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")
            width = getattr(column.type, "length", None)
            row[column.name] = value[:width] if isinstance(value, str) and width else value
    return row


class CallRecords:
    """Follows the file for every database that has tables."""

    def __init__(self, child: Child, databases: list[Database]) -> None:
        self._child = child
        dialog = child.config.dialog
        self._path = dialog.cdr_file if dialog.cdr_tables else None
        self._due = dict.fromkeys(databases, 0.0)
        self._known: dict[Database, tuple[int, int]] = {}  # the file when a database had all of it

    def tick(self, now: float) -> bool:
        """Write what is new; whether there may be more at once."""
        more = False
        for database, at in self._due.items():
            if self._path is None or now < at or not database.is_well():
                continue
            self._due[database] = now + LOOK_S
            try:
                file = self._path.stat()
                if self._known.get(database) == (file.st_ino, file.st_size):
                    continue
                if self._write(database):
                    self._due[database] = now
                    more = True
                else:
                    self._known[database] = (file.st_ino, file.st_size)
            except BadStatement as error:
                self._due[database] = now + REFUSED_S
                self._child.log.error(
                    "call detail records wait", database=database.name, reason=error
                )
            except (OSError, Unavailable):
                continue
        return more

    def _write(self, database: Database) -> bool:
        """The next calls; if the database refuses them, once more in letters that it surely has."""
        try:
            return database.transaction(self._follow)
        except BadStatement:
            return database.transaction(partial(self._follow, plainly=True))

    def _follow(self, connection: Connection, plainly: bool = False) -> bool:
        assert self._path is not None
        node = self._child.config.node.id
        schema.accounted.create(connection, checkfirst=True)
        ours = _notes.id.in_((node, node + SECOND_NOTE))
        query = select(_notes.first, _notes.position).where(ours).order_by(_notes.id)
        notes = connection.execute(query).all()
        first_ms = notes[1].position if len(notes) > 1 else 0  # earlier versions have one row
        noted = Place(notes[0].first, notes[0].position, first_ms) if notes else None
        details, place = unread(self._path, noted)
        if place is None or place == noted:  # lines that are none of ours are passed over as well
            return False
        for table, rows in self._rows(connection, details, plainly):
            # A statement has the columns of its first row, and not every call has every variable.
            for _, alike in groupby(rows, key=tuple):
                connection.execute(insert(table), list(alike))
        connection.execute(delete(schema.accounted).where(ours))
        both = [(node, place.first, place.position), (node + SECOND_NOTE, "", place.first_ms)]
        connection.execute(insert(schema.accounted).values(both))
        return True

    def _rows(
        self, connection: Connection, details: list[Detail], plainly: bool
    ) -> Iterator[tuple[Table, list[dict[str, Any]]]]:
        clock = DatabaseClock(connection.dialect)
        clock.read(connection)
        for name, answered in (("acc", True), ("missed_calls", False)):
            times = [Column(each, schema.TIME) for each in ("time", "created")]
            table = Table(name, MetaData(), *times, autoload_with=connection)
            some = [each for each in details if (each["answer"] is not None) == answered]
            yield table, [row_of(each, table, clock, plainly) for each in some]
