"""CDRs are written to OpenSIPS' `acc` and `missed_calls` tables exactly once."""

from __future__ import annotations

import gzip
import os
from datetime import datetime
from pathlib import Path

import orjson
from sqlalchemy import Engine, text

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import Phone
from tests.storage.calling import POLICY, SETTINGS, Call
from tests.storage.conftest import MakeNode, Rows, Sides, only_on
from tests.support.workers.child_fixtures import without_root_privileges
from workers.runtime.cdr_follower import CdrFileReader
from workers.runtime.cdr_journal import CdrFilePosition
from workers.storage.cdr_index import DuplicateCheck
from workers.storage.cdr_rows import CdrInserter
from workers.storage.setup import check_database, create_tables, upgrade_tables

TABLES = 'cdr_file = "{folder}/calls.jsonl"\ncdr_tables = true\n'


def start(make_node: MakeNode, directory: Path, url: str):
    settings = SETTINGS.format(mode="none", more=TABLES.format(folder=directory))
    node = make_node(f'urls = ["{url}"]', settings)
    (node.directory / "policy.py").write_text(POLICY)
    return node.start()


def make_missed_call(caller: Phone, callee: Phone) -> None:
    invite = caller.build_invite(f"sip:bob@{callee.address}")
    caller.send(invite)
    callee.respond(callee.expect(method="INVITE"), 486, "Busy Here")
    caller.send_ack_for_failure(invite, caller.expect(486))
    callee.expect(method="ACK")


def test_table_object_is_reused_until_a_column_changes(engine: Engine) -> None:
    """SQLAlchemy's statement cache keeps every table object alive."""
    writer = CdrInserter()
    with engine.begin() as connection:
        first = writer._reflect_table(connection, "acc")
        assert writer._reflect_table(connection, "acc") is first
        connection.execute(text("ALTER TABLE acc ADD COLUMN caller VARCHAR(20)"))
        assert "caller" in writer._reflect_table(connection, "acc").columns


def test_cost_is_a_number_that_sql_can_add(engine: Engine) -> None:
    plain = {"did": "1.1.1", "call_id": "c", "caller_tag": "a", "callee_tag": "b", "code": 200, "variables": {}}
    plain |= {"start": 1.7e9, "answer": 1.7e9, "end": 1.7e9 + 5, "duration": 5}
    cdrs = [plain | {"cost": "1234.000001"}, plain | {"cost": "0.10", "cost_estimated": True}, plain]
    with engine.begin() as connection:
        CdrInserter().insert(connection, cdrs, DuplicateCheck.NONE)
        total, estimates = connection.execute(text("SELECT SUM(cost), SUM(cost_estimated) FROM acc")).one()
    assert (f"{total:.6f}", estimates) == ("1234.100001", 1)


def test_invoice_fields_reach_new_and_upgraded_tables_and_old_ones_keep_working(url: str, engine: Engine) -> None:
    forwards = [{"user": "bob@example.com", "target": "+4915", "reason": "busy"}]
    invoice = {"dialled": "+4915", "caller_id": "+4930", "withheld": True, "called_user": "bob@example.com"}
    invoice["billed_to"] = "ann@example.com"
    plain = {"did": "1.1.1", "call_id": "c", "caller_tag": "a", "callee_tag": "b", "code": 200, "variables": {}}
    plain |= {"start": 1.7e9, "answer": 1.7e9, "end": 1.7e9 + 5, "duration": 5}
    inserter, names = CdrInserter(), [*invoice, "forwards"]

    def insert_and_read(columns: str) -> list[tuple]:
        with engine.begin() as connection:
            connection.execute(text("DELETE FROM acc"))
            inserter.insert(connection, [plain | invoice | {"forwards": forwards}, plain], DuplicateCheck.NONE)
            return list(map(tuple, connection.execute(text(f"SELECT {columns} FROM acc ORDER BY id"))))

    expected = [
        ("+4915", "+4930", 1, "bob@example.com", "ann@example.com", orjson.dumps(forwards).decode()),
        (None,) * 6,
    ]
    assert insert_and_read(", ".join(names)) == expected
    with engine.begin() as connection:
        for name in names:
            connection.execute(text(f"ALTER TABLE acc DROP COLUMN {name}"))
        connection.execute(text("ALTER TABLE acc ADD COLUMN caller_id VARCHAR(20) NOT NULL DEFAULT 'unknown'"))
    assert (insert_and_read("caller_id"), check_database(url)) == ([("+4930",), ("unknown",)], [])
    assert "column acc.dialled added" in upgrade_tables(url)
    assert insert_and_read(", ".join(names))[0] == expected[0]


def test_ended_calls_are_in_the_tables(
    url: str, engine: Engine, rows: Rows, make_node: MakeNode, sides: Sides, tmp_path: Path
) -> None:
    with engine.begin() as connection:  # operators add columns for billing
        connection.execute(text("ALTER TABLE acc ADD COLUMN caller VARCHAR(20)"))
    node = start(make_node, tmp_path, url)
    caller, callee = sides(node)
    call = Call(caller, callee, 1)
    call.hang_up(caller)
    make_missed_call(caller, callee)
    wait_for(lambda: len(rows("SELECT id FROM acc")) + len(rows("SELECT id FROM missed_calls")) == 2)
    (up,) = rows("SELECT * FROM acc")
    assert (up["method"], up["sip_code"], up["sip_reason"]) == ("INVITE", "200", "OK")
    assert (up["callid"], up["from_tag"], up["to_tag"]) == (call.call_id, "c1", "tbob")
    assert up["caller"] == "sip:alice@example.co"
    assert 0 <= int(str(up["duration"])) <= 5
    created_at = datetime.fromisoformat(str(up["created"]))
    assert abs((datetime.now() - created_at).total_seconds()) < 60
    (missed,) = rows("SELECT * FROM missed_calls")
    assert (missed["sip_code"], missed["sip_reason"]) == ("486", "Busy Here")
    node.kill()
    node.start()
    Call(caller, callee, 2).hang_up(callee)
    wait_for(lambda: len(rows("SELECT id FROM acc")) == 2)


def test_each_cdr_is_written_once_after_database_outage(
    mariadb: MariaDb, make_node: MakeNode, sides: Sides, tmp_path: Path
) -> None:
    url = mariadb.url("records")
    create_tables(url)
    node = start(make_node, tmp_path, url)
    caller, callee = sides(node)
    Call(caller, callee, 1).hang_up(caller)
    wait_for(lambda: mariadb.execute_sql("SELECT COUNT(*) FROM records.acc") == "1\n")
    mariadb.stop()
    Call(caller, callee, 2).hang_up(caller)
    file = tmp_path / "calls.jsonl"
    wait_for(lambda: file.read_bytes().count(b"\n") == 2)
    file.rename(tmp_path / "calls.jsonl.1")
    Call(caller, callee, 3).hang_up(caller)
    node.kill()
    node.start()
    mariadb.start()
    ids = "SELECT GROUP_CONCAT(from_tag ORDER BY from_tag) FROM records.acc"
    wait_for(lambda: mariadb.execute_sql(ids) == "c1,c2,c3\n")


@only_on("mariadb")
def test_many_invalid_lines_do_not_block_later_cdrs(url, engine, rows, make_node, tmp_path):
    detail = {"did": "1", "call_id": "later", "caller_tag": "c", "callee_tag": "", "code": 486}
    detail |= {"start": 1, "answer": None, "end": 2, "duration": 0.0, "variables": {}}
    lines = [b'{"did": "0"}'[:-1]] * 1_200
    (tmp_path / "calls.jsonl").write_bytes(
        b"\n".join([orjson.dumps(detail), *lines, orjson.dumps(detail | {"did": "2"}), b""])
    )
    start(make_node, tmp_path, url)
    wait_for(lambda: len(rows("SELECT id FROM missed_calls")) == 2)


def test_read_position_follows_rotated_and_truncated_files(tmp_path: Path) -> None:
    file = tmp_path / "cdr"
    old, new = tmp_path / "cdr.1", tmp_path / "cdr"
    assert CdrFileReader(file).read_next_cdr_batch(None) == ([], None)
    old.write_text('{"did": "a"}\nno\n7\n{ }\n{"did": "b"}\n{"did": "half')
    cdrs, position = CdrFileReader(file).read_next_cdr_batch(None)
    assert ([cdr["did"] for cdr in cdrs], position) == (["a", "b"], CdrFilePosition("a", 35))
    assert CdrFileReader(file).read_next_cdr_batch(position) == ([], position)
    (tmp_path / "cdr.2.gz").write_bytes(b"\x1f\x8b")
    new.write_text('{"did": "half"}\n')
    cdrs, position = CdrFileReader(file).read_next_cdr_batch(position)
    assert ([cdr["did"] for cdr in cdrs], position) == (["half"], CdrFilePosition("half", 16))
    assert CdrFileReader(file).read_next_cdr_batch(CdrFilePosition("gone", 99))[1] == CdrFilePosition("a", 35)


def test_reader_continues_in_a_file_that_was_compressed_meanwhile(tmp_path: Path) -> None:
    lines = [b'{"did": "%d"}\n' % number for number in range(1_300)]
    reader = CdrFileReader(tmp_path / "cdr")
    reader.path.write_bytes(b"".join(lines[:2]))
    cdrs, position = reader.read_next_cdr_batch(None)
    reader.path.unlink()
    (tmp_path / "cdr.2.gz").write_bytes(gzip.compress(b"".join(lines[:-1])))
    os.utime(tmp_path / "cdr.2.gz", (1, 1))
    (tmp_path / "cdr.1").write_bytes(lines[-1])
    for _ in range(5):
        batch, position = reader.read_next_cdr_batch(position)
        cdrs += batch
    assert [cdr["did"] for cdr in cdrs] == [str(number) for number in range(1_300)]


def test_new_database_starts_with_recent_cdr_files(tmp_path: Path) -> None:
    for number in range(6):
        (tmp_path / f"cdr.{number}").write_text(f'{{"did": "{number}"}}\n')
        # logrotate numbering: higher is older
        os.utime(tmp_path / f"cdr.{number}", (9 - number, 9 - number))
    cdrs, _ = CdrFileReader(tmp_path / "cdr").read_next_cdr_batch(None)
    assert [cdr["did"] for cdr in cdrs] == ["2"]


def test_unrelated_files_neither_block_nor_duplicate_cdrs(tmp_path, monkeypatch):
    """The directory also has a copy of an old file, an unreadable file and non-files."""
    files = {"cdr.2": "ab", "cdr.1": "c", "cdr.old": "a", "cdr.root": "x", "cdr": "de"}
    for number, (name, calls) in enumerate(files.items()):
        (tmp_path / name).write_text("".join(f'{{"did": "{call}"}}\n' for call in calls))
        (tmp_path / name).chmod(0 if name == "cdr.root" else 0o644)
        os.utime(tmp_path / name, (number, number))
    (tmp_path / "cdr.d").mkdir(), (tmp_path / "cdr.link").symlink_to("gone")
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    position, calls = None, ""
    for _ in range(5):
        with without_root_privileges():
            cdrs, position = CdrFileReader(Path("cdr")).read_next_cdr_batch(position)
        calls += "".join(cdr["did"] for cdr in cdrs)
    assert calls == "abcde"
