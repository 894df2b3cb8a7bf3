"""A policy that uses `import sipherd`, on a real server."""

from __future__ import annotations

import os
import signal

import pytest

from loadtests.phones.phone import Phone, establish_call, hang_up
from tests.support.servers.process_harness import SETTINGS, table_value, wait_for

pytestmark = pytest.mark.compiled

MORE = """
[dialog]
enabled = true
capacity = 1000
delete_delay = 0
[tables.seen]
[storage]
urls = ["sqlite:///DATABASE"]
"""
POLICY = """
import sipherd

row = {}


@sipherd.on_start
async def start(server):
    query = "SELECT 6 + :one AS number, :word AS word, NULL AS missing"
    row.update((await server.sql_query(query, one=1, word="VERSION", timeout=3)).first)
    server.log("started VERSION")


@sipherd.on_event("registered", "call_started", "call_ended")
async def count(server, event):
    server.table("seen").increment(f"{event.type} {event.data.get('aor') or event.data['caller']}")


@sipherd.on_request("REGISTER")
async def register(request):
    request.save()


@sipherd.on_request("INVITE")
async def call(request):
    await request.relay(request.lookup())


@sipherd.on_request("MESSAGE")
async def message(request):
    request.reply(200, headers={"X-Row": repr(row)})
"""


def count_starts(server, version):
    """Return how often this version's `on_start` handler has run.

    The handlers write to the log. They run at the same moment, and on a busy machine one of them
    could exceed the 20 ms for which a write to a table waits for the lock.
    """
    return server.log.count(f"started {version}")


def test_calls_events_start_handlers_and_reload(make_server, tmp_path):
    settings = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]')
    settings += MORE.replace("DATABASE", str(tmp_path / "sipherd.db"))
    server = make_server(settings, "sip", POLICY.replace("VERSION", "old")).start()
    workers = len(server.workers())
    wait_for(lambda: count_starts(server, "old") == workers)
    to = ("127.0.0.1", server.port)
    with Phone("alice", to) as alice, Phone("bob", to) as bob:
        bob.register()
        call = establish_call(alice, bob)
        wait_for(lambda: table_value(server, "seen", f"call_started {alice.aor}"))

        (server.config_path.parent / "policy.py").write_text(POLICY.replace("VERSION", "new"))
        os.kill(server.process.pid, signal.SIGHUP)
        wait_for(lambda: count_starts(server, "new") == workers)
        alice.send(alice.build_request("MESSAGE", bob.aor))
        row = alice.expect(200, "MESSAGE").get("X-Row")
        assert row == repr({"number": 7, "word": "new", "missing": None})

        hang_up(alice, alice, bob, call)
        wait_for(lambda: table_value(server, "seen", f"call_ended {alice.aor}"))
    events = ("registered bob@example.com", f"call_started {alice.aor}", f"call_ended {alice.aor}")
    assert [table_value(server, "seen", event) for event in events] == [1, 1, 1]
    assert server.stop() == 0


ACK_POLICY = """
import sipherd


@sipherd.on_start
async def start(server):
    server.log("started ACKS")


@sipherd.on_every_request(acks=ACKS)
async def route(request):
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.table("seen").increment(request.method)
        await request.sql_query("SELECT 1")
        await request.relay()
    else:
        request.record_route()
        request.relay(request.lookup())
"""


def test_reload_decides_whether_the_policy_routes_acks(make_server, tmp_path):
    settings = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]')
    settings += MORE.replace("DATABASE", str(tmp_path / "sipherd.db"))
    server = make_server(settings, "sip", ACK_POLICY.replace("ACKS", "True")).start()
    to = ("127.0.0.1", server.port)
    with Phone("alice", to) as alice, Phone("bob", to) as bob:
        bob.register()
        establish_call(alice, bob)  # which waits for the ACK
        assert table_value(server, "seen", "ACK") == 1

        (server.config_path.parent / "policy.py").write_text(ACK_POLICY.replace("ACKS", "False"))
        os.kill(server.process.pid, signal.SIGHUP)
        wait_for(lambda: " reloaded " in server.log)
        wait_for(lambda: count_starts(server, "False") == len(server.workers()))
        establish_call(alice, bob)
        assert table_value(server, "seen", "ACK") == 1
