"""A table `address` or `domain` that the node has never read does not count as empty."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from loadtests.nodes.servers import wait_for
from workers.storage.setup import create_tables

POLICY = """
import sipherd

@sipherd.on_request("INVITE")
async def call(request):
    request.reply(403 if {denies} else 486)
"""
DENY_LIST, FOREIGN_DOMAIN = "request.source_group == 9", "not request.is_for_us"


@pytest.fixture
def start(make_node, make_phone, tmp_path):
    """Start a node with the database users.db, and return a function that calls a URI."""

    def start(denies: str):
        (tmp_path / "own.py").write_text(POLICY.format(denies=denies))
        routing = f'[routing]\nscript = "{tmp_path}/own.py"\nemergency = ["112"]\n'
        phone = make_phone(make_node(f'urls = ["sqlite:///{tmp_path}/users.db"]', routing).start())

        def call(uri: str) -> int:
            phone.send(phone.build_request("INVITE", uri))
            return phone.receive_final_response("INVITE").status

        return call

    return start


@contextmanager
def locked_database(tmp_path, statement: str) -> Iterator[None]:
    """Create the database, and keep it unreadable until the end of the block."""
    create_tables(f"sqlite:///{tmp_path}/users.db")
    with closing(sqlite3.connect(tmp_path / "users.db", isolation_level=None)) as database:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        database.execute(statement)
        yield


def test_deny_list_passes_only_emergency_calls_until_it_is_read(start, tmp_path):
    with locked_database(tmp_path, "INSERT INTO address (grp, ip, mask) VALUES (9, '127.0.0.0', 8)"):
        call = start(DENY_LIST)
        assert (call("sip:bob@example.com"), call("sip:112@example.com")) == (503, 486)
    wait_for(lambda: call("sip:bob@example.com") == 403, 30)


def test_only_the_domains_of_the_table_wait_for_it(start, tmp_path):
    with locked_database(tmp_path, "INSERT INTO domain (domain) VALUES ('example.net')"):
        call = start(FOREIGN_DOMAIN)
        assert (call("sip:bob@example.net"), call("sip:bob@example.com")) == (503, 486)
    wait_for(lambda: call("sip:bob@example.net") == 486, 30)


def test_missing_table_that_the_policy_does_not_read_delays_nothing(start, tmp_path):
    with locked_database(tmp_path, "DROP TABLE address"):
        pass
    assert start(FOREIGN_DOMAIN)("sip:bob@example.net") == 403
