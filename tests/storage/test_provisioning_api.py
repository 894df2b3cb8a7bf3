"""The provisioning API of a real node."""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import sqlite3
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import ANY
from urllib.parse import quote

import pytest

from loadtests.nodes.api_client import API_BEARER_TOKEN, ApiClient
from loadtests.nodes.api_effects import ProvisioningEndToEndTest, write_policy_and_build_settings
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from sipherd.cli.command_line import run_command
from tests.storage.conftest import by_default_on, only_on
from tests.support.servers.api_node import SECRET, assert_problem, start_api_node
from workers.storage.setup import create_tables

ALICE = "users/alice@example.com"
GATEWAY = {"address": "sip:127.0.0.1:9"}
StartNode = Callable[..., tuple[ApiClient, StorageNode]]


@pytest.fixture
def start(make_node, url) -> StartNode:
    """A function that starts a node with the API on the test's database and further ones."""

    def start_node(more: str = "", *urls: str) -> tuple[ApiClient, StorageNode]:
        node = make_node("")
        return start_api_node(node, [url, *urls], more), node

    return start_node


@pytest.fixture(scope="module")
def shared(tmp_path_factory) -> Iterator[tuple[ApiClient, StorageNode, Path]]:
    """One node, with alice and the gateway north, for tests that change nothing."""
    directory = tmp_path_factory.mktemp("api")
    create_tables(url := f"sqlite:///{directory}/users.db")
    node = StorageNode(directory, "")
    try:
        api = start_api_node(node, [url])
        api.request_and_assert_status(201, "PUT", ALICE, {"password": SECRET})
        api.request_and_assert_status(201, "PUT", "gateways/north", GATEWAY)
        yield api, node, directory / "users.db"
    finally:
        node.cleanup()


def dump(file: Path) -> list[str]:
    with closing(sqlite3.connect(file)) as database:
        return list(database.iterdump())


def test_each_kind_of_write_is_in_effect_when_the_response_arrives(start, tmp_path):
    api, node = start(write_policy_and_build_settings(tmp_path))
    ProvisioningEndToEndTest(api, [("127.0.0.1", node.port)]).run()
    assert "add user" in node.log
    assert not re.search(r"bob's|tenant|[0-9a-f]{32}|" + API_BEARER_TOKEN, node.log)


@only_on("sqlite")
def test_cdrs_of_a_single_node_are_served(start, tmp_path):
    cdrs = [{"did": "1.1.1", "end": int(time.time()) - 60, "answer": 1, "billed_to": "+4930555100@example.com"}]
    (tmp_path / "calls.jsonl").write_text(json.dumps(cdrs[0]) + "\n")
    api, _ = start(f'[dialog]\ncdr_file = "{tmp_path}/calls.jsonl"\n')
    query = f"?user=+4930555100@example.com&from={cdrs[0]['end']}&to={cdrs[0]['end'] + 1}"
    wait_for(lambda: api.request("GET", f"cdrs{query}").body == {"items": cdrs, "next": None, "problems": []})
    assert api.request_and_assert_status(200, "GET", f"cdrs/totals{query}")["totals"]["answered"] == 1
    assert_problem(api.request("GET", "cdrs?tenant="), 422, "tenant")
    assert api.request("GET", "cdrs", headers={"Authorization": ""}).status == 401
    assert api.request("DELETE", "cdrs").status == 405


def rule(*names: str, **more: object) -> dict[str, object]:
    return {"rules": [{"gateways": [{"name": name} for name in names], **more}]}


BOB = {"id": "bob@example.com", "password": SECRET}
MANY = [f"user{number}@example.com" for number in range(1_001)]


# fmt: off
BAD_REQUESTS = [
    ("PUT", ALICE, b'{"password": "very secret"', 400, "body"),
    ("PUT", ALICE, [SECRET], 422, "body"),
    ("PUT", ALICE, {"pasword": SECRET}, 422, "pasword"),
    ("PUT", ALICE, {"password": ""}, 422, "password"),
    ("PUT", ALICE, {"password": 1234}, 422, "password"),
    ("PUT", ALICE, {"password": SECRET + "ä" * 200}, 422, "password"),
    ("PUT", ALICE, {"ha1": SECRET}, 422, "ha1"),
    ("PUT", ALICE, {"password": SECRET, "ha1": "0" * 32}, 422, "ha1"),
    pytest.param("PUT", ALICE, {"password": SECRET * 300_000}, 413, "body", id="too large"),
    ("PUT", "users/new@example.com", {}, 422, "password"),
    ("PUT", "users/a%20b@example.com", {"password": SECRET}, 422, "user"),
    ("PUT", "users/%FF@example.com", {"password": SECRET}, 422, "user"),
    ("PUT", f"users/{'a' * 65}@example.com", {"password": SECRET}, 422, "user"),
    ("PUT", f"aliases/1@{'a' * 65}", {"user": "alice@example.com"}, 422, "alias"),
    ("PATCH", "users", {"put": [BOB, {"id": "carol@example.com"}]}, 422, "put[1].password"),
    ("PATCH", "users", {"put": [BOB], "delete": ["bob@EXAMPLE.com"]}, 422, "delete[0]"),
    pytest.param("PATCH", "users", {"delete": MANY}, 422, "delete", id="long list"),
    pytest.param("PATCH", "users", {"put": [BOB], "delete": MANY[1:]}, 422, "body", id="in total"),
    ("PUT", "aliases/100@example.com", {"user": "nobody@example.com"}, 409, "user"),
    ("PUT", "addresses/1", {"addresses": [{"ip": "192.0.2.300"}]}, 422, "addresses[0].ip"),
    ("PUT", "addresses/1", {"addresses": [{"ip": "192.0.2.0/33"}]}, 422, "addresses[0].ip"),
    ("PUT", "addresses/1", {"addresses": [{"ip": "192.0.2.1"}] * 200}, 409, "body"),
    ("PUT", "addresses/65536", {"addresses": [{"ip": "192.0.2.1"}]}, 422, "group"),
    ("PUT", "gateways/south", {"address": "sip:@"}, 422, "address"),
    ("PUT", "gateways/south", {**GATEWAY, "socket": "udp:nowhere"}, 422, "socket"),
    ("PUT", "routes/0/49", rule("north", "south"), 409, "rules[0].gateways[1].name"),
    ("PUT", "routes/0/49", rule("north", timerec="soon"), 422, "rules[0].timerec"),
    ("PUT", "routes/0/4x9", rule("north"), 422, "prefix"),
    ("GET", "users?limit=1001", None, 422, "limit"),
    ("GET", "users?offset=5", None, 422, "offset"),
    ("GET", "users/ALICE@example.com", None, 404, ""),
    ("DELETE", "users/bob@example.com", None, 404, ""),
    ("GET", "invoices", None, 404, ""),
    ("DELETE", "users", None, 405, ""),
]
# fmt: on


@pytest.mark.parametrize(("method", "path", "body", "status", "field"), BAD_REQUESTS)
def test_bad_request_names_the_field_and_changes_nothing(shared, method, path, body, status, field):
    api, node, file = shared
    before = dump(file)
    assert_problem(api.request(method, path, body), status, field)
    assert dump(file) == before
    assert SECRET not in node.log


@pytest.mark.parametrize(
    ("headers", "status", "field"),
    [
        ({"Authorization": ""}, 401, ""),
        ({"Authorization": f"Bearer {SECRET}"}, 401, ""),
        ({"Origin": "https://portal.example.com"}, 403, ""),
        ({"If-None-Match": "*"}, 412, ""),
        ({"If-Match": '"1"'}, 422, "If-Match"),
    ],
)
def test_request_is_rejected_because_of_a_header(shared, headers, status, field):
    api, node, file = shared
    before = dump(file)
    reply = api.request("PUT", ALICE, {"password": "other"}, headers)
    assert_problem(reply, status, field)
    assert reply.headers.get("WWW-Authenticate", "").startswith("Bearer") == (status == 401)
    assert dump(file) == before
    assert SECRET not in node.log


def test_user_is_returned_without_credentials(shared):
    api, _, _ = shared
    alice = {
        "id": "alice@example.com",
        "username": "alice",
        "domain": "example.com",
        "algorithms": ["MD5", "SHA-256", "SHA-512-256"],
        "suspended": False,
        "pbx": False,
        "addresses": [],
        "contacts": [],
        "settings": {},
    }
    alice |= {"display_name": "", "number": "", "inherited_settings": {}, "tenant_suspended": False}
    alice["created_at"] = ANY
    assert api.request_and_assert_status(200, "GET", "users/alice%40Example.COM.") == alice
    assert api.request_and_assert_status(200, "GET", "users") == {"items": [alice], "next": None}


def test_commands_are_served_while_api_requests_wait_for_the_database(shared):
    api, _, file = shared
    command = b'{"jsonrpc": "2.0", "id": 1, "method": "auth_cache"}'  # this needs a fork too
    with closing(sqlite3.connect(file)) as blocker, ThreadPoolExecutor(6) as pool:
        blocker.execute("BEGIN IMMEDIATE")
        writes = [pool.submit(api.request, "PUT", ALICE, {"password": f"secret-{n}"}) for n in range(6)]
        time.sleep(0.3)
        with closing(HTTPConnection("127.0.0.1", api.port, timeout=20)) as connection:
            connection.request("POST", "/mi", command)
            assert b'"result"' in connection.getresponse().read()
        assert sum(write.done() for write in writes) < 2
        blocker.rollback()
    assert {write.result().status for write in writes} <= {200, 503}


def test_lists_are_paged_without_gaps(start):
    api, _ = start()
    ids = [f"{name}@{domain}.example" for name in ("+100", "+101", "zoë") for domain in "abc"]
    batch = {"put": [{"id": user_id, "password": "x", "force": True} for user_id in ids]}
    assert api.request_and_assert_status(200, "PATCH", "users", batch) == {"created": 9, "updated": 0, "deleted": 0}
    api.request_and_assert_status(
        200, "PATCH", "aliases", {"put": [{"id": user_id, "user": user_id, "force": True} for user_id in ids]}
    )
    names = [f"gw{number}" for number in range(9)]
    api.request_and_assert_status(200, "PATCH", "gateways", {"put": [{"id": name, **GATEWAY} for name in names]})
    for resource, expected in (("users", ids), ("aliases", ids), ("gateways", names)):
        listed, after = [], ""
        while after is not None:
            page = api.request_and_assert_status(200, "GET", f"{resource}?limit=4&after={quote(after, '+')}")
            assert len(listed) < len(expected)
            listed, after = listed + [item["id"] for item in page["items"]], page["next"]
        assert listed == expected


@only_on("postgresql")
def test_concurrent_writes_of_one_record_leave_one_record(start, rows):
    api, _ = start()
    group = {"addresses": [{"ip": "192.0.2.1"}]}
    with ThreadPoolExecutor(4) as pool:
        replies = pool.map(lambda _: api.request("PUT", "addresses/1", group), range(4))
    assert sorted(reply.status for reply in replies) == [200, 200, 200, 201]
    assert rows("SELECT ip, mask FROM address") == [{"ip": "192.0.2.1", "mask": 32}]


@only_on("sqlite")
def test_route_shared_with_another_group_is_split(start, engine, rows):
    api, _ = start()
    api.request_and_assert_status(200, "PATCH", "gateways", {"put": [{"id": n, **GATEWAY} for n in ("a", "b")]})
    with engine.begin() as connection:
        columns = "dr_rules (groupid, prefix, gwlist)"
        connection.exec_driver_sql(f"INSERT INTO {columns} VALUES ('1;2', '33 1', 'a=5')")
    route = api.request_and_assert_status(200, "GET", "routes/1/331")
    assert route["rules"][0]["gateways"] == [{"name": "a", "weight": 5}]
    route["rules"][0]["gateways"].append({"name": "b", "weight": 1})
    assert api.request_and_assert_status(200, "PUT", "routes/1/331", route) == route
    api.request_and_assert_status(201, "PUT", "routes/1/-", rule("b"))
    rules = rows("SELECT groupid, prefix, gwlist FROM dr_rules ORDER BY ruleid")
    expected = [("2", "33 1", "a=5"), ("1", "331", "a=5,b"), ("1", "", "b")]
    assert [tuple(row.values()) for row in rules] == expected


@only_on("sqlite")
def test_users_and_aliases_are_written_to_kamailio_tables(start, engine, rows):
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TRIGGER sipherd_one_password")
        for column in ("ha1_sha256", "ha1_sha512t256"):
            connection.exec_driver_sql(f"ALTER TABLE subscriber DROP COLUMN {column}")
        connection.exec_driver_sql("ALTER TABLE domain DROP COLUMN accept_subdomain")
        connection.exec_driver_sql("ALTER TABLE address RENAME COLUMN ip TO ip_addr")
    api, _ = start()
    assert api.request_and_assert_status(201, "PUT", ALICE, {"password": "old"})["algorithms"] == ["MD5"]
    api.request_and_assert_status(200, "PUT", ALICE, {"password": "new"})
    ha1 = hashlib.md5(b"alice:example.com:new").hexdigest()
    assert rows("SELECT ha1, password FROM subscriber") == [{"ha1": ha1, "password": ""}]
    api.request_and_assert_status(201, "PUT", "aliases/100@example.com", {"user": "alice@example.com"})
    api.request_and_assert_status(204, "DELETE", ALICE)
    assert rows("SELECT * FROM dbaliases") == []
    api.request_and_assert_status(201, "PUT", "domains/example.net")
    reply = api.request("PUT", "domains/example.net", {"accept_subdomain": True})
    assert_problem(reply, 409, "accept_subdomain")
    assert_problem(api.request("GET", "addresses"), 409)


@only_on("mariadb")
def test_names_that_the_database_confuses_are_rejected(start):
    api, _ = start()
    api.request_and_assert_status(201, "PUT", ALICE, {"password": SECRET})
    assert_problem(api.request("PUT", "users/Alice@example.com", {"password": "x"}), 409, "id")
    assert_problem(api.request("DELETE", "users/Alice@example.com"), 404)
    api.request_and_assert_status(201, "PUT", "gateways/north", GATEWAY)
    assert_problem(api.request("PUT", "gateways/NORTH", GATEWAY), 409, "body")


@only_on("postgresql")
def test_database_error_does_not_reveal_the_row(start, engine):
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE subscriber ADD CHECK (username <> 'alice')")
    api, node = start()
    reply = api.request("PUT", ALICE, {"password": SECRET})
    assert_problem(reply, 409, "body")
    assert not re.search("[0-9a-f]{32}", str(reply.body) + node.log)


@only_on("sqlite")
def test_every_database_is_written_or_none(start, rows, mariadb):
    api, _ = start("", mariadb.prepare_empty_database("second_api"))
    api.request_and_assert_status(201, "PUT", ALICE, {"password": SECRET})
    assert mariadb.execute_sql("SELECT username FROM subscriber", "second_api") == "alice\n"
    mariadb.execute_sql("DROP DATABASE second_api")
    assert_problem(api.request("DELETE", ALICE), 503)
    assert rows("SELECT username FROM subscriber") == [{"username": "alice"}]
    api.request_and_assert_status(200, "GET", ALICE)


@only_on("sqlite")
def test_error_counts_a_standby_when_it_names_the_databases(make_node, url, mariadb, tmp_path):
    create_tables(third := f"sqlite:///{tmp_path}/third.db")
    with closing(sqlite3.connect(tmp_path / "third.db")) as database:
        database.execute("CREATE TRIGGER deny BEFORE INSERT ON subscriber BEGIN SELECT RAISE(ABORT, 'no'); END")
    standby = mariadb.prepare_empty_database("standby_api")
    mariadb.execute_sql("SET GLOBAL read_only = 1")
    try:
        api = start_api_node(make_node(""), [standby, url, third])
        reply = api.request("PUT", ALICE, {"password": SECRET})
    finally:
        mariadb.execute_sql("SET GLOBAL read_only = 0")
    assert reply.body["detail"].startswith("Stored in database 1, but database 2 rejected it")


@only_on("sqlite")
def test_number_is_neither_shared_nor_moved_unless_the_request_says_so(start):
    api, _ = start()
    expect, alice, other = api.request_and_assert_status, "alice@example.com", "carol@example.net"
    expect(201, "PUT", "domains/example.net", {})
    expect(200, "PATCH", "users", {"put": [BOB, BOB | {"id": alice}, BOB | {"id": other}]})
    for name in ("+4930555100", "+49305552*", "100"):
        expect(201, "PUT", f"aliases/{name}@example.com", {"user": alice})
    expect(201, "PUT", "aliases/100@example.net", {"user": other})  # an extension
    for path, body in (
        ("aliases/+4930555100@example.net", {"user": other}),
        ("aliases/+49305552*@example.net", {"user": other}),
        ("users/+4930555100@example.net", {"password": SECRET}),
        ("aliases/+4930555100@example.com", {"user": BOB["id"]}),
    ):
        assert_problem(api.request("PUT", path, body), 409, "id")
    assert expect(200, "GET", f"aliases?user={other}")["items"] == [{"id": "100@example.net", "user": other}]
    expect(200, "PUT", "aliases/+4930555100@example.com", {"user": alice})  # a repeated request
    expect(200, "PUT", "aliases/+4930555100@example.com", {"user": BOB["id"], "move": True})
    expect(201, "PUT", "aliases/+4930555100@example.net", {"user": BOB["id"]})  # one user in two domains
    expect(201, "PUT", "aliases/+49305552*@example.net", {"user": other, "force": True})


def test_no_write_gives_a_user_the_address_of_another(start, engine):
    api, _ = start()
    expect, alice, bob = api.request_and_assert_status, "+1@example.com", BOB["id"]
    expect(200, "PATCH", "users", {"put": [BOB, BOB | {"id": alice}]})
    dids = [{"id": "+100@example.com", "user": alice}, {"id": "+101@example.com", "user": bob}]
    assert api.request("PATCH", "aliases", {"put": dids}, {"If-None-Match": "*"}).status == 200
    assert_problem(api.request("PUT", "aliases/bob@EXAMPLE.com.", {"user": alice}), 409, "id")
    assert_problem(api.request("PATCH", "users", {"put": [BOB | {"id": "+100@example.com"}]}), 409, "put[0].id")
    grab = {"put": [{"id": "new@example.com", "user": bob}, dids[0] | {"user": bob}]}
    assert_problem(api.request("PATCH", "aliases", grab, {"If-None-Match": "*"}), 412, "put[1].id")
    assert [expect(200, "GET", f"aliases?user={user}")["items"] for user in (alice, bob)] == [dids[:1], dids[1:]]

    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO subscriber (username, domain) VALUES ('bob', '')")
    assert expect(200, "PUT", "users/bob@", {"password": SECRET, "suspended": True})["suspended"]
    expect(204, "DELETE", "users/bob@")
    assert_problem(api.request("PUT", "users/bob@", {"password": SECRET}), 409, "id")
    assert not expect(200, "GET", f"users/{bob}")["suspended"]

    spellings = [f"{'+49301'[:size]}{mark}{'+49301'[size:]}" for size in range(7) for mark in " -(\xa0"]
    prefixes = [*spellings, "+49301", "+493011", "", " ", "4", "(4)", "44", "*1", "*21"]
    with engine.begin() as connection:
        values = ", ".join(f"('0', '{prefix}', 'a')" for prefix in prefixes)
        connection.exec_driver_sql(f"INSERT INTO dr_rules (groupid, prefix, gwlist) VALUES {values}")
    routes = expect(200, "GET", "routes")["items"]  # reads the whole table
    assert (len(routes), [expect(200, "GET", f"routes/{route['id']}") for route in routes]) == (7, routes)


@only_on("sqlite")
def test_registration_under_a_did_ends_when_its_owner_loses_it(start):
    api, node = start("[auth]\nenabled = true\n")
    did, file, config = "aliases/+100@example.com", node.config_path.with_name("dids.csv"), str(node.config_path)
    file.write_text("did,user\n+100,bob\n")
    api.request_and_assert_status(200, "PATCH", "users", {"put": [BOB]})
    with Phone("+100", ("127.0.0.1", node.port)) as phone:

        def register():
            return phone.send_request_with_digest_auth("REGISTER", "", Credentials("alice", SECRET))

        for take_away in (
            lambda: api.request("DELETE", ALICE),
            lambda: api.request("DELETE", did),
            lambda: api.request("PUT", did, {"user": BOB["id"], "move": True}),
            lambda: api.request("PUT", ALICE, {"password": "another"}),
            lambda: api.request("PUT", ALICE, {"suspended": True}),
            lambda: run_command(["user", "remove", "alice", "-c", config]),
            lambda: run_command(["db", "import-aliases", str(file), "--move", "-c", config]),
        ):
            api.request("PUT", ALICE, {"password": SECRET, "suspended": False})
            api.request("PUT", did, {"user": "alice@example.com", "move": True})
            assert register().status == 200
            assert node.is_registered("+100")
            take_away()
            assert register().status in (401, 403)
            assert not node.is_registered("+100")


@only_on("sqlite")
def test_reload_removes_adds_and_changes_the_token(start):
    api, node = start()
    settings = node.config_path.read_text()
    node.config_path.write_text(settings.replace(API_BEARER_TOKEN, ""))
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: api.request("GET", "users").status == 404)
    node.config_path.write_text(settings.replace(API_BEARER_TOKEN, "the-next-long-token"))
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: api.request("GET", "users").status == 401)
    assert api.request("GET", "users", None, {"Authorization": "Bearer the-next-long-token"}).status == 200


CARRIER_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.in_dialog:
        request.relay()
    elif request.gateway:
        request.relay(request.lookup())
    elif await request.authorize():
        request.create_dialog()
        request.record_route()
        if request.uri.user == "112":
            request.change_uri(user="+4930110")
        await request.relay_to("carriers")
"""


@by_default_on("sqlite")
def test_pbx_account_gets_the_dialled_alias(start, tmp_path):
    policy = 'import sipherd\n@sipherd.on_request("MESSAGE")\nasync def route(request):\n'
    (tmp_path / "policy.py").write_text(
        policy + "    request.relay(await request.lookup_number(), authenticate=False)\n"
    )
    api, node = start(f'[routing]\nscript = "{tmp_path}/policy.py"\n[auth]\nenabled = true\n')
    api.request_and_assert_status(201, "PUT", ALICE, {"password": SECRET})
    api.request_and_assert_status(201, "PUT", "aliases/4711@example.com", {"user": "alice@example.com"})
    with Phone("s", ("127.0.0.1", node.port)) as pbx:
        node.ctl("ul_add", table_name="location", aor="alice@example.com", contact=pbx.contact[1:-1], expires=60)
        for body, user in (({}, "s"), ({"pbx": True}, "4711"), ({}, "4711"), ({"pbx": False}, "s")):
            assert api.request_and_assert_status(200, "PUT", ALICE, body)["pbx"] == (user == "4711")
            pbx.send(pbx.build_request("MESSAGE", "sip:4711@example.com"))
            pbx.respond(message := pbx.expect(method="MESSAGE"), 200, "OK")
            pbx.expect(200)
            assert message.uri == f"sip:{user}@{pbx.address}"


@only_on("sqlite")
def test_suspended_user_makes_and_keeps_only_emergency_calls(start, tmp_path):
    (tmp_path / "policy.py").write_text(CARRIER_POLICY)
    with Phone("carrier", ("", 0), "127.0.0.2") as carrier, Phone("alice", ("", 0)) as phone:
        api, node = start(
            f'[routing]\nscript = "{tmp_path}/policy.py"\n[auth]\nenabled = true\n[dialog]\nenabled = true\n'
            f'[gateways.carriers]\nprobe = 0\nmembers.north.uri = "sip:{carrier.address}"\n'
        )
        carrier.server = phone.server = ("127.0.0.1", node.port)

        def connect(number: str) -> str:
            credentials, uri = Credentials("alice", SECRET), f"sip:{number}@example.com"
            phone.send(invite := phone.build_invite(number))
            phone.send_ack_for_failure(invite, challenge := phone.receive_matching(lambda got: got.status == 407))
            credentials.store_challenge(challenge)
            invite = phone.build_invite(number, credentials.authorization_header("INVITE", uri, "c"))
            phone.send(invite := invite.replace(f"To: <{uri}", "To: <sip:112@example.com"))
            routed = "+4930110" if number == "112" else number
            received = carrier.receive_matching(lambda got: got.data.startswith(f"INVITE sip:{routed}@".encode()))
            assert "sip:112@" in received.get("To")
            carrier.respond(received, 200, "OK")
            answer = phone.receive_matching(lambda got: got.status == 200)
            phone.send(phone.build_in_dialog_request("ACK", invite, answer, 0))
            return received.get("Call-ID")

        api.request_and_assert_status(201, "PUT", ALICE, {"password": SECRET})
        paid_call = connect("+4930123")
        api.request_and_assert_status(200, "PUT", ALICE, {"suspended": True})
        assert api.request_and_assert_status(200, "PUT", ALICE, {"password": SECRET})["suspended"]
        for method, number in (("INVITE", "+4930123"), ("MESSAGE", "bob"), ("REGISTER", ""), ("REGISTER", "112")):
            response = phone.send_request_with_digest_auth(method, number, Credentials("alice", SECRET))
            assert response.data.startswith(b"SIP/2.0 403 Account suspended")
        assert not node.is_registered("alice")
        connect("112")
        carrier.send(carrier.build_invite("alice"))
        phone.respond(phone.receive_matching(lambda got: got.data.startswith(b"INVITE ")), 486, "Busy Here")
        api.request_and_assert_status(200, "PUT", ALICE, {"end_calls": True})
        assert carrier.receive_matching(lambda got: got.method == "BYE").get("Call-ID") == paid_call
        assert not carrier.receive_matching(lambda got: got.method == "BYE" and got.get("Call-ID") != paid_call, 0.3)
        api.request_and_assert_status(200, "PUT", ALICE, {"suspended": False})
        connect("+4930124")
