"""The guarantees of each storage mode, on real databases."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest
from sqlalchemy import Engine, text

from loadtests.machine.directories import empty_directory
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from loadtests.phones.wire import ReceivedSipMessage, build_register
from tests.storage.conftest import Rows, by_default_on, only_on
from workers.storage.row_writer import SQL_PARAMETER_NAMES_FOR_REFRESH, BulkContactRefresher

WRITE_THROUGH = "single-instance-sql-write-through"
WRITE_BACK = "single-instance-sql-write-back"


def settings(url: str, mode: str, more: str = "") -> str:
    return f'urls = ["{url}"]\nmode = "{mode}"\n{more}'


def test_write_through_stores_binding_before_200(url, rows, make_node, make_phone):
    node = make_node(settings(url, WRITE_THROUGH)).start()
    phone = make_phone(node)
    assert phone.try_register("alice") == 200
    (row,) = rows("SELECT * FROM location")
    assert (row["username"], row["domain"], row["cseq"]) == ("alice", "example.com", 1)
    assert row["contact"] == f"sip:alice@{phone.address}"
    assert row["socket"] == f"udp:127.0.0.1:{node.port}"
    assert phone.try_register("alice", cseq=2) == 200
    assert [row["cseq"] for row in rows("SELECT cseq FROM location")] == [2]
    assert phone.try_register("alice", cseq=2) == 200, "a retransmission"
    assert phone.try_register("alice", cseq=3, expires=0) == 200
    assert rows("SELECT * FROM location") == []


@pytest.mark.parametrize(  # a kill behaves the same on every database
    ("kind", "end"), [("sqlite", "stop"), ("mariadb", "stop"), ("postgresql", "stop"), ("mariadb", "kill")]
)
def test_rows_are_loaded_into_an_empty_table(url, end, make_node, make_phone):
    node = make_node(settings(url, WRITE_THROUGH)).start()
    phone = make_phone(node)
    for number in range(20):
        assert phone.try_register(f"u{number}") == 200
    before = [node.ctl("ul_show_contact", table_name="location", aor=f"u{n}") for n in range(20)]
    node.stop() if end == "stop" else node.kill()
    empty_directory(node.directory / "var")
    node.start()
    wait_for(lambda: node.is_registered("u19"))
    wait_for(lambda: node.ctl("db_status")["loaded"])
    after = [node.ctl("ul_show_contact", table_name="location", aor=f"u{n}") for n in range(20)]
    for one, other in zip(before, after, strict=True):
        for listed in (one, other):
            listed["Contacts"][0].pop("Expires")
        assert one == other


@by_default_on("mariadb")
def test_stale_rows_do_not_override_mapped_table(url, rows, make_node, make_phone):
    """After a crash before a delayed write, the mapped table takes precedence over the rows."""
    node = make_node(settings(url, WRITE_BACK, "interval_seconds = 3600")).start()
    phone = make_phone(node)
    for user in ("gone", "stays"):
        assert phone.try_register(user) == 200
    assert node.ctl("ul_flush") == "OK"
    assert phone.try_register("gone", cseq=2, expires=0) == 200
    assert phone.try_register("stays", cseq=2) == 200
    assert phone.try_register("new") == 200
    wait_for(lambda: node.ctl("db_status")["databases"][0]["pending"])
    node.kill()
    node.start()
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert node.ctl("ul_flush") == "OK"
    assert not node.is_registered("gone")
    cseq_by_user = {row["username"]: row["cseq"] for row in rows("SELECT * FROM location")}
    assert cseq_by_user == {"stays": 2, "new": 1}


@only_on("postgresql")  # test_damaged_databases.py kills it mid-work on every kind of database
def test_a_killed_storage_process_is_replaced_and_nothing_is_lost(url, rows, make_node, make_phone):
    node = make_node(settings(url, WRITE_THROUGH)).start()
    phone = make_phone(node)
    answered = 0
    for number in range(60):
        if number % 15 == 5:
            os.kill(node.storage_pid(), signal.SIGKILL)
        answered += phone.try_register(f"u{number}") == 200
    assert answered == 60
    assert len(rows("SELECT * FROM location")) == 60


@only_on("sqlite")
def test_removal_survives_storage_process_crash(url, rows, make_node, make_phone):
    node = make_node(settings(url, WRITE_BACK, "interval_seconds = 3600")).start()
    phone = make_phone(node)
    wait_for(lambda: node.ctl("db_status")["loaded"])
    assert phone.try_register("alice") == 200
    assert node.ctl("ul_flush") == "OK"
    assert phone.try_register("alice", cseq=2, expires=0) == 200
    before = node.storage_pid()
    os.kill(before, signal.SIGKILL)
    wait_for(lambda: node.storage_pid() not in {0, before})
    wait_for(lambda: rows("SELECT * FROM location") == [])
    assert not node.is_registered("alice")


def test_sql_only_shares_one_database(url, engine, rows, make_node, make_phone):
    """A binding confirmed by one node is visible to the other, and both accept refreshes."""
    nodes = [make_node(f'urls = ["{url}"]\nmode = "sql-only"').start() for _ in range(2)]
    phones = [make_phone(node) for node in nodes]
    for number in range(20):
        one, other = phones[number % 2], phones[1 - number % 2]
        assert one.try_register(f"u{number}") == 200
        other.send(other.build_invite(f"u{number}"))
        request_line = f"INVITE sip:u{number}@{one.address} "
        assert one.receive_matching(lambda data, request_line=request_line: data.start_line.startswith(request_line)), (
            "the other node finds the binding at once"
        )
        other.discard_received()
    assert len(rows("SELECT * FROM location")) == 20
    change(engine, "UPDATE location SET expires = 1700000000 WHERE username = 'u0'")
    for number in range(10):
        assert phones[number % 2].try_register("shared", cseq=10 + number) == 200
    stored = rows("SELECT cseq, contact FROM location WHERE username = 'shared'")
    assert {row["cseq"] for row in stored} <= {18, 19}
    assert len(stored) == 2, "two phones"
    assert phones[0].try_register("shared", cseq=3) == 500, "out of order, whichever node got the previous REGISTER"
    assert phones[1].try_register("shared", cseq=30, expires=0) == 200
    phones[0].send(phones[0].build_invite("nobody"))
    assert phones[0].receive_final_response("INVITE").status in {404, 480}
    wait_for(lambda: rows("SELECT 1 FROM location WHERE username = 'u0'") == [])

    def event_kinds() -> set[str]:  # either node may be the one that finds the row expired
        return {event.partition(" ")[0] for node in nodes for event in history_events(node, "u0")}

    wait_for(lambda: event_kinds() == {"registered", "registration"})


TWO_DOMAINS_POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    await request.alias_lookup()
    await request.relay(request.lookup() or request.lookup(f"sip:{request.uri.user}@example.net"))
"""


@only_on("sqlite")
def test_sql_only_finds_aliases_and_users_of_another_domain(url, engine, make_node, make_phone):
    columns = "alias_username, alias_domain, username, domain"
    change(engine, f"INSERT INTO dbaliases ({columns}) VALUES ('100', 'example.com', 'bob', 'example.com')")
    change(engine, "INSERT INTO domain (domain) VALUES ('example.net')")
    node = make_node(f'urls = ["{url}"]\nmode = "sql-only"', '[routing]\nscript = "policy.py"')
    (node.directory / "policy.py").write_text(TWO_DOMAINS_POLICY)
    node.start()
    for dialled, user in (("100", "bob"), ("carol", "carol")):
        caller, callee = make_phone(node), make_phone(node)
        assert callee.try_register(user) == 200
        change(engine, "UPDATE location SET domain = 'example.net' WHERE username = 'carol'")
        caller.send(caller.build_invite(dialled))
        assert callee.receive_matching(lambda message: message.method == "INVITE"), dialled


def history_events(node: StorageNode, user: str) -> list[str]:
    return [event["event"] for event in node.ctl("history", user)["events"]]


def test_sql_only_without_database_responds_503(tmp_path, make_node, make_phone):
    node = make_node('urls = ["mysql://u:p@127.0.0.1:1/x"]\nmode = "sql-only"\nwait_seconds = 1')
    phone = make_phone(node.start())
    assert phone.try_register("alice") == 503
    phone.send(phone.build_invite("alice"))
    statuses = [ReceivedSipMessage(phone.receive_raw(WAIT_TIMEOUT_S) or b"").status for _ in range(2)]
    assert statuses in ([100, 503], [503, 503]), "a 100 if the lookup is slow; the 503 is retransmitted"


# -- A plain refresh updates four columns if the row is unchanged, otherwise the whole row --------


USERS = ["alice", "bob", "carol"]
MARK = '{"_v":"'


@pytest.fixture
def phone(url: str, make_node: Callable[..., StorageNode], make_phone: Callable[..., Phone]) -> Phone:
    """A phone with three users, each registered and refreshed once."""
    node = make_node(f'urls = ["{url}"]\nmode = "{WRITE_THROUGH}"').start()
    registrant: Phone = make_phone(node)
    for cseq in (1, 2):
        for user in USERS:
            assert registrant.try_register(user, cseq=cseq) == 200
    return registrant


def change(engine: Engine, statement: str) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(statement)


def bobs_row(rows: Rows) -> dict[str, object]:
    (row,) = rows("SELECT * FROM location WHERE username = 'bob'")
    return row


def refresh_all(phone: Phone) -> None:
    """Refresh all three users at once, ideally in one batch, and expect three 200s."""
    for user in USERS:
        phone.send(build_register(user, phone.port, 3, 1800))
    assert [phone.receive_final_response().status for _ in USERS] == [200, 200, 200]


def test_refresh_updates_only_four_columns(phone, engine, rows):
    before = bobs_row(rows)
    change(engine, "UPDATE location SET user_agent = 'by hand' WHERE username = 'bob'")
    refresh_all(phone)
    after = bobs_row(rows)
    assert after["user_agent"] == "by hand", "the refresh overwrote other columns"
    changed = {name for name in before if before[name] != after[name]} - {"user_agent"}
    assert {"cseq", "expires", "kv_store"} <= changed <= {"cseq", "expires", "kv_store", "last_modified"}
    assert after["cseq"] == 3
    versions = [str(row["kv_store"]) for row in (before, after)]
    assert versions[0][23:] == versions[1][23:]
    assert versions[0] < versions[1]


@pytest.mark.parametrize(
    "harm",
    [
        "DELETE FROM location WHERE username = 'bob'",
        "UPDATE location SET kv_store = NULL, user_agent = 'y' WHERE username = 'bob'",
        "UPDATE location SET kv_store = '', contact = 'sip:x@y' WHERE username = 'bob'",
        "UPDATE location SET kv_store = '{\"_st\":\"a\"}', path = 'x' WHERE username = 'bob'",
        f"UPDATE location SET kv_store = '{MARK}zzzz', callid = 'x' WHERE username = 'bob'",
        f"UPDATE location SET kv_store = '{MARK}0000000000000001\"}}', path = 'x'",
    ],
)
def test_externally_changed_row_is_rewritten_in_full(phone, engine, rows, harm):
    before = bobs_row(rows)
    change(engine, harm)
    refresh_all(phone)
    assert [row["cseq"] for row in rows("SELECT cseq FROM location")] == [3, 3, 3]
    after = bobs_row(rows)
    assert after["expires"] != before["expires"]
    assert str(after["kv_store"]) > str(before["kv_store"])
    for name in set(before) - {"expires", "cseq", "kv_store", "last_modified"}:
        assert after[name] == before[name], name


def test_refresh_does_not_overwrite_newer_row(phone, engine, rows):
    newer = f'{MARK}7fffffffffffffff"}}'
    # columns before and after the version column
    newer_values = {"kv_store": newer, "cseq": 9, "attr": "a"}
    assignments = ", ".join(f"{name} = '{value}'" for name, value in newer_values.items())
    change(engine, f"UPDATE location SET {assignments} WHERE username = 'bob'")
    refresh_all(phone)
    assert newer_values.items() <= bobs_row(rows).items()
    assert sorted(row["cseq"] for row in rows("SELECT cseq FROM location")) == [3, 3, 9]


def test_one_missing_row_in_a_batch_is_detected(engine, rows):
    """The transaction is then rolled back, and the missing row is not created."""
    old, new = f"{MARK}{5:016x}", f"{MARK}{6:016x}"
    insert = "INSERT INTO location (contact_id, contact, expires, kv_store) VALUES "
    change(engine, insert + ",".join(f"({n}, 'sip:{n}', 1, '{old}\"}}')" for n in range(1, 1_001)))
    refresher = BulkContactRefresher(engine.dialect)
    values = dict(zip(SQL_PARAMETER_NAMES_FOR_REFRESH, (0, old, 7, 8, "2026-01-02 03:04:05", new), strict=True))
    good = [(n, *list(values.values())[1:]) for n in range(1, 1_001)]
    with engine.connect() as connection:
        assert not refresher.refresh_rows(connection, [*good[:500], (1_001, *good[0][1:]), *good[501:]])
        connection.rollback()
        assert refresher.refresh_rows(connection, good)
        connection.commit()
        assert not refresher.refresh_rows(connection, good), "the rows already have the new version"
        connection.rollback()
    (totals,) = rows("SELECT COUNT(*) AS n, MIN(expires) AS e, MAX(cseq) AS c FROM location")
    assert tuple(totals.values()) == (1_000, 7, 8)
    assert rows(f"SELECT 1 FROM location WHERE kv_store <> '{new}\"}}'") == []


def test_refresh_statement_uses_only_bound_parameters(engine):
    with engine.connect() as connection:
        hostile = "'); DROP TABLE location; --"
        BulkContactRefresher(engine.dialect).refresh_rows(
            connection, [(1, hostile, 1, 1, "2026-01-01 00:00:00", hostile)]
        )
        connection.rollback()
        assert connection.execute(text("SELECT COUNT(*) FROM location")).scalar() == 0
