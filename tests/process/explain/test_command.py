"""`sipherd explain` on a running server with the provider tutorial's set-up."""

import gzip
import json
import sqlite3
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from loadtests.nodes.servers import wait_for
from loadtests.nodes.tutorial import edit_step, insert_before_routing
from proxy.errors import SipherdError
from proxy.gateways.health import set_gateway_health, suspend_gateway
from proxy.shm.arena import Arena
from proxy.shm.gateway_table import GatewayTable
from sipherd.cli.command_line import run_command
from sipherd.explain import watchdog
from sipherd.explain.calls import Call
from sipherd.testing.fake_worker import address
from tests.process.explain.nodes import ALICE, BOB, OFFLINE, PHONE_HOSTS, Node, shipped_set_ups
from tests.support.policy_text import EVERY_REQUEST
from workers.system.clocks import wall_ms

MORE_SETTINGS = """
[lookups]
enabled = true
[tables.counts]
[gateways.pool.members]
a = { uri = "sip:192.0.2.61", calls = 1 }
b = { uri = "sip:192.0.2.62" }
c = { uri = "sip:192.0.2.63" }
[gateways.same_pool.members]
c = { uri = "sip:192.0.2.63" }
b = { uri = "sip:192.0.2.62" }
a = { uri = "sip:192.0.2.61", calls = 1 }
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    policy, settings = shipped_set_ups()["provider"]
    policy = edit_step(
        policy, "select_carriers", ('return "mobile"', 'return "pool" if number.region == "US" else "mobile"')
    )
    with Node(tmp_path_factory.mktemp("node"), policy, settings + MORE_SETTINGS) as node:
        assert node.register(BOB) == 200
        yield node


@pytest.fixture
def explain(node, capsys):
    def run(*arguments):
        status = run_command(["explain", "-c", str(node.server.config_path), *map(str, arguments)])
        output, errors = capsys.readouterr()
        return status, json.loads(output) if "--json" in arguments else errors + output

    return run


def call_to(node, number, user=ALICE):
    uri = f"sip:{number}@example.com"
    return Call(uri, f"sip:{user}@example.com", uri, address(f"{PHONE_HOSTS[ALICE]}:{node.port}"), user)


@pytest.fixture(scope="module")
def cdrs(node):
    """The server's own CDRs of six calls."""
    for number in ("+4915112345670", "+4915212345670", "+498912345", "112", BOB, "+12125550100"):
        node.place_call(call_to(node, number))
    path = node.server.directory / "var/cdr.jsonl"
    wait_for(lambda: path.exists() and path.read_text().count("\n") == 6)
    return path.read_text()


def write(path, text):
    path.write_text(text)
    return path


def policy_with(node, path, statement):
    """Write the running policy with one more statement before the routing."""
    return write(path, insert_before_routing(node.policy.read_text(), statement))


def test_incoming_call_shows_lines_destinations_and_invite(node, explain):
    status, text = explain("--gateway", "north", "--from", "+4940123", BOB)
    assert status == 0
    before, after = text.split("If destination 1 fails:")
    assert f"Result: forwarded to {BOB}@example.com" in before
    assert "await request.relay(targets, timeout=" in before
    assert 'await request.relay_to("voicemail")' in after
    assert f"2. box  sip:{BOB}@127.0.7.20:{node.port}  (set voicemail)" in after
    assert f"INVITE sip:{BOB}@{PHONE_HOSTS[BOB]}:{node.port} SIP/2.0" in after
    assert "authorize" not in text


def test_forwards_and_their_payer_are_shown(node, explain, capsys):
    def set_forwarding(number):
        run_command(["user", "set", OFFLINE, f"forward_always={number}", "-c", str(node.server.config_path)])
        capsys.readouterr()

    set_forwarding("+4915112345678")
    text = explain("--from", ALICE, OFFLINE)[1]
    assert f"(set mobile, billed to {OFFLINE}@example.com)" in text
    assert f"Forwards:\n  {OFFLINE}@example.com to +4915112345678 (unconditional)" in text
    set_forwarding("+499001234567")
    report = explain("--from", ALICE, OFFLINE, "--json")[1]
    set_forwarding("")
    assert [(each["name"], each["forwarded_by"]) for each in report["attempts"]] == [("box", "")]
    assert [each["code"] for each in report["forwards"]] == [403]


def test_recorders_are_named(node, explain, tmp_path):
    policy = policy_with(node, tmp_path / "new.py", 'request.record_to("pool")')
    assert "by SIPREC to pool" in explain("--from", ALICE, BOB, "--policy", policy)[1]


def test_nothing_is_sent_or_changed(node, explain, tmp_path):
    def read_state():
        calls = node.server.ctl("dlg_list"), node.server.ctl("history", "+4989777")["events"]
        return calls, node.server.ctl("table_list", "counts"), [*node.server.runtime_dir.glob("explain*")]

    before, policy = read_state(), policy_with(node, tmp_path / "new.py", 'request.table("counts").increment("x")')
    _, report = explain("--from", ALICE, "+4989777", "--policy", policy, "--json")
    assert [attempt["name"] for attempt in report["attempts"]] == ["north", "south"]
    assert read_state() == before
    while readable := node.find_readable(0):
        assert b"explain-" not in readable[0].recv(65_535)


@pytest.mark.usefixtures("cdrs")
def test_skipped_gateways_have_their_reasons(node, explain):
    table = GatewayTable.from_shared_memory(Arena.open_shared(str(node.server.runtime_dir / "gateways.table")))
    node.server.ctl("ds_set_state", "i", "pool", "b")
    node.server.ctl("ds_set_state", "i", "pool", "c")
    assert node.place_call(call_to(node, "+12125550100", OFFLINE), answers=True)[1] == 200
    node.server.ctl("ds_set_state", "a", "pool", "b")
    node.hosts_without_pings.add("127.0.7.62")  # a response would mark it as up again
    set_gateway_health(table, table.find_row(b"b"), True, b"no answer", wall_ms())
    _, report = explain("--from", ALICE, "+12125550100", "--json")
    assert node.place_call(call_to(node, "+12125550100")) == ([], report["status"])
    node.server.ctl("ds_set_state", "a", "pool", "c")
    node.hosts_without_pings.clear()
    set_gateway_health(table, table.find_row(b"b"), False, b"", wall_ms())
    assert report["skipped"] == {"a": "at its call limit (1 in progress)", "b": "down (no answer)", "c": "disabled"}


def test_enabling_a_gateway_ends_its_suspension(node, explain):
    table = GatewayTable.from_shared_memory(Arena.open_shared(str(node.server.runtime_dir / "gateways.table")))
    suspend_gateway(table, table.find_row(b"north"), 300, wall_ms())
    for enabled, order in (("south", ["south"]), ("north", ["north", "south"])):
        node.server.ctl("ds_set_state", "a", "carriers", enabled)
        _, report = explain("--from", ALICE, "+4989777", "--json")
        assert [attempt["name"] for attempt in report["attempts"]] == order


def test_local_time_in_an_unknown_zone_is_a_usage_error(explain, monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlni")
    assert "unknown time zone" in explain("--from", ALICE, BOB, "--time", "2030-12-24T18:00")[1]
    assert explain("--from", ALICE, BOB, "--time", "2030-12-24T18:00Z")[0] == 0


class WebService(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests += 1
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\n2")


EFFECTS = """import sipherd
@sipherd.task
def task():
    return 1
@sipherd.on_request()
async def route(request):
    print("no part of the JSON")
    first, second = await task(), await request.http_get("http://127.0.0.1:PORT/")
    rows = await request.sql_query("SELECT count(*) AS users FROM subscriber")
    await request.sql_execute("DELETE FROM dr_rules")
    request.reply(404, f"{first} {second.json()} {rows.rows[0]['users']}")
"""


@pytest.mark.parametrize("count", range(5))
def test_effects_run_only_if_allowed(node, explain, tmp_path, count):
    kinds = ["tasks", "http", "sql", "sql-writes"]
    with HTTPServer(("127.0.0.1", 0), WebService) as web:
        web.requests = 0
        threading.Thread(target=web.serve_forever, args=[0.01], daemon=True).start()
        policy = write(tmp_path / "new.py", EFFECTS.replace("PORT", str(web.server_port)))
        status, report = explain(
            "--from", ALICE, "1", "--policy", policy, "--json", *(f"--allow={kind}" for kind in kinds[:count])
        )
        web.shutdown()
    assert web.requests == (count > 1)
    with closing(sqlite3.connect(node.database)) as database:
        assert bool(database.execute("SELECT * FROM dr_rules").fetchall()) == (count < 4)
    if count < 4:
        assert (status, report["result"]) == (1, "undetermined")
        assert report["not_run"][0].endswith(f"(--allow {kinds[count]})")
    else:
        assert (status, report["reason"]) == (0, "1 2 3"), report


def test_replay_groups_the_differences_from_the_running_policy(node, explain, cdrs, tmp_path):
    original = node.policy.read_text()
    policy_with(node, node.policy, 'if dialled == "112": return request.reply(404)')
    write(node.policy, node.policy.read_text().replace('else "mobile" if', 'else "carriers" if'))
    status, text = explain("--replay", write(tmp_path / "cdr", cdrs * 3))
    _, single = explain("--from", ALICE, "112")
    write(node.policy, original)
    assert status == 1
    assert "6 calls to +4915…: south → north, then south\n" in text
    assert "3 calls to 112: now 404 (was north, then south)\n" in text
    assert "18 calls replayed: 9 the same, 9 different, 0 undetermined." in text
    assert "the policy has been edited" in single
    assert "forwarded to north" in single


def test_balancing_and_earlier_calls_make_no_difference(node, explain, cdrs, tmp_path):
    policy = policy_with(
        node, tmp_path / "new.py", 'if request.table("counts").increment("x") > 1: return request.reply(403)'
    )
    write(policy, policy.read_text().replace('"pool"', '"same_pool"'))
    (tmp_path / "cdr.gz").write_bytes(gzip.compress(cdrs.encode() * 200))  # more than the sandbox has dialogs
    status, report = explain("--policy", policy, "--replay", tmp_path / "cdr.gz", "--json")
    assert (report["differences"], report["same"], report["unlike_cdr"], status) == ([], 1_200, 0, 0)


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ('dialled += "0"', "2 calls to +4915…: still south, with another called number"),
        ('request.headers.add("Privacy", "id")', "2 calls to +4915…: still south, with another caller ID"),
        ("1 / 0", ": ZeroDivisionError (was south)"),
        ('await request.sql_query("SELECT 1")', "undetermined without the SQL statement 'SELECT 1' (--allow sql)"),
    ],
)
def test_replay_fails_for_other_changes(node, explain, cdrs, tmp_path, statement, expected):
    policy = policy_with(node, tmp_path / "new.py", statement)
    status, text = explain("--policy", policy, "--replay", write(tmp_path / "cdr", cdrs))
    assert status == 1
    assert expected in text


def test_broken_cdrs_are_named_and_the_others_replayed(explain, cdrs, tmp_path):
    cdr = json.loads(cdrs.splitlines()[0])
    changes = [{"callee": None}, {"source": "x"}, {"caller": "sip:a@b\r\nX: y"}, {"start": "noon"}, {"account": 1}]
    lines = [*(json.dumps(cdr | change) for change in changes), '{"did": ', json.dumps(cdr), ""]
    status, report = explain("--replay", write(tmp_path / "cdr", "\n".join(lines)), "--json")
    assert (status, report["same"]) == (1, 1)
    assert [problem.split(":")[1] for problem in report["problems"]] == list("123456")


def test_text_around_cdrs_passes_but_a_file_of_only_text_does_not(explain, cdrs, tmp_path):
    titled = write(tmp_path / "cdr", f"// December\n```\n{cdrs}```\n")
    status, report = explain("--replay", titled, "--json")
    assert (status, report["same"], len(report["problems"])) == (0, 6, 2)
    status, text = explain("--replay", titled, write(tmp_path / "cdr.csv", "did,caller\n1,alice\n"))
    assert status == 1
    assert "cdr.csv:1: no CDR found; each CDR must be a JSON object." in text


def test_replay_of_nothing_does_not_pass(explain, tmp_path):
    status, text = explain("--replay", write(tmp_path / "cdr", ""))
    assert (status, text.splitlines()[0]) == (1, "No call was found to replay.")


@pytest.mark.parametrize(
    "source",
    [
        "\ndef (",
        "\nimport no_such_module",
        f"{EVERY_REQUEST} request.authorize()",
        f"{EVERY_REQUEST} while True: pass",
    ],
)
def test_broken_policy_is_reported_with_its_line(explain, tmp_path, monkeypatch, source):
    monkeypatch.setattr(watchdog, "MAX_CPU_S_PER_CALL", 0.1)
    with pytest.raises(SipherdError, match=rf"new\.py:{len(source.splitlines())}: "):
        explain("--from", ALICE, "112", "--policy", write(tmp_path / "new.py", source))
