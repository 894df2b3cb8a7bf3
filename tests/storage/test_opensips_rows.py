"""Rows written by OpenSIPS 3.6.8 are loaded, preserved and written back compatibly."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.engine import make_url

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import Phone
from loadtests.phones.wire import build_request
from proxy.dialog.encoding.opensips_fields import parse_opensips_dialog_variables
from proxy.registrar.rows import LocationRowReader
from proxy.shm.opensips_hash import opensips_hash
from proxy.storage import schema
from tests.storage.calling import SETTINGS
from workers.settings.file import load_config
from workers.storage.database import make_engine
from workers.storage.opensips_differences import list_incompatibilities_with_opensips
from workers.storage.query_handlers import build_domains_query, row_to_fields
from workers.storage.setup import check_database, create_tables, upgrade_tables

RECORDED = Path(__file__).with_name("opensips-3.6.sql")
WRITE_THROUGH = 'mode = "single-instance-sql-write-through"'
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.came_by_our_route:
        request.relay()
    else:
        request.reply(404)
"""


class Database:
    """A recorded OpenSIPS database whose dialogs and contacts expire in an hour."""

    def __init__(self, mariadb: MariaDb, name: str) -> None:
        self.server, self.name, self.url = mariadb, name, mariadb.url(name)
        create_tables(self.url)
        mariadb.execute_sql(RECORDED.read_text(), name)
        soon = int(time.time()) + 3_600
        mariadb.execute_sql(f"UPDATE location SET expires = {soon}; UPDATE dialog SET timeout = {soon}", name)

    def row(self, table: str, where: str) -> dict[str, object]:
        engine = make_engine(make_url(self.url))
        with engine.connect() as connection:
            result = connection.exec_driver_sql(f"SELECT * FROM {table} WHERE {where}").one()
        engine.dispose()
        return dict(result._mapping)


@pytest.fixture
def database(mariadb: MariaDb, request: pytest.FixtureRequest) -> Database:
    return Database(mariadb, re.sub(r"\W", "_", request.node.name)[-60:])


def test_opensips_dialog_continues_after_migration(database, make_node, sides):
    node = make_node(f'urls = ["{database.url}"]', SETTINGS.format(mode="realtime", more=""))
    (node.directory / "policy.py").write_text(POLICY)
    caller, callee = sides(node)
    for name, side in (("caller", caller), ("callee", callee)):
        database.server.execute_sql(
            f"UPDATE dialog SET {name}_contact = '{side.contact[1:-1]}', {name}_sock = 'udp:127.0.0.1:{node.port}'",
            database.name,
        )
    before = database.row("dialog", "callid = 'answered@example.com'")
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    dialog = node.ctl("dlg_list_ctx", callid="answered@example.com")["Dialog"]
    values = {name: value for item in dialog["context"]["values"] for name, value in item.items()}
    assert values == {"units": "42", "customer": "gold|#1\\x"}
    assert dialog["context"]["profiles"] == [{"all": ""}, {"caller": "alice"}]
    assert node.ctl("profile_get_size", profile="caller")["Profile"]["count"] == 2

    def send_in_dialog(sender: Phone, method: str, cseq: int, did: str) -> int:
        """Send an in-dialog request and return the response status."""
        ends = [f"<sip:{user}@example.com>;tag=answered-{user[0]}" for user in ("alice", "bob")]
        receiver = callee if sender is caller else caller
        names = ends if sender is caller else ends[::-1]
        call = ("answered@example.com", cseq)
        route = f"Route: <sip:127.0.0.1:{node.port};lr;did={did}>\r\n"
        sender.send(build_request(sender, method, f"sip:x@{receiver.address}", *call, *names, route))
        if did == "ca7.b156abf5":
            receiver.respond(receiver.expect(method=method), 200, "OK")
        return sender.receive_final_response().status

    did = "ca7.b156abf5"
    assert dialog["ID"] == did
    assert send_in_dialog(caller, "BYE", 101, "ca7.b156abf6") == 404, "the dialog ID of another call"
    assert send_in_dialog(caller, "UPDATE", 101, did) == 200
    expected = {**before, "callee_cseq": "101", "flags": int(str(before["flags"])) & ~(1 << 8)}
    wait_for(lambda: database.row("dialog", f"dlg_id = {before['dlg_id']}")["callee_cseq"] == "101")
    after = database.row("dialog", f"dlg_id = {before['dlg_id']}")
    assert {name: after[name] for name in before if name != "vars"} == {
        name: value for name, value in expected.items() if name != "vars"
    }
    kinds = {name: (kind, value) for name, kind, value in parse_opensips_dialog_variables(bytes(after["vars"]))}  # type: ignore[call-overload]
    assert kinds[b"units"] == (b"2", b"42")
    assert kinds[b"customer"] == (b"1", b"gold|#1\\x")
    assert kinds[b"Cct"] == kinds[b"cct"] == (b"1", b"")
    assert send_in_dialog(callee, "BYE", 7, did) == 200
    wait_for(lambda: "answered@" not in database.server.execute_sql("SELECT callid FROM dialog", database.name))


def test_opensips_only_columns_are_preserved(database, make_node, make_phone):
    bob = "username = 'bob'"
    more = "cflags = 'PUSH', flags = 4, kv_store = '{\"color\":7}'"
    database.server.execute_sql(f"UPDATE location SET {more} WHERE {bob}", database.name)
    node = make_node(f'urls = ["{database.url}"]\n{WRITE_THROUGH}')
    phone = make_phone(node)
    condition = f"contact = 'sip:bob@{phone.address}'"
    database.server.execute_sql(f"UPDATE location SET {condition} WHERE {bob}", database.name)
    before = database.row("location", bob)
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert phone.try_register("bob") == 200
    after = database.row("location", bob)
    assert after["contact"] == before["contact"]
    assert (after["attr"], after["cflags"], after["flags"]) == ("floor=2", "PUSH", 4)
    assert '"color":7' in str(after["kv_store"])
    assert after["contact_id"] >> 46 == before["contact_id"] >> 46  # type: ignore[operator]


def test_domain_case_and_trailing_dot_are_normalised(database, make_node, make_phone):
    node = make_node(f'urls = ["{database.url}"]\n{WRITE_THROUGH}')
    phone = make_phone(node)
    bob = "username = 'bob'"
    written = f"domain = 'Example.COM.', contact = 'sip:bob@{phone.address}'"
    database.server.execute_sql(f"UPDATE location SET {written} WHERE {bob}", database.name)
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert node.is_registered("bob@example.com")
    assert phone.try_register("bob") == 200
    assert database.row("location", bob)["domain"] == "example.com"  # and there is no second row


def test_check_reports_differences_from_opensips(database, tmp_path):
    database.server.execute_sql(
        "UPDATE location SET domain = NULL, kv_store = NULL,"
        " last_modified = FROM_UNIXTIME(expires - 45);"
        "INSERT INTO subscriber (username, domain, password) VALUES ('eve', 'example.com', 'x')",
        database.name,
    )
    file = tmp_path / "s.toml"
    head = f'[node]\ndomains = ["example.com"]\n[storage]\nurls = ["{database.url}"]\n'
    file.write_text(head)
    assert list_incompatibilities_with_opensips(database.url, load_config(file)) == [
        '7 contacts are not loaded with [storage] mode = "single-instance-no-db"',
        "7 contacts have no domain: set [storage] use_domain = false to omit it too",
        '7 phones register for less than 60 s and would get 423: set [registrar] short_expires = "raise"',
        '3 established calls would not be tracked: set [dialog] enabled = true, db_mode = "realtime"',
        'calls came in at udp:127.0.62.1:5060: set [listen] udp = [..., "127.0.62.1:5060"]',
        "1 users have only a plain-text password: set [auth] calculate_ha1 = true",
    ]
    file.write_text(
        f"{head}{WRITE_THROUGH}\nuse_domain = false\n"
        '[listen]\nudp = ["127.0.62.1:5060"]\n[registrar]\nshort_expires = "raise"\n'
        "[auth]\ncalculate_ha1 = true\n"
        '[dialog]\nenabled = true\ndb_mode = "realtime"\nprofiles = ["caller"]\nhash_size = 1024\n'
    )
    assert list_incompatibilities_with_opensips(database.url, load_config(file)) == [
        "OpenSIPS uses a different dialog hash size: set [dialog] hash_size = 4096",
        'calls are in the profile all: set [dialog] profiles_no_value = [..., "all"]',
    ]


def test_use_domain_false_keeps_domain_null(database, make_node, make_phone):
    """With `use_domain` 0, OpenSIPS identifies and hashes users by name only."""
    database.server.execute_sql("UPDATE location SET domain = NULL", database.name)
    node = make_node(f'urls = ["{database.url}"]\n{WRITE_THROUGH}\nuse_domain = false').start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    phone = make_phone(node)
    assert phone.try_register("dora") == 200
    row = database.row("location", "username = 'dora'")
    assert row["domain"] is None
    assert int(str(row["contact_id"])) >> 46 == opensips_hash(b"dora") & 0xFFFF
    assert node.stop() == 0
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert node.is_registered("dora@example.com")


def test_row_deleted_while_stopped_stays_deleted(database, make_node, make_phone):
    """After a clean stop the database takes precedence, unless it was replaced meanwhile."""
    node = make_node(f'urls = ["{database.url}"]\n{WRITE_THROUGH}').start()
    phone = make_phone(node)
    for user in ("ann", "ben"):
        assert phone.try_register(user) == 200
    for is_restored in (False, True):
        assert node.stop() == 0
        removed_user = "ben" if is_restored else "ann"
        database.server.execute_sql(f"DELETE FROM location WHERE username = '{removed_user}'", database.name)
        if is_restored:  # simulates restoring an old backup
            database.server.execute_sql("DELETE FROM sipherd_removed", database.name)
        node.start()
        wait_for(lambda: node.ctl("db_status")["loaded"])
        assert not node.is_registered("ann@example.com")
        assert node.is_registered("ben@example.com")
    wait_for(lambda: "ben" in database.server.execute_sql("SELECT username FROM location", database.name))


# -- A database created by the OpenSIPS 3.x scripts, with unusual rows from real phones -----------


COLUMNS = """
    contact_id {big} PRIMARY KEY NOT NULL, username {chars}(64) DEFAULT '' NOT NULL,
    domain {chars}(64) DEFAULT NULL, contact TEXT NOT NULL, received {chars}(255) DEFAULT NULL,
    path {chars}(255) DEFAULT NULL, expires {unsigned} NOT NULL, q FLOAT{two} DEFAULT 1.0 NOT NULL,
    callid {chars}(255) DEFAULT 'Default-Call-ID' NOT NULL, cseq {int} DEFAULT 13 NOT NULL,
    last_modified {time} DEFAULT '1900-01-01 00:00:01' NOT NULL, flags {int} DEFAULT 0 NOT NULL,
    cflags {chars}(255) DEFAULT NULL, user_agent {chars}(255) DEFAULT '' NOT NULL,
    socket {chars}(64) DEFAULT NULL, methods {int} DEFAULT NULL,
    sip_instance {chars}(255) DEFAULT NULL, kv_store TEXT{kv} DEFAULT NULL,
    attr {chars}(255) DEFAULT NULL
"""
MYSQL_TYPES = {"chars": "CHAR", "time": "DATETIME"}
TYPES_BY_DATABASE = {
    "mariadb": MYSQL_TYPES
    | {"big": "BIGINT(10) UNSIGNED AUTO_INCREMENT", "unsigned": "INT(10) UNSIGNED"}
    | {"int": "INT(11)", "two": "(10,2)", "kv": "(512)"},
    "sqlite": MYSQL_TYPES | {"big": "INTEGER", "unsigned": "INTEGER", "int": "INTEGER", "two": "(10,2)", "kv": "(512)"},
    "postgresql": {"chars": "VARCHAR", "time": "TIMESTAMP WITHOUT TIME ZONE", "big": "BIGSERIAL"}
    | {"unsigned": "INTEGER", "int": "INTEGER", "two": "", "kv": ""},
}
FAR_EXPIRY = int(time.time()) + 86_400
ROWS: list[dict[str, object]] = [
    {"contact_id": 2**62 + 5, "username": "plain", "domain": "example.com", "expires": FAR_EXPIRY}
    | {"contact": "sip:plain@192.0.2.1:5060", "q": 0.5, "methods": 5951, "callid": "a@b"}
    | {"socket": "udp:192.0.2.9:5060", "user_agent": "Phone/1", "cseq": 7, "cflags": "NAT"}
    | {"received": "sip:203.0.113.5:1024;transport=udp", "last_modified": "2026-01-02 03:04:05"},
    {"contact_id": 2, "username": "nulls", "domain": None, "contact": "sip:n@192.0.2.1"} | {"expires": FAR_EXPIRY},
    {"contact_id": 3, "username": "forever", "domain": "example.com", "expires": 0}
    | {"contact": "sip:f@192.0.2.1", "q": -1},
    {"contact_id": 4, "username": "past", "domain": "example.com", "expires": 1_000} | {"contact": "sip:p@192.0.2.1"},
    {"contact_id": 5, "username": "quo'te", "domain": "example.com", "expires": FAR_EXPIRY}
    | {"contact": "sip:q'\"\\;--@192.0.2.1", "user_agent": 'O\'Neil "x"; DROP TABLE location'},
    {"contact_id": 6, "username": "\N{MUSHROOM}", "domain": "example.com", "expires": FAR_EXPIRY}
    | {"contact": "sip:m@192.0.2.1", "user_agent": "line\nline\ttab \N{MUSHROOM}"},
    {"contact_id": 7, "username": "two", "domain": "example.com", "expires": FAR_EXPIRY}
    | {"contact": "sip:a@192.0.2.1", "q": 0.25, "kv_store": '{"_st": "vip"}'},
    {"contact_id": 8, "username": "two", "domain": "example.com", "expires": FAR_EXPIRY}
    | {"contact": "sip:b@192.0.2.1", "kv_store": "{broken", "sip_instance": '"<urn:uuid:1>"'},
    {"contact_id": 9, "username": "big", "domain": "EXAMPLE.com", "expires": 2**31 - 1}
    | {"contact": "sip:" + "x" * 400 + "@192.0.2.1", "cseq": -5, "flags": -1, "methods": -1},
]


@pytest.fixture
def opensips_url(empty_url: str) -> str:
    """The URL of a database with OpenSIPS' location table and `ROWS`."""
    engine = make_engine(make_url(empty_url))
    kind = {"mysql": "mariadb"}.get(name := make_url(empty_url).get_backend_name(), name)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE version (table_name VARCHAR(32) NOT NULL, table_version INT NOT NULL)"))
        connection.execute(text("INSERT INTO version VALUES ('location', 1013)"))
        connection.execute(text(f"CREATE TABLE location ({COLUMNS.format(**TYPES_BY_DATABASE[kind])})"))
        for row in ROWS:
            names = ", ".join(row)
            marks = ", ".join(f":{name}" for name in row)
            connection.execute(text(f"INSERT INTO location ({names}) VALUES ({marks})"), row)
    engine.dispose()
    return empty_url


def contents(url: str) -> list[tuple[object, ...]]:
    engine = make_engine(make_url(url))
    with engine.connect() as connection:
        result = connection.execute(text("SELECT * FROM location ORDER BY contact_id"))
        return [tuple(row) for row in result]


def test_opensips_rows_are_loaded_and_left_unchanged(opensips_url, make_node):
    before = contents(opensips_url)
    mode = 'mode = "single-instance-sql-write-through"'
    node = make_node(f'urls = ["{opensips_url}"]\n{mode}').start()
    wait_for(lambda: node.ctl("db_status")["databases"][0]["current"])
    dump = node.ctl("ul_dump")["Domains"][0]["AORs"]
    contacts_by_user = {entry["AOR"].partition("@")[0]: entry["Contacts"] for entry in dump}
    assert set(contacts_by_user) == {"plain", "nulls", "forever", "quo'te", "\N{MUSHROOM}", "two", "big"}
    assert {entry["AOR"].partition("@")[2] for entry in dump} == {"example.com"}
    (plain,) = contacts_by_user["plain"]
    assert plain["Contact"] == "sip:plain@192.0.2.1:5060"
    assert (plain["Q"], plain["Methods"], plain["Cseq"]) == ("0.5", 5951, 7)
    assert (plain["Callid"], plain["Cflags"]) == ("a@b", "NAT")
    assert plain["Received"] == "sip:203.0.113.5:1024"
    assert plain["Socket"] == "udp:192.0.2.9:5060"
    assert contacts_by_user["forever"][0]["Expires"] == "permanent"
    assert contacts_by_user["forever"][0]["Q"] == ""
    assert contacts_by_user["nulls"][0]["Methods"] == 0xFFFF_FFFF
    assert contacts_by_user["quo'te"][0]["User-agent"] == ROWS[4]["user_agent"]
    assert contacts_by_user["\N{MUSHROOM}"][0]["User-agent"] == ROWS[5]["user_agent"]
    assert len(contacts_by_user["two"]) == 2
    assert contacts_by_user["two"][1]["SIP_instance"] == "<urn:uuid:1>"
    assert contacts_by_user["big"][0]["Contact"] == ROWS[8]["contact"]
    after = contents(opensips_url)
    assert [row for row in before if row[1] != "past"] == after, "only the expired row was deleted"


def test_create_adds_only_missing_tables(opensips_url):
    before = contents(opensips_url)
    assert "table dialog is missing" in check_database(opensips_url)
    assert "table dialog created" in create_tables(opensips_url)
    assert create_tables(opensips_url) == []
    assert check_database(opensips_url) == []
    assert contents(opensips_url) == before


def test_sqlite_file_is_not_world_readable(tmp_path):
    create_tables(f"sqlite:///{tmp_path}/users.db")
    assert (tmp_path / "users.db").stat().st_mode & 0o007 == 0


def test_opensips_3_4_domain_table_is_not_upgraded(tmp_path, mariadb):
    """OpenSIPS 3.4 would not start with a newer version of the `domain` table."""
    for url in (f"sqlite:///{tmp_path}/old.db", mariadb.url("old")):
        create_tables(url)
        engine = make_engine(make_url(url))
        with engine.begin() as connection:
            connection.execute(text("ALTER TABLE domain DROP COLUMN accept_subdomain"))
            connection.execute(text("UPDATE version SET table_version = 3 WHERE table_name = 'domain'"))
        assert check_database(url) == []
        assert upgrade_tables(url) == []
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO domain (domain) VALUES ('example.org')"))
            (row,) = connection.execute(build_domains_query([])).all()
        assert row_to_fields(row) == [b"example.org", None, None]
        engine.dispose()


def test_upgrade_reports_what_it_cannot_fix(mariadb, make_node):
    """OpenSIPS 2.2 stores `expires` as a date, and a narrow column loses registrations."""
    url = mariadb.url("narrow_and_old")
    create_tables(url)
    mariadb.execute_sql(
        "ALTER TABLE location DROP COLUMN kv_store, MODIFY contact CHAR(255),"
        " MODIFY expires DATETIME NOT NULL;"
        " UPDATE version SET table_version = 1011 WHERE table_name = 'location';"
        " DELETE FROM version WHERE table_name = 'uri';"
        " INSERT INTO location (contact, expires) VALUES ('sip:a@b', '2030-01-01 00:00:00')",
        "narrow_and_old",
    )
    left = [
        "column location.contact holds 255 characters but needs 16000",
        "column location.expires is not numeric",
        "table location has version 1011, not 1013",
    ]
    missing = ["column location.kv_store is missing"]
    assert check_database(url) == [*missing, *left, "table uri has version None, not 2"]
    assert upgrade_tables(url) == ["column location.kv_store added", "table uri set to version 2"]
    assert check_database(url) == left
    assert upgrade_tables(url) == []
    node = make_node(f'urls = ["{url}"]\nmode = "single-instance-sql-write-back"').start()
    wait_for(lambda: "location.expires is a date" in node.log)
    assert mariadb.execute_sql("SELECT COUNT(*) FROM location", "narrow_and_old") == "1\n"
    assert node.ctl("ul_dump")["Domains"][0]["AORs"] == []


@pytest.mark.parametrize("word", ["never", "2030-01-01 00:00:00", b"\xff", "1e9"])
def test_non_numeric_expires_counts_as_expired(word):
    row = dict.fromkeys([column.name for column in schema.location_table.columns])
    row |= {"contact": "sip:a@b", "username": "a", "expires": word}
    reader = LocationRowReader(b"example.com", lambda _: 0)
    assert reader.read_binding(row)[1].expires_at == 1
    assert reader.read_binding(row | {"expires": "1900000000"})[1].expires_at == 1_900_000_000
    assert reader.read_binding(row | {"expires": 0})[1].expires_at == 0, "0 means permanent"
