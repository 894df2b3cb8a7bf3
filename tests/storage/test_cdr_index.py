"""Nodes that share a database leave one row per call in `acc` and `missed_calls`."""

from __future__ import annotations

from pathlib import Path

import orjson
from sqlalchemy import Engine

from tests.storage.conftest import Rows
from workers.storage.cdr_index import CDR_INDEX_RETENTION_S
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
