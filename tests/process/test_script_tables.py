"""Policy tables and bans on real servers, across workers, nodes and crashes."""

from __future__ import annotations

import os
import signal
import socket

import pytest

from tests.process.cluster_harness import clusterer, start_both
from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, table_value, wait_for

pytestmark = pytest.mark.compiled

TABLES = """insecure = true
[tables.calls]
seconds = 600
[tables.notes]
seconds = 3600
[flood]
enabled = true
[routing]
script = "policy.py"
"""
POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.uri.user == "intruder":
        request.ban(request.source.host, 600)
    request.table("calls").increment(request.uri.user)
    request.reply(200)
"""


@pytest.fixture
def nodes(pair):
    servers = pair.node(1, pair.url(2), TABLES), pair.node(2, pair.url(1), TABLES)
    for server in servers:
        (server.config_path.parent / "policy.py").write_text(POLICY)
    return start_both(*servers)


def test_table_commands_replicate_to_all_nodes(nodes):
    one, other = nodes
    assert one.ctl("table_set", "notes", "alice", "away") == "OK"
    wait_for(lambda: table_value(other, "notes", "alice") == "away")
    assert 3_590 < other.ctl("table_get", "notes", "alice")["seconds"] < 3_600
    os.kill(clusterer(other), signal.SIGKILL)
    assert other.ctl("table_set", "notes", "alice", 7, 60) == "OK"
    wait_for(lambda: table_value(one, "notes", "alice") == 7)
    assert one.ctl("table_remove", "notes", "alice") == "OK"
    wait_for(lambda: table_value(other, "notes", "alice") is None)
    assert other.ctl("table_list") == {
        "Tables": [
            {"name": "calls", "records": 0, "capacity": 2_000},
            {"name": "notes", "records": 0, "capacity": 2_000},
        ]
    }


def test_concurrent_increments_on_two_nodes_are_not_lost(nodes):
    one, other = nodes
    calls = 300
    with OptionsPhone(one) as first_phone, OptionsPhone(other) as second_phone:
        for number in range(calls):
            first_phone.send_options("busy", f"a{number}")
            second_phone.send_options("busy", f"b{number}")
            if number % 50 == 49:  # no faster than the servers read
                assert first_phone.is_answered(f"a{number}", 10)
                assert second_phone.is_answered(f"b{number}", 10)
    for each in nodes:
        wait_for(lambda each=each: table_value(each, "calls", "busy") == 2 * calls)
    os.kill(one.process.pid, signal.SIGKILL)
    one.process.wait()
    one.start()
    assert table_value(one, "calls", "busy") == 2 * calls


def test_ban_applies_on_all_nodes_and_survives_restart(nodes):
    one, other = nodes
    with OptionsPhone(one, "127.0.0.9") as intruder, OptionsPhone(other, "127.0.0.9") as again:
        intruder.send_options("intruder", "x")
        for each in nodes:
            wait_for(lambda each=each: each.ctl("pike_list") == {"IPs": ["127.0.0.9"]})
        again.send_options("bob", "y")
        assert one.log.count("source banned source=127.0.0.9 reason=policy seconds=600") == 1
        other.stop()
        other.start()
        assert other.ctl("pike_list") == {"IPs": ["127.0.0.9"]}
        assert other.ctl("pike_rm", "127.0.0.9") == "OK"
        wait_for(lambda: one.ctl("pike_list") == {"IPs": []})
        intruder.send_options("bob", "z")
        assert intruder.is_answered("z", 10)
    assert table_value(one, "calls", "bob") == 1


def test_connections_of_a_banned_source_are_closed(make_server):
    udp = 'udp = ["127.0.0.1:PORT"]'
    settings = SETTINGS.replace(udp, f"{udp}\n{udp.replace('udp', 'tcp')}")
    settings += "[flood]\nenabled = true\n[tables.calls]\n"
    server = make_server(settings, "sip", POLICY).start()
    with socket.create_connection(("127.0.0.1", server.port), 10) as caller:
        with OptionsPhone(server) as phone:
            phone.send_options("intruder", "x")
        assert caller.recv(100) == b""
    with socket.create_connection(("127.0.0.1", server.port), 10) as caller:
        assert caller.recv(100) == b""
