"""Tests for subscriber rows and schema setup: a password change invalidates all old hashes."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.dialects import postgresql

from proxy.errors import SipherdError
from proxy.limits.bounds import MAX_AOR_BYTES, MAX_PASSWORD_BYTES
from proxy.sip.digest import compute_all_ha1s, compute_ha1
from proxy.storage.queries import QueryKind
from tests.support.servers.subscribers import add_user, remove_user
from workers.storage import setup
from workers.storage.query_handlers import BUILTIN_QUERIES
from workers.storage.subscribers import SubscriberWriteResult, list_subscribers, parse_user_at_domain

HASHES = "ha1, ha1_sha256, ha1_sha512t256, ha1b, password"


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/users.db"


def row(url: str, columns: str = HASHES) -> list[str]:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return list(connection.execute(text(f"SELECT {columns} FROM subscriber")).one())


def change(url: str, statement: str) -> None:
    with create_engine(url, poolclass=NullPool).begin() as connection:
        connection.execute(text(statement))


def hashes(password: bytes, realm: bytes = b"example.com") -> list[str]:
    ha1s = (*compute_all_ha1s(b"bob", realm, password),)
    full = compute_ha1(0, b"bob@example.com", realm, password)
    return [ha1.decode() for ha1 in (*ha1s, full)]


def test_password_change_by_other_tool_clears_old_hashes(url: str) -> None:
    assert "trigger sipherd_one_password created" in setup.create_tables(url)
    assert setup.create_tables(url) == setup.upgrade_tables(url) == setup.check_database(url) == []
    add_user(url, "bob", "example.com", "example.com", "first")
    assert row(url) == [*hashes(b"first"), ""]
    new = hashes(b"second")
    change(url, f"UPDATE subscriber SET ha1 = '{new[0]}', password = ''")  # opensips-cli
    assert row(url) == [new[0], "", "", "", ""]
    add_user(url, "bob", "example.com", "example.com", "third")
    assert row(url) == [*hashes(b"third"), ""]
    new = hashes(b"fourth")
    change(url, f"UPDATE subscriber SET ha1 = '{new[0]}', ha1b = '{new[3]}'")  # control panel
    assert row(url) == [new[0], "", "", new[3], ""]
    change(url, "UPDATE subscriber SET domain = 'example.org', ha1 = ha1")
    add_user(url, "ann", "example.com", "example.com", "hers")
    change(url, "UPDATE subscriber SET ha1 = 'new' WHERE username = 'ann'")
    assert remove_user(url, "ann", "example.com")
    assert row(url) == [new[0], "", "", new[3], ""]


def test_new_database_file_is_private_to_directory_owner(tmp_path: Path) -> None:
    setup.create_tables(f"sqlite:///{tmp_path}/a/b/one.db")
    directory = tmp_path / "a" / "b"
    owner = (os.geteuid(), directory.stat().st_gid) if os.geteuid() else (65_534, 65_533)
    os.chown(directory, *owner)
    setup.upgrade_tables(f"sqlite:///{directory}/two.db")
    status = (directory / "two.db").stat()
    assert (status.st_uid, status.st_gid) == owner
    assert (directory.stat().st_mode | status.st_mode) & 0o027 == 0


def test_schema_of_other_version_is_reported_only_if_unusable(url: str) -> None:
    setup.create_tables(url)
    change(url, "ALTER TABLE subscriber RENAME ha1b TO HA1B")
    change(url, "DROP TRIGGER sipherd_one_password")
    change(url, "ALTER TABLE domain DROP accept_subdomain")  # OpenSIPS 3.5 still uses this table
    for table, number in (("domain", 3), ("uri", 99)):
        change(url, f"UPDATE version SET table_version = {number} WHERE table_name = '{table}'")
    assert setup.upgrade_tables(url) == ["trigger sipherd_one_password created"]
    assert setup.check_database(url) == ["table uri has version 99, not 2"]
    change(url, "DROP TABLE uri"), change(url, "DROP TABLE version")
    missing = ("table uri", "column domain.accept_subdomain", "table version")
    assert setup.check_database(url) == [f"{column} is missing" for column in missing]


def test_duplicate_rows_count_in_record_checksum(url: str) -> None:
    setup.create_tables(url)
    change(url, "DROP TABLE uri")
    change(url, "INSERT INTO address (grp, ip, port) VALUES (1, '192.0.2.1', 1), (1, '192.0.2.1', 1)")
    before = setup.list_record_checksums(url, ["uri", "address"])
    change(url, "DELETE FROM address WHERE id = 1")
    assert (len(before), setup.list_record_checksums(url, ["uri", "address"]) != before) == (1, True)


def test_records_are_listed_in_order_and_named_by_their_whole_key(url: str) -> None:
    setup.create_tables(url)
    rows = ", ".join(f"('u', 'example.com', '{number}')" for number in range(99, 35, -1))
    change(url, f"INSERT INTO uri (username, domain, uri_user) VALUES {rows}")
    lines = setup.list_record_checksums(url, ["uri"])
    assert lines == sorted(lines)
    full, partial_listing = (setup.parse_db_rows_command_output(lines), setup.parse_db_rows_command_output(lines[1:]))
    assert setup.diff_record_listings(full, partial_listing) == ["uri u example.com 36: only on this node"]


def test_trigger_is_not_created_when_column_is_missing(url: str) -> None:
    change(url, "CREATE TABLE subscriber (id, password, ha1, ha1_sha256, ha1_sha512t256)")
    assert "not created, because subscriber lacks ha1b" in setup.create_tables(url)[-1]


def test_check_ignores_custom_columns_and_reports_short_ones(url: str) -> None:
    change(url, "CREATE TABLE uri (own TEXT, username CHAR(9))")
    with create_engine(url, poolclass=NullPool).connect() as connection:
        connection.dialect.name = "mysql"  # MySQL enforces declared column sizes
        (message,) = (problem for problem in setup._schema_problems(connection) if not problem.endswith("missing"))
    assert message == "column uri.username holds 9 characters but needs 64"


def test_subscriber_table_of_older_version_works_and_can_be_upgraded(url: str) -> None:
    change(url, "CREATE TABLE subscriber (id INTEGER PRIMARY KEY, username, domain, password, ha1)")
    add_user(url, "bob", "example.com", "example.com", "first")
    assert row(url, "ha1") == hashes(b"first")[:1]
    assert "column subscriber.ha1_sha256 is missing" in setup.check_database(url)
    assert not any("ha1b" in fault for fault in setup.check_database(url))
    assert setup.create_tables(url)[-1].endswith("lacks ha1_sha256: `sipherd db upgrade` adds both")
    change(url, "UPDATE subscriber SET ha1 = 'new'")  # no trigger blocks this
    done = {"column subscriber.ha1b added", "trigger sipherd_one_password created"}
    assert done <= {*setup.upgrade_tables(url)}
    assert setup.check_database(url) == []


@pytest.mark.parametrize(
    ("user", "expected"),
    [
        ("bob", ("bob", "example.com")),
        ("sip:bob@Example.ORG", ("bob", "example.org")),
        ("bob@home@example.org", ("bob@home", "example.org")),
        ("bob@192.0.2.1", ("bob", "example.com")),
        ("bob@elsewhere.net", ("bob", "elsewhere.net")),
        ("bob@Elsewhere.net.", ("bob", "elsewhere.net")),
    ],
)
def test_user_argument_is_split_into_name_and_domain(user: str, expected: tuple[str, str]) -> None:
    assert parse_user_at_domain(user, ("192.0.2.1", "example.com", "example.org")) == expected


def test_invalid_usernames_and_password_lengths_are_rejected(url: str) -> None:
    setup.create_tables(url)
    invalid = ('a"b', "a\\b", "a b", "a\x7fb", "a@b c", "a@b\x7fc")
    for user in ("", "@example.com", "a@", *invalid, "ü" * (MAX_AOR_BYTES // 2 + 1)):
        with pytest.raises(SipherdError, match=r"is not a valid user|is not allowed in a SIP user"):
            parse_user_at_domain(user, ("example.com",))
    assert parse_user_at_domain("a" * MAX_AOR_BYTES, ("example.com",)) == ("a" * MAX_AOR_BYTES, "example.com")
    for length in (0, 1, MAX_PASSWORD_BYTES, MAX_PASSWORD_BYTES + 1):
        with suppress(SipherdError):
            add_user(url, f"has{length}", "a.example", "a.example", "ü" * (length // 2) + "x" * (length % 2))
    assert list_subscribers(url) == ["has1@a.example", f"has{MAX_PASSWORD_BYTES}@a.example"]


def test_plaintext_password_is_stored_only_on_request(url: str) -> None:
    setup.create_tables(url)
    add_user(url, "bob", "example.com", "realm", " first ", store_plaintext=True)
    assert row(url) == [*hashes(b" first ", b"realm"), " first "]
    add_user(url, "bob", "example.com", "example.com", "second")
    assert row(url) == [*hashes(b"second"), ""]


def test_removing_user_also_removes_aliases_and_uris(url: str) -> None:
    setup.create_tables(url)
    for name, domain in (("bob", "example.com"), ("ann", "example.com"), ("bob", "a.example")):
        assert add_user(url, name, domain, domain, "x") == SubscriberWriteResult.ADDED
        user = f"'{name}', '{domain}'"
        change(url, f"INSERT INTO dbaliases VALUES (NULL, 's', '{name}.{domain}', {user})")
        change(url, f"INSERT INTO uri (username, domain, uri_user) VALUES ({user}, 'x')")
    assert list_subscribers(url) == ["bob@a.example", "ann@example.com", "bob@example.com"]
    assert remove_user(url, "bob", "example.com")
    assert not remove_user(url, "bob", "example.com")
    assert list_subscribers(url) == ["bob@a.example", "ann@example.com"]
    with create_engine(url, poolclass=NullPool).connect() as connection:
        for table in ("dbaliases", "uri"):
            left = connection.execute(text(f"SELECT username FROM {table} ORDER BY id")).scalars()
            assert list(left) == ["ann", "bob"]


@pytest.mark.parametrize("written", ["example.com", "Example.COM", "example.com.", "EXAMPLE.COM."])
def test_domain_matches_regardless_of_case_and_trailing_dot(url: str, written: str) -> None:
    setup.create_tables(url)
    change(url, f"INSERT INTO subscriber (username, domain) VALUES ('bob', '{written}')")
    change(url, f"INSERT INTO uri (username, domain, uri_user) VALUES ('bob', '{written}', 'b')")
    change(url, f"INSERT INTO dbaliases VALUES (NULL, 'bob', '{written}', 'ann', '{written}')")
    with create_engine(url, poolclass=NullPool).connect() as connection:
        for kind in (QueryKind.SUBSCRIBER, QueryKind.READ_URI_TABLE, QueryKind.ALIASES):
            for domain, count in ((b"example.com", 1), (b"example_com", 0), (b"%", 0)):
                query = BUILTIN_QUERIES[kind][1]([b"bob", domain])
                assert len(connection.execute(query).all()) == count
            assert str(query.compile(dialect=postgresql.dialect())).count(" ILIKE ") == 2
    assert add_user(url, "bob", "example.com", "x", "new") != SubscriberWriteResult.ADDED
    assert list_subscribers(url) == ["bob@example.com"]
    change(url, "DROP TABLE uri")  # not every database has it
    assert remove_user(url, "bob", "example.com")


def test_username_differing_only_in_case_is_not_confused(url: str) -> None:
    """MariaDB compares case-insensitively. Hashes computed for Bob would lock bob out."""
    columns = "id INTEGER PRIMARY KEY, username COLLATE NOCASE, domain, password, ha1"
    change(url, f"CREATE TABLE subscriber ({columns})")
    add_user(url, "bob", "example.com", "example.com", "first")
    with pytest.raises(SipherdError, match=r"cannot distinguish Bob@example\.com from bob@example\.com"):
        add_user(url, "Bob", "example.com", "example.com", "second")
    assert not remove_user(url, "Bob", "example.com")
    assert row(url, "username, ha1") == ["bob", hashes(b"first")[0]]
