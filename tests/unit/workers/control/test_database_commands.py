"""Tests for the database control commands and for `sipherd db check`."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
from sqlalchemy import Float, Integer, Numeric, String, Text

from proxy.errors import SipherdError
from proxy.registrar.rows import KV_STORE_PREFIX
from proxy.shm.opensips_hash import opensips_hash
from proxy.storage import schema
from proxy.storage.queries import decode_storage_query
from tests.support.storage.opensips_dialogs import opensips_row
from workers.control.commands import CommandRegistry, storage
from workers.control.commands.command import CommandError
from workers.settings.sections import Config
from workers.storage.opensips_differences import list_incompatibilities_with_opensips
from workers.storage.redis_store import find_unsafe_redis_settings
from workers.storage.setup import (
    MIN_TEXT_COLUMN_WIDTH,
    _type_mismatch,
    check_database,
    create_tables,
    parse_db_rows_command_output,
    upgrade_tables,
)


@pytest.fixture
def config(config: Config) -> Config:
    sections = {name: getattr(config, name).model_dump() for name in ("node", "location")}
    urls = ("sqlite:///a.db", "sqlite:///b.db")
    dialog = {"enabled": True, "capacity": 100, "db_mode": "realtime"}
    return Config.model_validate({**sections, "storage": {"urls": urls}, "dialog": dialog})


class Storage:
    """Fake storage process that responds immediately by updating its status page."""

    def __init__(self, context: Any) -> None:
        self.page = context.tables.storage_status
        self.status = {"databases": [], "flushes": 5, "pending": 0, "written": True}
        self.page.write(orjson.dumps(self.status))
        self.responds = True
        self.queries: list[tuple[int, list[bytes | None]]] = []

    def put(self, message: bytes) -> bool:
        query = decode_storage_query(message)
        self.queries.append((query.kind, list(query.fields)))
        if self.responds:
            self.status["flushes"] += 1  # type: ignore[operator]
            self.page.write(orjson.dumps(self.status))
        return True


@pytest.fixture
def process(context: Any, monkeypatch: pytest.MonkeyPatch) -> Storage:
    fake = Storage(context)
    monkeypatch.setattr(storage, "mailbox_for_storage_queries", lambda _: SimpleNamespace(put=fake.put))
    return fake


def test_ul_flush_succeeds_only_when_everything_is_written(context, process, monkeypatch):
    commands = CommandRegistry(context)

    def flush_error() -> str:
        with pytest.raises(CommandError) as caught:
            commands.call("ul_flush", {})
        return str(caught.value)

    assert commands.call("ul_flush", {}) == "OK"
    process.status["pending"] = 3
    assert flush_error() == "No database is available: 3 records not written"
    process.status |= {"pending": 0, "written": False}
    assert flush_error() == "No database is available: 0 records not written"
    process.responds = False
    monkeypatch.setattr(storage, "FLUSH_TIMEOUT_S", 0.01)
    assert flush_error() == "The storage process is not responding"


def test_db_status_fails_before_storage_has_published_status(context):
    with pytest.raises(CommandError, match="No database is in use"):
        CommandRegistry(context).call("db_status", {})


def test_dlg_db_sync_fails_when_dialogs_are_not_stored(context, process):
    off = context.config.dialog.model_copy(update={"db_mode": "none"})
    context.config = context.config.model_copy(update={"dialog": off})
    with pytest.raises(CommandError, match="db_mode is none"):
        CommandRegistry(context).call("dlg_db_sync", [])
    assert not process.queries


# -- `sipherd db check` on a database that OpenSIPS has used ---------------------------------------


MATCHING_SETTINGS: dict[str, dict[str, Any]] = {
    "storage": {"mode": "single-instance-sql-write-through"},
    "registrar": {"max_contacts": 3, "min_expires": 50, "short_expires": "raise"},
    "dialog": {"enabled": True, "db_mode": "realtime", "profiles": ("caller",), "profiles_no_value": ("all",)},
    "listen": {"udp": ("192.0.2.8:5060", "192.0.2.1:5060")},
    "auth": {"calculate_ha1": True},
}


def used_by_opensips(directory: Path) -> str:
    """Create a database with three contacts of one user, a call and a plaintext password."""
    url, now = f"sqlite:///{directory}/opensips.db", 1_800_000_000
    create_tables(url)
    with closing(sqlite3.connect(directory / "opensips.db")) as plain, plain:
        for number, seconds in enumerate((45, 45, 55)):
            started_at = f"{datetime.fromtimestamp(now - seconds, UTC):%Y-%m-%d %H:%M:%S}"
            plain.execute(
                "INSERT INTO location (username, domain, contact, expires, last_modified)"
                " VALUES ('bob', 'example.com', ?, ?, ?)",
                (f"sip:{number}", now, started_at),
            )
        users = "('bob', 'secret'), ('ann', '')"
        plain.execute(f"INSERT INTO subscriber (username, password) VALUES {users}")
        call_id = next(f"c{n}" for n in range(99) if 1_023 < opensips_hash(b"c%d" % n) & 4_095 < 2_048)
        row = opensips_row(1, 5060) | {
            "callid": call_id,
            "dlg_id": ((opensips_hash(call_id.encode()) & 4_095) << 32) + 7,
            "caller_sock": "udp:192.0.2.1:5060",
            "profiles": "caller#alice|all/b#|",
        }
        marks = ", ".join("?" * len(row))
        plain.execute(f"INSERT INTO dialog ({', '.join(row)}) VALUES ({marks})", [*row.values()])
    return url


@pytest.mark.parametrize(
    ("section", "changed", "sentence"),
    [
        ("storage", {}, None),
        ("storage", {"mode": "single-instance-no-db"}, "3 contacts are not loaded with [storage]"),
        ("storage", {"use_domain": False}, "3 contacts have a domain: set [storage] use_domain = true"),
        ("registrar", {"max_contacts": 2}, "a user has 3 contacts: set [registrar] max_contacts = 3"),
        ("registrar", {"short_expires": "refuse"}, "2 phones register for less than 50 s and would get"),
        (
            "dialog",
            {"db_mode": "none", "profiles": ()},
            "1 established calls would not be tracked: set [dialog] enabled = true",
        ),
        ("dialog", {"hash_size": 1_024}, "OpenSIPS uses a different dialog hash size: set [dialog] hash_size = 4096"),
        ("dialog", {"profiles": ()}, "calls are in the profile caller: set [dialog] profiles = [...,"),
        ("dialog", {"profiles_no_value": ()}, "calls are in the profile all: set [dialog] profiles_n"),
        ("listen", {"udp": ("192.0.2.2:5060",)}, "calls came in at udp:192.0.2.1:5060: set [listen]"),
        ("auth", {"calculate_ha1": False}, "1 users have only a plain-text password: set [auth] calculat"),
    ],
)
def test_each_setting_that_differs_from_opensips_is_reported(tmp_path, section, changed, sentence):
    url = used_by_opensips(tmp_path)
    config = Config.model_validate(MATCHING_SETTINGS | {section: MATCHING_SETTINGS[section] | changed})
    differences = list_incompatibilities_with_opensips(url, config)
    assert len(differences) == (sentence is not None), differences
    assert sentence is None or differences[0].startswith(sentence)


REFUSING = {"registrar": MATCHING_SETTINGS["registrar"] | {"short_expires": "refuse"}}
NO_DB = {"storage": {"mode": "single-instance-no-db"}, "dialog": {}}
ANOTHER_CALL = (
    "CREATE TABLE other AS SELECT * FROM dialog; UPDATE other SET dlg_id = (1 << 62) + 8; "
    "INSERT INTO dialog SELECT * FROM other"
)


@pytest.mark.parametrize(
    ("change", "settings", "sentences"),
    [
        ("DELETE FROM dialog; UPDATE location SET kv_store = :ours", NO_DB, []),
        ("UPDATE location SET expires = expires + 7205", REFUSING, []),  # just long enough
        ("UPDATE location SET expires = expires + 7200", REFUSING, ["2 phones register"]),
        ("UPDATE location SET last_modified = '0000-00-00'", REFUSING, []),
        (
            "UPDATE location SET domain = contact",
            {"registrar": MATCHING_SETTINGS["registrar"] | {"max_contacts": 1}},
            [],
        ),
        (
            "UPDATE location SET domain = '' WHERE contact = 'sip:0'",
            {"storage": MATCHING_SETTINGS["storage"] | {"use_domain": False}},
            ["2 contacts have a domain"],
        ),
        ("UPDATE location SET domain = '' WHERE contact = 'sip:0'", {}, ["1 contacts have no"]),
        ("UPDATE dialog SET profiles = CAST(profiles AS BLOB)", {}, []),
        (
            f"{ANOTHER_CALL}; UPDATE dialog SET caller_sock = 'udp:192.0.2.3:' || (dlg_id & 9)",
            {"dialog": MATCHING_SETTINGS["dialog"] | {"hash_size": 1_024}},  # no size fits both calls
            ["calls came in at udp:192.0.2.3:1", "calls came in at udp:192.0.2.3:8"],
        ),
        ("UPDATE dialog SET dlg_id = 1 << 62, caller_sock = 'tcp:192.0.2.9:5060'", {}, []),
        ("UPDATE subscriber SET ha1 = password", {"auth": {}}, []),
    ],
)
def test_only_rows_that_would_behave_differently_are_counted(tmp_path, change, settings, sentences):
    url = used_by_opensips(tmp_path)
    with closing(sqlite3.connect(tmp_path / "opensips.db")) as plain, plain:
        for statement in change.split("; "):
            plain.execute(statement, {"ours": KV_STORE_PREFIX})
    differences = list_incompatibilities_with_opensips(url, Config.model_validate(MATCHING_SETTINGS | settings))
    assert [each[: len(expected)] for each, expected in zip(differences, sentences, strict=True)] == sentences


def test_smallest_matching_dialog_hash_size_is_suggested(tmp_path):
    url = used_by_opensips(tmp_path)
    name = next(b"c%d" % n for n in range(9_999) if opensips_hash(b"c%d" % n) >> 12 & 7 == 1)
    call = name.decode(), opensips_hash(name) & 8_191  # the hash is the same for a size of 32,768
    with closing(sqlite3.connect(tmp_path / "opensips.db")) as plain, plain:
        plain.execute("UPDATE dialog SET callid = ?, dlg_id = ? << 32", call)
    (difference,) = list_incompatibilities_with_opensips(url, Config.model_validate(MATCHING_SETTINGS))
    assert difference.endswith("[dialog] hash_size = 8192")


def test_contacts_without_domain_are_reported_if_use_domain(tmp_path):
    url = used_by_opensips(tmp_path)
    with closing(sqlite3.connect(tmp_path / "opensips.db")) as plain, plain:
        plain.execute("UPDATE location SET domain = NULL")
        plain.execute("DROP TABLE dialog")  # not every server tracks dialogs
    (difference,) = list_incompatibilities_with_opensips(url, Config.model_validate(MATCHING_SETTINGS))
    assert difference.startswith("3 contacts have no domain: set [storage] use_domain = false")
    without = MATCHING_SETTINGS | {"storage": MATCHING_SETTINGS["storage"] | {"use_domain": False}}
    assert list_incompatibilities_with_opensips(url, Config.model_validate(without)) == []


# -- Checks of columns and of replicated rows ------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "expected_type", "problem"),
    [
        (Integer(), Integer(), ""),
        (Numeric(), Float(), ""),
        (String(9), Integer(), "is not numeric"),
        (String(9), Float(), "is not numeric"),
        (String(64), String(64), ""),
        (String(63), String(64), "holds 63 characters but needs 64"),
        (Text(), String(64), ""),
        (String(255), Text(), f"holds 255 characters but needs {MIN_TEXT_COLUMN_WIDTH}"),
    ],
)
def test_column_with_unsuitable_type_is_reported(kind, expected_type, problem):
    assert _type_mismatch(kind, expected_type) == problem


@pytest.mark.parametrize(
    "line", ["domain", 'domain ["a"]', "domain a 0123456789abcdef", 'domain ["a"] 0123456789abcde']
)
def test_malformed_row_listing_is_rejected(line):
    good = 'domain ["a b"] 0123456789abcdef'
    assert parse_db_rows_command_output([good, ""]) == {("domain", '["a b"]'): "0123456789abcdef"}
    with pytest.raises(SipherdError, match="is not output of `sipherd db rows`"):
        parse_db_rows_command_output([good, line])


def test_redis_eviction_policy_and_cluster_mode_are_reported():
    assert (
        find_unsafe_redis_settings({})
        == find_unsafe_redis_settings({"maxmemory_policy": "noeviction", "cluster_enabled": 0})
        == []
    )
    dropping, clustered = find_unsafe_redis_settings({"maxmemory_policy": "volatile-ttl", "cluster_enabled": 1})
    assert ("is volatile-ttl" in dropping, "Redis Cluster" in clustered) == (True, True)


def test_unreachable_server_error_hides_password(tmp_path):
    with pytest.raises(SipherdError, match=r"^mysql\+mysqldb://us:\*\*\*@localhost/x"):
        check_database(f"mysql+mysqldb://us:secret@localhost/x?unix_socket={tmp_path}/none")


OPTIONAL_TABLES = ["dialplan", *(f"dr_{each}" for each in ("carriers", "gateways", "groups", "rules"))]
OPTIONAL_TABLES += ["registrant", "rtpengine"]  # optional tables


def test_outdated_table_version_is_reported_until_upgraded(tmp_path):
    url, number = f"sqlite:///{tmp_path}/old.db", schema.TABLE_VERSIONS[schema.location_table]
    create_tables(url)
    index = next(iter(schema.location_table.indexes)).name
    with closing(sqlite3.connect(tmp_path / "old.db")) as plain, plain:
        plain.execute("UPDATE version SET table_version = 7 WHERE table_name = 'location'")
        plain.execute(f"DROP INDEX {index}")
        for table in OPTIONAL_TABLES:
            plain.execute(f"DROP TABLE {table}")
            plain.execute("DELETE FROM version WHERE table_name = ?", (table,))
    assert check_database(url) == [f"table location has version 7, not {number}"]
    done = [f"table location set to version {number}", f"index {index} of location created"]
    assert upgrade_tables(url) == [*(f"table {table} created" for table in OPTIONAL_TABLES), *done]
    assert check_database(url) == upgrade_tables(url) == []
