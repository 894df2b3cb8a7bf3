"""Writes follow the primary when a server in `urls` is a standby or becomes read-only."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import cast

import pytest
from sqlalchemy import text

from loadtests.databases.postgresql import PostgreSql
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import Phone
from proxy.errors import SipherdError
from sipherd.testing.fake_worker import RecordingLog
from tests.storage.conftest import only_on
from workers.runtime.logs import Log
from workers.settings.database_url import parse_database_url
from workers.settings.storage import StorageSettings
from workers.storage.database import Database
from workers.storage.setup import find_readable_database_url, list_writable_database_urls, upgrade_tables

pytestmark = pytest.mark.compiled

POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.method == "REGISTER":
        request.save()
        return
    done = await request.sql_execute("insert into notes values (:n)", n=request.uri.user, timeout=3)
    request.reply(200, done.failure or "written")
"""
WRITE_THROUGH = 'mode = "single-instance-sql-write-through"'


@pytest.fixture
def pair() -> Iterator[tuple[PostgreSql, PostgreSql]]:
    """A PostgreSQL primary with the database `sip`, and its streaming standby."""
    with ExitStack() as stack:

        def start(primary: PostgreSql | None) -> PostgreSql:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sipherd-sql-")))
            server = PostgreSql(directory, "-c", "fsync=off", primary=primary)
            stack.callback(server.stop)
            server.start()
            return server

        first = start(None)
        first.prepare_empty_database("sip")
        first.execute_sql("SET ROLE sipherd; CREATE TABLE notes (note text)", "sip")
        yield first, start(first)


def start_node(make_node, *urls: str):
    storage = f"urls = {list(urls)}\n{WRITE_THROUGH}\nwait_seconds = 2"
    node = make_node(storage, '[routing]\nscript = "policy.py"')
    (node.directory / "policy.py").write_text(POLICY)
    return node.start()


def write_note(phone: Phone, note: str) -> str:
    phone.send(phone.build_request("OPTIONS", f"sip:{note}@example.com"))
    return phone.receive_final_response("OPTIONS").start_line.removeprefix("SIP/2.0 200 ")


def test_writes_follow_a_postgresql_switchover(pair, make_node, make_phone, tmp_path):
    first, second = pair
    urls = [first.database_url("sip"), second.database_url("sip")]
    storage = StorageSettings.model_construct(urls=tuple(urls))
    both_hosts = parse_database_url(f"{urls[0][:-4]},127.0.0.1:{second.port}/sip", tmp_path)
    database = Database(both_hosts, cast(Log, RecordingLog()))
    node = start_node(make_node, *urls)
    phone = make_phone(node)
    assert (phone.try_register("before"), write_note(phone, "before")) == (200, "written")
    assert database.fetch_rows(text("SELECT inet_server_port()")) == [(first.port,)]

    first.switch_over(second)
    wait_for(lambda: "database is read-only" in node.log)
    # That message may be about the second server before its promotion, which the node notices within a second.
    wait_for(lambda: node.log.count("rows loaded") >= 2)
    for number in range(8):  # so that every query thread is used
        assert phone.try_register(f"user{number}") == 200
        assert write_note(phone, "after") == "written"
    assert len(second.registered_cseq_by_user("sip")) == 9
    assert second.execute_sql("SELECT count(*) FROM notes", "sip") == "9\n"
    assert node.log.count("rows loaded") == 2, "once from each primary"
    assert database.fetch_rows(text("SELECT inet_server_port()")) == [(second.port,)]
    assert list_writable_database_urls(storage) == urls[1:]
    assert find_readable_database_url(urls) == urls[1], "a standby may lag behind"
    assert upgrade_tables(urls[0]) == ["skipped, because the server is read-only"]

    second.stop()
    assert database.fetch_rows(text("SELECT inet_server_port()")) == [(first.port,)]
    database.close()
    with pytest.raises(SipherdError, match=f":{second.port}/"):
        list_writable_database_urls(storage)
    first.execute_sql("SELECT pg_promote()")
    assert list_writable_database_urls(storage) == urls[:1], "the failed primary will follow the promoted standby"
    wait_for(lambda: phone.try_register("back") == 200)
    wait_for(lambda: write_note(phone, "back") == "written")  # each query thread reconnects itself


@only_on("mariadb")
def test_read_only_mariadb_is_not_written_even_by_a_privileged_user(url, engine, rows, mariadb, make_node, make_phone):
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE notes (note text)"))
    node = start_node(make_node, url)
    assert make_phone(node).try_register("stored") == 200
    node.stop()
    mariadb.execute_sql("SET GLOBAL read_only = 1")
    try:
        node = start_node(make_node, url)
        phone = make_phone(node)
        wait_for(lambda: node.is_registered("stored@example.com"))
        assert phone.try_register("waiting") == 503
        assert write_note(phone, "lost") == "no database can be asked"
        assert (len(rows("SELECT * FROM location")), rows("SELECT * FROM notes")) == (1, [])
        assert node.ctl("db_status")["databases"][0]["error"] == "the server is read-only"
        with pytest.raises(SipherdError, match="is read-only"):
            list_writable_database_urls(StorageSettings.model_construct(urls=(url,)))
    finally:
        mariadb.execute_sql("SET GLOBAL read_only = 0")
    wait_for(lambda: len(rows("SELECT * FROM location")) == 2)
    wait_for(lambda: write_note(phone, "kept") == "written")
    assert node.log.count("rows loaded") == 1


@only_on("mariadb")
def test_failed_mariadb_is_left_out_only_beside_a_former_replica(url, mariadb):
    failed = url.replace(f":{mariadb.port}/", f":{find_free_port()}/")
    storage = StorageSettings.model_construct(urls=(failed, url))
    assert find_readable_database_url(storage.urls) == url
    with pytest.raises(SipherdError, match="connect"):
        list_writable_database_urls(storage)
    mariadb.execute_sql("SET GLOBAL gtid_slave_pos = '0-2-1'")
    try:
        assert list_writable_database_urls(storage) == [url]
    finally:
        mariadb.execute_sql("SET GLOBAL gtid_slave_pos = ''")
