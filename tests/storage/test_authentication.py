"""Digest authentication against real databases, with unusual rows and outages."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from copy import copy
from pathlib import Path

import pytest
from sqlalchemy import Engine, text

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import Phone
from loadtests.reliability.guessing import PasswordGuesser
from proxy.sip.digest import compute_all_ha1s
from tests.storage.conftest import only_on
from tests.support.servers.subscribers import add_user
from workers.control.client import send_command
from workers.storage.setup import create_tables

MakeNode = Callable[..., StorageNode]
GuesserFactory = Callable[[StorageNode, str], PasswordGuesser]
DOMAIN = "example.com"
PASSWORD = "correct-horse"
TRUNK_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request: sipherd.Request) -> None:
    trunk = request.check_source_address(1)
    await request.alias_lookup()
    where = f"{request.is_for_us} {request.uri.user}"
    request.reply(200 if trunk else 403, f"{where} {trunk.context_info if trunk else ''}".strip())
"""


TRUNK_SETTINGS = """[routing]
script = "{}/trunk.py"
[auth]
negative_ttl = 3600
"""


def auth_settings(url: str, more: str = "") -> tuple[str, str]:
    return f'urls = ["{url}"]', f'[auth]\nenabled = true\nalgorithms = ["MD5"]\n{more}'


@pytest.fixture
def make_guesser() -> Iterator[GuesserFactory]:
    with ExitStack() as stack:

        def make(node: StorageNode, user: str) -> PasswordGuesser:
            return stack.enter_context(PasswordGuesser(("127.0.0.1", node.port), user))

        yield make


def insert(engine: Engine, table: str, **row: object) -> None:
    names = ", ".join(row)
    values = ", ".join(f":{name}" for name in row)
    with engine.begin() as connection:
        connection.execute(text(f"INSERT INTO {table} ({names}) VALUES ({values})"), row)


def ha1(user: str, password: str = PASSWORD) -> str:
    return compute_all_ha1s(user.encode(), DOMAIN.encode(), password.encode())[0].decode()


# -- rows -----------------------------------------------------------------------------------------


def test_collation_equal_or_injected_usernames_are_rejected(
    url: str, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    add_user(url, "alice", DOMAIN, DOMAIN, PASSWORD)
    add_user(url, "J\N{LATIN SMALL LETTER U WITH DIAERESIS}rg", DOMAIN, DOMAIN, PASSWORD)
    add_user(url, "\N{MUSHROOM}", DOMAIN, DOMAIN, PASSWORD)
    node = make_node(*auth_settings(url)).start()
    assert make_guesser(node, "alice").guess(PASSWORD, 0) == 200
    for other in ("ALICE", "Alice", "\N{LATIN SMALL LETTER A WITH ACUTE}lice", "alic\N{MUSHROOM}"):
        assert make_guesser(node, other).guess(PASSWORD, 0) == 401
    for hostile in ("alice' OR '1'='1", "alice'; DROP TABLE subscriber; --", "a%' -- ", "alice "):
        assert status_under_username(make_guesser(node, "alice"), hostile) == 401
    assert status_under_username(make_guesser(node, "alice"), "alice\\' OR 1=1 -- ") == 400
    assert make_guesser(node, "alice").guess(PASSWORD, 0) == 200
    assert node.read_statistic("sipherd:internal_errors") == 0


def status_under_username(guesser: PasswordGuesser, username: str) -> int:
    """Send Alice's digest response under another username and return the status."""
    guesser.send_credentials()
    guesser.guess(PASSWORD, 0)
    honest = guesser.last_authorization
    guesser.send_credentials()
    guesser.credentials.store_challenge(guesser.last_response)
    nonce = guesser.credentials.challenge["nonce"]
    forged = re.sub(r'nonce="[^"]+"', f'nonce="{nonce}"', honest)
    return guesser.send_credentials(forged.replace('username="alice"', f'username="{username}"'))


def test_malformed_ha1_columns_authenticate_no_one(
    url: str, engine: Engine, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    """The HA1 is empty, truncated, zeros or not a hash; only padding and case are tolerated."""
    right = ha1("padded")
    rows = {"empty": "", "short": ha1("short")[:-1], "zeros": "0" * 32, "padded": f" {right} "}
    rows |= {"upper": ha1("upper").upper(), "words": "no hash at all", "plain": PASSWORD}
    for user, column in rows.items():
        insert(engine, "subscriber", username=user, domain=DOMAIN, password="", ha1=column)
    node = make_node(*auth_settings(url)).start()
    let_in = [user for user in rows if make_guesser(node, user).guess(PASSWORD, 0) == 200]
    assert let_in == ["padded", "upper"], "whitespace around a hash, and its case, are ignored"
    for user in rows:
        assert make_guesser(node, user).guess("", 0) == 401
        assert make_guesser(node, user).guess(rows[user], 0) == 401


def test_nullable_latin1_subscriber_table_is_handled(
    tmp_path: Path, mariadb: MariaDb, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    """A custom latin1 table with plaintext passwords and NULLs where OpenSIPS allows none."""
    url = mariadb.url("odd")
    create_tables(url)
    mariadb.execute_sql(
        "ALTER TABLE subscriber CONVERT TO CHARACTER SET latin1,"
        " MODIFY password CHAR(25) NULL, MODIFY ha1 CHAR(64) NULL;"
        " INSERT INTO subscriber (username, domain, password, ha1) VALUES"
        f" ('nulls', '{DOMAIN}', NULL, NULL), ('long', '{DOMAIN}', '{'x' * 25}', NULL),"
        f" ('empty', '{DOMAIN}', '', NULL)",
        "odd",
    )
    node = make_node(*auth_settings(url, "calculate_ha1 = true\n")).start()
    assert make_guesser(node, "long").guess("x" * 25, 0) == 200
    for user, password in (("nulls", ""), ("nulls", "None"), ("empty", ""), ("long", "x" * 26)):
        assert make_guesser(node, user).guess(password, 0) == 401
    # characters outside latin1
    for username in ("\N{MUSHROOM}", "\N{CYRILLIC CAPITAL LETTER ZHE}"):
        assert make_guesser(node, username).guess("x", 0) == 401
    assert make_guesser(node, "nobody").guess("x", 0) == 401, "the database is not marked as down"
    assert "query refused" not in node.log


# -- database outages -----------------------------------------------------------------------------


def test_cached_users_authenticate_during_mariadb_outage(
    mariadb: MariaDb, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    url = mariadb.url("users")
    create_tables(url)
    for user in ("alice", "bob"):
        add_user(url, user, DOMAIN, DOMAIN, PASSWORD)
    cache = "cache_ttl = 1\nstale_seconds = 600\nnegative_ttl = 1\n"
    node = make_node(*auth_settings(url, cache)).start()
    cached_user = make_guesser(node, "alice")
    assert cached_user.guess(PASSWORD, 0) == 200
    for number in (signal.SIGSTOP, signal.SIGKILL):
        mariadb.signal(number)
        # The first query detects the outage, and after that cached users do not wait.
        assert wait_for(lambda: make_guesser(node, f"zoe{time.time_ns()}").guess("x", 0) == 503)
        assert cached_user.guess(PASSWORD, 0) == 200
        waits, fetches = (node.read_statistic("sipherd:auth_waits"), node.read_statistic("sipherd:auth_fetches"))

        def goes_on_asking(fetches: int = fetches) -> bool:
            assert cached_user.guess(PASSWORD, 0) == 200
            return node.read_statistic("sipherd:auth_fetches") > fetches

        wait_for(goes_on_asking)  # once the cache entry has expired
        assert node.read_statistic("sipherd:auth_waits") == waits, "cached users never wait for the database"
        if number == signal.SIGSTOP:
            mariadb.signal(signal.SIGCONT)
        else:
            mariadb.resume_or_restart()
        wait_for(lambda: make_guesser(node, "bob").guess(PASSWORD, 0) == 200, 25)
        assert make_guesser(node, "alice").guess("wrong", 0) == 401
        wait_for(lambda: cached_user.guess(PASSWORD, 0) == 200)
    assert node.read_statistic("sipherd:internal_errors") == 0


@only_on("mariadb")
def test_replay_is_rejected_after_restart_and_crash(
    url: str, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    add_user(url, "alice", DOMAIN, DOMAIN, PASSWORD)
    node = make_node(*auth_settings(url)).start()
    alice = make_guesser(node, "alice")
    assert alice.guess(PASSWORD, 0) == 200
    captured = alice.last_authorization
    for end in (node.stop, node.kill):
        end()
        node.start()
        thieves = [make_guesser(node, "alice") for _ in range(6)]  # Call-IDs of both workers
        assert [thief.send_credentials(captured) for thief in thieves] == [401] * 6
        assert "stale=true" in thieves[0].last_response.get("www-authenticate")
    (node.directory / "var" / "nonces.table").unlink()
    node.kill()
    node.start()
    assert make_guesser(node, "alice").send_credentials(captured) == 401


@only_on("sqlite")
def test_nonce_is_valid_on_server_with_same_secret(url: str, make_node: MakeNode, make_guesser: GuesserFactory) -> None:
    """Each server tracks nonce counts itself, so it detects only its own replays."""
    add_user(url, "alice", DOMAIN, DOMAIN, PASSWORD)
    nodes = [make_node(*auth_settings(url)) for _ in range(3)]
    for node, secret in zip(nodes, ("s" * 40, "s" * 40, "t" * 40), strict=True):
        written = node.config_path.read_text()
        node.config_path.write_text(written.replace("[node]", f'[node]\nsecret = "{secret}"', 1))
        node.start()
    one, sibling, unrelated = (make_guesser(node, "alice") for node in nodes)
    assert one.guess(PASSWORD, 0) == 200
    first = one.last_authorization
    sibling.credentials = copy(one.credentials)
    assert sibling.guess(PASSWORD, 0) == 200, "the sibling does not challenge again"
    assert one.send_credentials(first) == 401
    assert "stale=true" in one.last_response.get("www-authenticate"), "a replay on the server where it was used"
    assert one.send_credentials(sibling.last_authorization) == 200, "nc 2 was not used on that server"
    assert sibling.send_credentials(sibling.last_authorization) == 401
    assert sibling.send_credentials(first) == 200, "a replay on another server is not detected, as docs/cluster.md says"
    assert sibling.send_credentials(first) == 401
    assert unrelated.send_credentials(first) == 401, "a server with another secret rejects the nonce"
    assert "stale" not in unrelated.last_response.get("www-authenticate")
    assert unrelated.guess(PASSWORD, 0) == 200
    assert unrelated.guess("wrong", 0) == 401


# -- lists, without [auth] ------------------------------------------------------------------------


@pytest.fixture
def trunking(url: str, make_node: MakeNode, tmp_path: Path) -> StorageNode:
    (tmp_path / "trunk.py").write_text(TRUNK_POLICY)
    return make_node(f'urls = ["{url}"]', TRUNK_SETTINGS.format(tmp_path)).start()


def options_status_line(phone: Phone) -> str:
    """Send OPTIONS and return the response's status line."""
    phone.send(phone.build_request("OPTIONS", "sip:sales@example.net"))
    return phone.receive_final_response().start_line


@only_on("sqlite")
def test_requests_get_503_until_required_table_is_read(
    make_node: MakeNode, url: str, engine: Engine, tmp_path: Path, make_phone: Callable[..., Phone]
) -> None:
    def rename_table(old: str, new: str) -> None:
        with engine.begin() as connection:
            connection.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    rename_table("address", "hidden")
    (tmp_path / "trunk.py").write_text(TRUNK_POLICY)
    node = make_node(f'urls = ["{url}"]', TRUNK_SETTINGS.format(tmp_path)).start()
    phone = make_phone(node)
    assert {options_status_line(phone) for _ in range(20)} == {"SIP/2.0 503 Service Unavailable"}
    rename_table("hidden", "address")
    assert node.ctl("address_reload") == "OK"
    wait_for(lambda: all("403 False" in options_status_line(phone) for _ in range(20)), 10)


def test_policy_sees_new_rows_after_reload(
    trunking: StorageNode, engine: Engine, make_phone: Callable[..., Phone]
) -> None:
    phone = make_phone(trunking)
    assert trunking.ctl("address_reload") == "OK"
    assert options_status_line(phone) == "SIP/2.0 403 False sales"
    insert(engine, "address", grp=1, ip="127.0.0.0", mask=8, port=0, proto="any", context_info="30")
    insert(engine, "domain", domain="example.net")
    alias = {"alias_username": "sales", "alias_domain": "example.net"}
    insert(engine, "dbaliases", **alias, username="alice", domain="example.net")
    assert trunking.ctl("address_reload") == trunking.ctl("domain_reload") == "OK"
    assert [destination["mask"] for destination in trunking.ctl("subnet_dump")["Partitions"][0]["Destinations"]]

    def all_workers_respond(expected: str) -> bool:
        """Return True if enough Call-IDs to reach both workers all get this response."""
        return all(options_status_line(phone) == expected for _ in range(40))

    # The missing alias is cached for a while.
    wait_for(lambda: all_workers_respond("SIP/2.0 200 True sales 30"))
    assert trunking.ctl("auth_drop") == "OK"
    assert all_workers_respond("SIP/2.0 200 True alice 30")
    with engine.begin() as connection:
        connection.execute(text("DELETE FROM address"))
    assert trunking.ctl("address_reload") == "OK"
    wait_for(lambda: all_workers_respond("SIP/2.0 403 True alice"))


def test_failed_reload_reports_error_and_keeps_old_rows(mariadb: MariaDb, make_node: MakeNode) -> None:
    url = mariadb.url("lists")
    create_tables(url)
    mariadb.execute_sql("INSERT INTO domain (domain) VALUES ('example.net')", "lists")
    node = make_node(f'urls = ["{url}"]\nwait_seconds = 1.0').start()
    wait_for(lambda: node.ctl("domain_dump")["Domains"])
    mariadb.signal(signal.SIGKILL)
    response = send_command(node.directory / "var", "domain_reload", {})
    assert "The table was not reloaded" in response["error"]["message"]
    assert [domain["name"] for domain in node.ctl("domain_dump")["Domains"]] == ["example.net"]
    node.stop()
    node.start()
    assert [domain["name"] for domain in node.ctl("domain_dump")["Domains"]] == ["example.net"]


@only_on("postgresql")
def test_password_guesser_is_banned(url: str, make_node: MakeNode, make_guesser: GuesserFactory) -> None:
    add_user(url, "alice", DOMAIN, DOMAIN, PASSWORD)
    storage, auth = auth_settings(url)
    node = make_node(storage, f"{auth}[flood]\nwrong_passwords = 8\n").start()
    intruder = make_guesser(node, "alice")
    assert [intruder.guess(f"guess-{number}", number) for number in range(8)] == [401] * 8
    assert node.ctl("pike_list") == {"IPs": ["127.0.0.1"]}
    wait_for(lambda: "source banned" in node.log)
    assert 'source banned source=127.0.0.1 reason="wrong passwords" seconds=120' in node.log
    assert node.ctl("pike_rm", "127.0.0.1") == "OK"
    assert intruder.guess(PASSWORD, 0) == 200


FIND_PASSWORD_POLICY = """
import sipherd

@sipherd.password_source
async def find_password(server, name, realm):
    kept = server.table("passwords").get(name)
    if kept is not None:
        return kept
    answer = await server.sql_query("SELECT secret FROM sipusers WHERE name = :name", name=name)
    if not answer.ok:
        raise LookupError(answer.failure)
    return answer.first["secret"] if answer.rows else None


@sipherd.on_every_request(default_checks=False)
async def route(request):
    if await request.authorize():
        request.save()
"""


@only_on("sqlite")
def test_policy_find_password_is_used_for_authentication(
    url: str, engine: Engine, make_node: MakeNode, make_guesser: GuesserFactory
) -> None:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE sipusers (name VARCHAR(20), secret VARCHAR(20))"))
    insert(engine, "sipusers", name="alice", secret=PASSWORD)
    storage, auth = auth_settings(url)
    node = make_node(storage, f'{auth}[tables.passwords]\n[routing]\nscript = "policy.py"\n')
    (node.directory / "policy.py").write_text(FIND_PASSWORD_POLICY)
    node.start()
    assert make_guesser(node, "alice").guess(PASSWORD, 0) == 200
    assert make_guesser(node, "alice").guess("guess", 0) == 401
    assert make_guesser(node, "bob").guess(PASSWORD, 0) == 401
    assert node.ctl("table_set", "passwords", "carol", "another") == "OK"
    assert make_guesser(node, "carol").guess("another", 0) == 200
    assert node.read_statistic("sipherd:policy_errors") == 0
