"""Nodes that share a database leave one row per call in `acc` and `missed_calls`."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import orjson
from sqlalchemy import Engine, text

from tests.storage.conftest import Rows
from tests.support.workers.repeated_calls import REPEATED_CALLS
from workers.storage.cdr_index import CDR_INDEX_RETENTION_S, DuplicateCheck
from workers.storage.cdr_rows import CdrInserter
from workers.storage.cdr_tables import CdrCopier

START = 1_700_000_000


def cdr(number: int, code: int, end: int, **more: object) -> dict[str, object]:
    """Return a CDR. All have the same Call-ID and tags, as a caller's repeated attempts do."""
    call = {"did": f"1.7.{number}", "call_id": "c", "caller_tag": "a" * 70, "callee_tag": "b"}
    answer, duration = (START + 1, end - 1) if code == 200 else (None, 0)
    times = {"start": START, "answer": answer, "end": START + end, "duration": duration}
    return call | times | {"code": code, "variables": {}} | more


def test_superseding_cdr_replaces_the_row(engine: Engine, rows: Rows, tmp_path: Path) -> None:
    def write(node: int, *cdrs: dict[str, object]) -> tuple[list[object], list[object]]:
        cdr_file = tmp_path / f"node{node}"
        with cdr_file.open("ab") as file:
            file.writelines(orjson.dumps(each) + b"\n" for each in cdrs)
        with engine.begin() as connection:
            assert CdrCopier(node, cdr_file, tmp_path, lambda: START).copy_batch(connection)
        return (
            [row["duration"] for row in rows("SELECT duration FROM acc ORDER BY id")],
            [row["sip_code"] for row in rows("SELECT sip_code FROM missed_calls ORDER BY id")],
        )

    guess = cdr(3, 200, 900, inferred=["end"])
    assert write(1, cdr(1, 408, 30), cdr(2, 408, 30), guess, guess) == ([899], ["408", "408"])
    assert write(2, cdr(2, 408, 30), cdr(1, 200, 61), cdr(3, 200, 11)) == ([60, 10], ["408"])
    assert write(1, guess, cdr(1, 487, 5), cdr(1, 200, 61)) == ([60, 10], ["408"])
    write(1, cdr(4, 486, CDR_INDEX_RETENTION_S + 40))
    assert len(rows("SELECT id FROM sipherd_cdr_index")) == 2


def test_times_tell_calls_with_the_same_identifiers_apart(engine: Engine, rows: Rows) -> None:
    cases = product(REPEATED_CALLS.items(), (1, -1), (1, 9))
    for number, ((name, (cdrs, durations)), order, batch_size) in enumerate(cases):
        cdrs = [each | {"call_id": str(number)} for each in cdrs[::order]]
        for check in (DuplicateCheck.INDEX, DuplicateCheck.INDEX_AND_ROWS, DuplicateCheck.ROWS):
            for first in range(0, len(cdrs), batch_size):
                with engine.begin() as connection:
                    CdrInserter().insert(connection, cdrs[first : first + batch_size], check)
            stored = rows(f"SELECT duration FROM acc WHERE callid = '{number}' ORDER BY duration")
            assert [row["duration"] for row in stored] == durations, (name, order, batch_size, check)
    assert rows("SELECT id FROM missed_calls") == []


def test_entry_of_version_1_2_recognises_its_call_and_no_later_one(engine: Engine, rows: Rows) -> None:
    first, later = REPEATED_CALLS["next day"][0]
    with engine.begin() as connection:
        CdrInserter().insert(connection, [first | {"inferred": ["end"], "duration": 0}], DuplicateCheck.INDEX)
        table_name, values = orjson.loads(connection.scalar(text("SELECT row_key FROM sipherd_cdr_index")))
        del values["start_ms"]
        old_key = orjson.dumps([table_name, values]).decode()
        connection.execute(text("UPDATE sipherd_cdr_index SET row_key = :key"), {"key": old_key})
        for each in (later, first):
            CdrInserter().insert(connection, [each], DuplicateCheck.INDEX)
    assert [row["duration"] for row in rows("SELECT duration FROM acc ORDER BY duration")] == [1, 600]
