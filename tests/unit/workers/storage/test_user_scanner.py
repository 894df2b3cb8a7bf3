"""The scanner finds what SQL has changed, and tells a new password from the same one."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Connection
from sqlalchemy.engine import make_url

from tests.support.storage.sqlite_database import empty_database
from workers.settings.phones import AuthSettings
from workers.storage.database import make_engine
from workers.storage.user_scanner import DELETION_GRACE_S, MASS_DELETION_GRACE_S, UserTableScanner

ALICE = ("alice", "example.com")
HA1 = hashlib.md5(b"alice:example.com:secret").hexdigest()
ADD_ALICE = f"INSERT INTO subscriber (id, username, domain, ha1) VALUES ({{}}, 'alice', 'example.com', '{HA1}')"


class Node:
    """A scanner, and a connection through which the test writes."""

    def __init__(self, directory: Path, reader: Connection, writer: Connection) -> None:
        self.directory, self._reader, self._writer = directory, reader, writer
        self.restart()

    def restart(self) -> None:
        self._scanner = UserTableScanner(AuthSettings(), self.directory)

    def scan(self, *statements: str, now: float = 0.0) -> tuple[list[str], list[tuple[str, str]]]:
        """Run SQL, and return the names that have changed and the addresses whose bindings end."""
        with self._writer.begin():
            for statement in statements:
                self._writer.exec_driver_sql(statement)
        with self._reader.begin():
            keys, revocations, _ = self._scanner.scan(self._reader, now)
        revoked = [address for each in revocations for address in (each.user, *each.aliases)]
        return sorted(key[0] for table in keys.values() for key in table), revoked


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    (tmp_path / "users.db").write_bytes(empty_database())
    url = make_url(f"sqlite:///{tmp_path}/users.db")
    with make_engine(url, True).connect() as reader, make_engine(url).connect() as writer:
        node = Node(tmp_path, reader, writer)
        assert node.scan(ADD_ALICE.format(5_000)) == ([], [])
        yield node


@pytest.mark.parametrize(
    ("assignments", "is_revoked"),
    [
        ("ha1 = '" + "0" * 32 + "'", True),
        ("ha1 = ''", True),
        ("ha1 = '', password = 'other'", True),
        ("ha1 = '', password = 'secret'", False),
        ("ha1 = upper(ha1)", False),
        ("ha1_sha256 = '" + hashlib.sha256(b"alice:example.com:secret").hexdigest() + "'", False),
        ("settings = '[]', pbx = 1", False),
    ],
)
def test_only_another_password_ends_the_bindings(node, assignments, is_revoked):
    assert node.scan(f"UPDATE subscriber SET {assignments}") == (["alice"], [ALICE] * is_revoked)
    assert node.scan() == ([], [])


def test_bindings_under_the_users_numbers_end_too(node):
    columns = "alias_username, alias_domain, username, domain"
    alias = f"INSERT INTO dbaliases ({columns}) VALUES ('+100', 'example.com', 'alice', 'Example.COM')"
    assert node.scan(alias) == (["+100"], [])
    assert node.scan("UPDATE subscriber SET ha1 = '1'")[1] == [ALICE, ("+100", "example.com")]


def test_row_with_a_lower_id_is_found(node):
    assert node.scan(ADD_ALICE.format(7).replace("alice", "bob")) == (["bob"], [])


def test_deleted_user_is_denied_at_once_and_loses_the_bindings_later(node):
    assert node.scan("DELETE FROM subscriber") == (["alice"], [])
    assert node.scan(now=DELETION_GRACE_S) == (["alice"], [ALICE])


@pytest.mark.parametrize("is_same", [True, False])
def test_user_who_is_deleted_and_inserted_again_keeps_the_bindings_of_the_same_password(node, is_same):
    node.scan("DELETE FROM subscriber")
    assert node.scan(ADD_ALICE.format(1).replace(HA1, HA1 if is_same else "0"), now=5)[1] == [ALICE] * (not is_same)
    assert node.scan(now=1_000) == ([], [])


def test_user_who_gets_a_domain_keeps_the_bindings(node):
    node.scan("UPDATE subscriber SET username = 'bob', domain = ''")
    node.scan(now=1_000)
    assert node.scan("UPDATE subscriber SET domain = 'example.com'", now=1_000)[1] == []
    assert node.scan(now=2_000) == ([], [])


def test_emptied_table_takes_effect_only_after_a_delay(node):
    node.scan(*(ADD_ALICE.format(number).replace("alice", f"u{number}") for number in range(30)))
    assert node.scan("DELETE FROM subscriber") == node.scan(now=DELETION_GRACE_S) == ([], [])
    assert [*map(len, node.scan(now=MASS_DELETION_GRACE_S))] == [31, 31]


@pytest.mark.parametrize(("column", "expected"), [("ha1", (["alice"], [ALICE])), ("pbx", ([], []))])
def test_password_that_changes_while_the_server_is_stopped_is_noticed(node, column, expected):
    node.restart()
    assert node.scan(f"UPDATE subscriber SET {column} = '1'") == expected
