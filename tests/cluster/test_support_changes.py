"""Changes by support staff on a pair that runs the service, with a database per node and no carrier at first."""

from __future__ import annotations

import json
import shutil
import sqlite3
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from tests.support.servers.forked_starts import forked_starts
from workers.control.api.openapi import PENDING_HEADER
from workers.provisioning.account_commands import run_transaction
from workers.provisioning.change_log import list_changes

SETTINGS = """provisioned = true
tags = {{ vip = "backup" }}
[storage]
urls = ["sqlite:///{directory}/{number}.db"]
[service]
country = "US"
[flood]
enabled = true
reqs_density_per_unit = 100
[gateways.voicemail.members]
mail = {{ uri = "sip:127.0.0.9:9" }}
"""
CONTENTS = ("location", "dialogs", "destinations", "tables")
PASSWORD, OUTSIDE = "correct horse", "+12125550199"


def run(node, *words):
    result = node.run_command(*words, "-c", str(node.config_path), stdin_text=PASSWORD)
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory, ports = tmp_path_factory.mktemp("pair"), [find_free_port(), find_free_port()]
    settings = [
        SETTINGS.format(directory=directory, number=x) + build_control_section_toml(ports[x - 1]) for x in (1, 2)
    ]
    nodes = make_cluster_pair(directory, 1_000, settings, CONTENTS)
    with forked_starts(), ExitStack() as stack:
        for node in nodes:
            run(node, "db", "create")
            node.database = directory / f"{node.node_number}.db"
            stack.enter_context(node)
        active, standby = nodes
        active.ctl("clusterer_shtag_set_active", tag="vip")
        wait_for(lambda: standby.ctl("cluster_status")["Failover"]["members"][0]["role"] == "active")
        wait_for(lambda: all(node.cluster_status()["synced"] for node in nodes))
        yield SimpleNamespace(active=active, standby=standby, nodes=nodes, api=ApiClient(ports[1]))


def read_log(node, **filters):
    return run_transaction(f"sqlite:///{node.database}", lambda each: list_changes(each, **filters).items[::-1])


def await_actions(pair, actions, **filters):
    """Return the entries, once both nodes have the same ones with these actions."""
    wait_for(lambda: all([x["action"] for x in read_log(node, **filters)] == actions for node in pair.nodes))
    first, second = (read_log(node, **filters) for node in pair.nodes)
    assert first == second
    return first


def put(pair, path, **fields):
    reply = pair.api.request("PUT", path, fields)
    assert (reply.status in (200, 201), reply.headers.get(PENDING_HEADER)) == (True, None), reply
    return reply.body


def dial(phone, number):
    """Send an INVITE with credentials, and return it."""
    first = phone.build_invite(number)
    phone.send(first)
    phone.send_ack_for_failure(first, challenge := phone.receive_final_response("INVITE"))
    credentials = Credentials(phone.user, PASSWORD)
    credentials.store_challenge(challenge)
    header = credentials.authorization_header("INVITE", first.split()[1], "once")
    phone.send(invite := phone.build_invite(number, header))
    return invite


def expect_failure(phone, invite):
    phone.send_ack_for_failure(invite, response := phone.receive_final_response("INVITE"))
    return response.status


def accept_registration(carrier, username):
    challenge = 'WWW-Authenticate: Digest realm="north", nonce="1"\r\n'
    carrier.respond(carrier.expect(method="REGISTER"), 401, "Unauthorized", headers=challenge)
    request = carrier.expect(method="REGISTER")
    assert f'username="{username}"' in request.get("Authorization")
    carrier.respond(request, 200, "OK", headers="Expires: 600\r\n")


def north(node):
    return next(each for each in node.ctl("gateway_list")["Gateways"] if each["name"] == "north")


def test_carrier_is_added_by_one_request(pair, tmp_path):
    put(pair, "users/alice@example.com", password=PASSWORD, number="+13125550100")
    wait_for(lambda: "no emergency call is possible" in str(pair.active.ctl("warnings")))
    server = pair.active.host, pair.active.port
    with (
        Phone("alice", server) as alice,
        Phone("n", server, "127.0.0.7") as carrier,
        Phone("x", server, "127.0.1.5") as edge,
    ):
        fields = {"address": f"sip:{carrier.address}", "username": "acct", "calls": 1, "sources": ["127.0.1.4/30"]}
        record = put(pair, "gateways/north", password="file:hush", register_seconds=600, probe="never", **fields)
        assert (record["set"], "hush" in str(record), [north(x)["most_calls"] for x in pair.nodes]) == (
            "carriers",
            False,
            [1, 1],
        )
        edge.send(invite := edge.build_invite("+13125550111"))
        assert expect_failure(edge, invite) == 404  # another caller would be challenged
        accept_registration(carrier, "acct")
        for _ in range(300):
            edge.send(edge.build_request("OPTIONS", "sip:example.com"))
        (tmp_path / "deck.csv").write_text("prefix,price\n1,0.01\n")
        run(pair.standby, "db", "import-rates", "north", str(tmp_path / "deck.csv"))
        assert "127.0.1.5" not in str(pair.active.ctl("pike_list"))

        invite = dial(alice, OUTSIDE)
        carrier.respond(carrier.expect(method="INVITE"), 503, "Service Unavailable", headers="Retry-After: 200\r\n")
        expect_failure(alice, invite)
        assert north(pair.active)["rests_seconds"] > 100
        pair.standby.ctl("dr_gw_status", gw_id="north", status="1")
        assert north(pair.active)["rests_seconds"] == 0

        invite = dial(alice, OUTSIDE)
        carrier.expect(method="ACK")
        carrier.respond(request := carrier.expect(method="INVITE"), 200, "OK", body=SAMPLE_AUDIO_SDP)
        alice.acknowledge(invite)
        carrier.expect(method="ACK")
        assert expect_failure(alice, dial(alice, OUTSIDE)) == 503
        pair.standby.ctl("dlg_end_dlg", dialog_id=request.get("Call-ID"))
        carrier.respond(carrier.expect(method="BYE"), 200, "OK")
        alice.respond(alice.expect(method="BYE"), 200, "OK")
        pair.standby.ctl("dr_gw_status", gw_id="north", status="0")
        assert expect_failure(alice, dial(alice, OUTSIDE)) == 503
    assert put(pair, "gateways/north", **fields)["probe"] == "always"
    assert (
        pair.api.request_and_assert_status(409, "PUT", "gateways/mail", fields | {"password": "x"})["errors"][0][
            "field"
        ]
        == "id"
    )
    pair.api.request_and_assert_status(204, "DELETE", "gateways/north")
    assert ["north" in str(node.ctl("gateway_list")) for node in pair.nodes] == [False, False]
    actions = ["add gateway", "import rates", "dr_gw_status", "dr_gw_status", "change gateway", "remove gateway"]
    entries = await_actions(pair, actions, account="north", kind="gateway")
    assert {"field": "enabled", "old": True, "new": False} in entries[3]["fields"]
    assert ["hush" in str(each) for each in (entries, pair.standby.log)] == [False, False]
    await_actions(pair, ["add user", "add alias", "dlg_end_dlg"], account="alice@example.com")


def test_both_nodes_have_all_entries_after_one_was_down(pair, tmp_path):
    bob = "bob@example.com"
    run(pair.active, "user", "add", bob)
    with Phone("bob", (pair.active.host, pair.active.port)) as phone:
        expect_failure(phone, dial(phone, f"*72{OUTSIDE[2:]}"))
    pair.standby.stop()
    run(pair.active, "user", "set-name", bob, "Bob")
    (tmp_path / "users.csv").write_text("username,password\n" + "".join(f"u{x},secret\n" for x in range(1_200)))
    run(pair.active, "db", "import", str(tmp_path / "users.csv"))
    pair.standby.run_command("user", "suspend", bob, "-c", str(pair.standby.config_path))
    pair.standby.start()
    entries = await_actions(pair, ["add user", *["change user"] * 3], account=bob)
    assert [(each["interface"], each["fields"]) for each in entries[1:]] == [
        ("sip", [{"field": "settings.forward_always", "old": None, "new": OUTSIDE}]),
        ("cli", [{"field": "display_name", "old": None, "new": "Bob"}]),
        ("cli", [{"field": "suspended", "old": False, "new": True}]),
    ]
    assert f'new="{{\\"settings.forward_always\\":\\"{OUTSIDE}\\"}}"' in pair.active.log
    wait_for(lambda: read_log(pair.active, limit=5_000) == read_log(pair.standby, limit=5_000))
    assert pair.api.request("GET", f"users/{bob}").body["created_at"] == entries[0]["at_ms"]


def test_erasure_reaches_a_node_that_was_down_and_one_that_is_restored(pair, tmp_path):
    aor, words = "zebulon@example.com", (b"zebulon", b"Quartermaine", b"13125550177")

    def find_traces():
        files = [file for node in pair.nodes for file in node.database.parent.glob(f"{node.database.name}*")]
        return [(file.name, word) for file in files for word in words if word in file.read_bytes()]

    put(pair, f"users/{aor}", password=PASSWORD, display_name="Quartermaine", number="+13125550177")
    with Phone("zebulon", (pair.active.host, pair.active.port)) as phone:
        assert phone.send_request_with_digest_auth("REGISTER", "", Credentials("zebulon", PASSWORD)).status == 200
    wait_for(lambda: all(node.ctl("history", about=aor)["events"] for node in pair.nodes))
    await_actions(pair, ["add user", "add alias"], account=aor)
    pair.standby.stop()
    with (
        closing(sqlite3.connect(pair.standby.database)) as source,
        closing(sqlite3.connect(tmp_path / "old.db")) as old,
    ):
        source.backup(old)
    report = json.loads(run(pair.active, "user", "remove", aor, "--erase", "--json"))
    assert any("cdr.jsonl" in sentence for sentence in report["remains"])
    wait_for(lambda: not pair.active.ctl("history", about=aor)["events"])  # the removal's own event is still queued
    for is_restored in (False, True):
        if is_restored:
            pair.standby.stop()
            for file in pair.standby.database.parent.glob("2.db-*"):
                file.unlink()
            shutil.copy(tmp_path / "old.db", pair.standby.database)
        pair.standby.start()
        wait_for(lambda: "zebulon" not in run(pair.standby, "user", "list"))
        if not is_restored:
            wait_for(lambda: not find_traces())
            wait_for(lambda: not any(node.ctl("history", about=aor)["events"] for node in pair.nodes))
    # The change log is copied independently of the users.
    wait_for(lambda: {each["id"] for node in pair.nodes for each in read_log(node, account=aor)} == {""})
