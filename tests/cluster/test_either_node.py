"""Each changing command is sent to the standby of a real pair, and must be in effect on the active node on return.

loadtests/nodes/api_effects.py does the same for the routes of the REST API.
"""

from __future__ import annotations

import base64
import json
import socket
import sqlite3
from contextlib import ExitStack, closing
from types import SimpleNamespace
from urllib.request import Request, urlopen

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.pair import make_cluster_pair
from loadtests.nodes.servers import ServerFailed, wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone, establish_call
from tests.support.servers.forked_starts import forked_starts
from workers.control.api.responses import PENDING_HEADER
from workers.control.client import send_command
from workers.control.commands import commands_by_topic
from workers.control.commands.declaration import Scope, get_declaration

SCOPE_BY_COMMAND = {
    name: get_declaration(method).scope for topic in commands_by_topic().values() for name, method in topic.items()
}
POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    if request.from_uri.user != "carol" or await request.authorize():
        request.save(authenticate=False)

@sipherd.on_request("INVITE")
async def call(request):
    request.create_dialog()
    request.join_profile("caller", "all")
    request.relay(await request.lookup_number(), authenticate=False)

@sipherd.on_request("MESSAGE")
async def message(request):
    request.ban("198.51.100.7", 600)
    request.reply(200 if request.rate_limit("pipe", 1_000) else 503)
"""
SETTINGS = """provisioned = true
tags = {{ vip = "backup" }}
[storage]
urls = ["sqlite:///{directory}/{number}.db"]
[routing]
script = "{directory}/policy.py"
[auth]
enabled = true
[flood]
enabled = true
[dialog]
enabled = true
sharing_tag = "vip"
profiles = ["caller", "other"]
[tables.notes]
[media]
rtpengine = ["127.0.0.1:9"]
[gateways.rows]
table = "dr_gateways"
probe = 0
[gateways.carriers]
probe = 0
members.north = {{ uri = "sip:127.0.0.9:9", calls = 30, username = "n", password = "p", register_seconds = 600 }}
"""
SUPPORT_ACCOUNT = 'accounts = [{ name = "desk", password = "pw", access = "support" }]\n'
CONTENTS = ("location", "dialogs", "destinations", "tables")


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory, port = tmp_path_factory.mktemp("pair"), find_free_port()
    (directory / "policy.py").write_text(POLICY)
    settings = [SETTINGS.format(directory=directory, number=number) for number in (1, 2)]
    settings[1] += build_control_section_toml(port) + SUPPORT_ACCOUNT
    nodes = make_cluster_pair(directory, 1_000, settings, CONTENTS)
    with forked_starts(), ExitStack() as stack:
        for node in nodes:
            assert run(node, "db", "create").returncode == 0
            stack.enter_context(node)
        active, standby = nodes
        active.ctl("clusterer_shtag_set_active", tag="vip")
        wait_for(lambda: standby.ctl("cluster_status")["Failover"]["members"][0]["role"] == "active")
        wait_for(lambda: all(node.cluster_status()["synced"] for node in nodes))
        yield SimpleNamespace(active=active, standby=standby, api=ApiClient(port), directory=directory)


def run(node, *words, stdin_text=""):
    return node.run_command(*words, "-c", str(node.config_path), stdin_text=stdin_text)


@pytest.fixture
def call(pair):
    """An established call on the active node."""
    with Phone("alice", (pair.active.host, pair.active.port)) as alice, Phone("bob", alice.server) as bob:
        bob.register()
        _, invite, _ = establish_call(alice, bob)
        yield SimpleNamespace(id=invite.get("Call-ID"), alice=alice, bob=bob)
        bob.register(0)
        pair.active.ctl("profile_end_dlgs", profile="caller")


def test_support_account_on_the_standby_ends_a_call_but_cannot_change_the_peer(pair, call):
    def send(method, *params):
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
        authorization = {"Authorization": f"Basic {base64.b64encode(b'desk:pw').decode()}"}
        with urlopen(Request(f"http://127.0.0.1:{pair.api.port}/mi", body, authorization), timeout=60) as response:
            return json.load(response)

    assert send("profile_end_dlgs", "caller")["error"]["code"] == 403
    assert send("dr_gw_status", "north", 0)["error"]["code"] == 403
    assert send("dlg_end_dlg", call.id)["result"] == "OK"
    call.bob.expect(method="BYE")
    wait_for(lambda: "operator=desk source=node:2 interface=cluster action=dlg_end_dlg result=OK" in pair.active.log)


def north(node):
    return next(each for each in node.ctl("gateway_list")["Gateways"] if each["name"] == "north")


def contacts(node):
    response = send_command(node.runtime_dir, "ul_show_contact", ["location", "dora@example.com"])
    return len(response.get("result", {}).get("Contacts", ()))


def context_of(node, call):
    return json.dumps(node.ctl("dlg_list_ctx", callid=call.id))


def capacity(node):
    return node.ctl("lb_list")["Destinations"][0]["Resources"][0]["max"]


def table_value(node):
    return send_command(node.runtime_dir, "table_get", ["notes", "key"]).get("result")


ADD_DORA = ("ul_add", "location", "dora@example.com", "sip:dora@127.0.0.9", 60)
REGISTRANT = ("sip:n@127.0.0.9:9", "", "sip:127.0.0.9:9")
# The commands to send, of which the last is under test, and its effect on a node. Where the effect has no witness in a
# running pair, or the pair lacks the feature, the node's audit log shows that the command has run there.
CASES = [
    ([("lb_resize", "north", "calls", 7)], lambda node: capacity(node) == 7),
    ([("lb_resize", "north", "calls", 7), ("lb_reload",)], lambda node: capacity(node) == 30),
    ([("ds_set_state", "i", "carriers", "north")], lambda node: not north(node)["enabled"]),
    ([("lb_status", "north", "1")], lambda node: north(node)["enabled"]),
    ([("dr_gw_status", "north", "0")], lambda node: not north(node)["enabled"]),
    ([("reg_enable", *REGISTRANT)], lambda node: north(node)["enabled"]),
    ([("reg_force_register", *REGISTRANT)], None),
    ([("reg_disable", *REGISTRANT)], lambda node: not north(node)["enabled"]),
    ([("rtpengine_enable", "127.0.0.1:9", "0")], lambda node: node.ctl("rtpengine_show")[0]["Nodes"][0]["disabled"]),
    ([("rl_set_pid", "0.5", "0", "0")], lambda node: "0.5" in str(node.ctl("rl_get_pid"))),
    ([("pike_rm", "198.51.100.7")], lambda node: "198.51.100.7" not in str(node.ctl("pike_list"))),
    ([("rl_reset_pipe", "pipe")], None),
    (
        [("dr_carrier_status", "big", "0")],
        lambda node: node.ctl("dr_carrier_status", carrier_id="big")["Enabled"] == "no",
    ),
    ([ADD_DORA], lambda node: contacts(node) == 1),
    ([ADD_DORA, ("ul_rm", "location", "dora@example.com")], lambda node: contacts(node) == 0),
    ([ADD_DORA, ("ul_rm_contact", *ADD_DORA[1:4])], lambda node: contacts(node) == 0),
    ([("table_set", "notes", "key", "value")], lambda node: "value" in str(table_value(node))),
    ([("table_set", "notes", "key", "value"), ("table_remove", "notes", "key")], lambda node: not table_value(node)),
    *(([(name,)], None) for name in ("address_reload", "auth_drop", "domain_reload", "dr_reload", "ds_reload")),
    ([("reg_reload",)], None),
    ([("history_erase", "dora@example.com")], None),
    ([("gateway_restarted", "north")], None),
    ([("rtp_relay_update",)], None),
]
# These fail alike on both nodes, for lack of a feature or a subject.
FAILING_CASES = [
    ("dp_reload",),
    ("rtpengine_reload",),
    ("spending_reset", "alice@example.com"),
    ("stir_cache_clear",),
    ("rtpengine_move", "127.0.0.1:1"),
    ("cluster_hand_over",),
    ("recording_start", "no-call", "recorders"),
    ("recording_pause", "no-call"),
    ("recording_resume", "no-call"),
]
CALL_CASES = [
    (lambda call: ("dlg_end_dlg", call.id), lambda node, call: call.bob.expect(method="BYE")),
    (lambda call: ("b2b_terminate_call", call.id), lambda node, call: call.bob.expect(method="BYE")),
    (lambda call: ("profile_end_dlgs", "caller"), lambda node, call: call.bob.expect(method="BYE")),
    (lambda call: ("dlg_push_var", "colour", "teal", call.id), lambda node, call: "teal" in context_of(node, call)),
    (lambda call: ("dlg_set_profile", call.id, "other", "x"), lambda node, call: "other" in context_of(node, call)),
    (
        lambda call: ("dlg_unset_profile", call.id, "caller", "all"),
        lambda node, call: '"all"' not in context_of(node, call),
    ),
    (lambda call: ("b2b_bridge", call.id, "sip:bob@example.com"), lambda node, call: call.bob.expect(method="INVITE")),
    (
        lambda call: ("b2b_trigger_scenario", "dial", "a,sip:bob@example.com", "b,sip:alice@example.com"),
        lambda node, call: call.bob.expect(method="INVITE"),
    ),
]
NO_CALL = SimpleNamespace(id="")


def send(pair, name, *params):
    response = send_command(pair.standby.runtime_dir, name, list(params))
    assert response.keys() == {"jsonrpc", "id", "result"}, response


def count_forwarded(pair, name):
    """A removal may find nothing, because replication was faster."""
    results = ("OK", "404") if name in ("pike_rm", "auth_drop") else ("OK",)
    return sum(pair.active.log.count(f"source=node:2 interface=cluster action={name} result={x}") for x in results)


def test_every_command_that_involves_peers_has_a_case():
    tested = [*(steps[-1] for steps, _ in CASES), *FAILING_CASES, *(words(NO_CALL) for words, _ in CALL_CASES)]
    assert {words[0] for words in tested} == {x for x, scope in SCOPE_BY_COMMAND.items() if scope != Scope.THIS_NODE}


@pytest.fixture(scope="module")
def subjects(pair):
    """A ban and a rate limit that arose on the active node, and a carrier in both databases."""
    with Phone("alice", (pair.active.host, pair.active.port)) as alice:
        alice.send(alice.build_request("MESSAGE", "sip:bob@example.com"))
        alice.expect(200, "MESSAGE")
    assert "198.51.100.7" in str(pair.active.ctl("pike_list"))
    pair.api.request_and_assert_status(201, "PUT", "gateways/west", {"address": "sip:127.0.0.8:9"})
    with closing(sqlite3.connect(pair.directory / "2.db")) as database, database:
        database.execute("INSERT INTO dr_carriers (carrierid, gwlist) VALUES ('big', 'west')")
    wait_for(lambda: all(node.ctl("dr_carrier_status")["Carriers"] for node in (pair.active, pair.standby)))


@pytest.mark.usefixtures("subjects")
@pytest.mark.parametrize(("steps", "has_effect"), CASES, ids=[steps[-1][0] for steps, _ in CASES])
def test_change_at_the_standby_is_in_effect_on_return(pair, steps, has_effect):
    name, registrant = steps[-1][0], pair.active.ctl("reg_list")["Records"][0]
    before = count_forwarded(pair, name)
    for words in steps:
        is_registrant = words[1:] == REGISTRANT
        send(pair, *((name, registrant["AOR"], registrant["binding"], REGISTRANT[2]) if is_registrant else words))
    assert has_effect is None or (has_effect(pair.active) and has_effect(pair.standby))
    assert SCOPE_BY_COMMAND[name] == Scope.REPLICATED or wait_for(lambda: count_forwarded(pair, name) == before + 1)


@pytest.mark.parametrize("words", FAILING_CASES, ids=lambda words: words[0])
def test_both_nodes_reject_alike(pair, words):
    first, second = (send_command(node.runtime_dir, words[0], list(words[1:])) for node in (pair.active, pair.standby))
    assert first == second


@pytest.mark.parametrize(("words", "has_effect"), CALL_CASES, ids=[words(NO_CALL)[0] for words, _ in CALL_CASES])
def test_standby_forwards_commands_for_calls(pair, call, words, has_effect):
    send(pair, *words(call))
    assert has_effect(pair.active, call)
    assert wait_for(lambda: count_forwarded(pair, words(call)[0]))


def test_peer_cannot_send_other_commands(pair):
    for method in ("ul_dump", "log_level", "trace_start", "clusterer_set_status", "restart_only_settings"):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(pair.active.runtime_dir / "control.sock"))
            connection.sendall(
                json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "peer_node": 2}).encode() + b"\n"
            )
            assert json.loads(connection.recv(1_000))["error"]["code"] == 403


def test_user_commands_at_the_standby(pair):
    def user(*words, stdin_text=""):
        result = run(pair.standby, "user", *words, stdin_text=stdin_text)
        return result.returncode, result.stdout + result.stderr

    with Phone("carol", (pair.active.host, pair.active.port)) as carol, Phone("alice", carol.server) as alice:

        def register(password):
            return carol.send_request_with_digest_auth("REGISTER", "", Credentials("carol", password)).status

        assert (register("old"), user("suspend", "carol")) == (
            401,
            (1, "sipherd: user carol@example.com does not exist.\n"),
        )
        assert run(pair.standby, "user", "add", "carol", stdin_text="old").stderr == ""
        assert register("old") == 200
        assert user("set-password", "carol", stdin_text="new")[0] == 0
        assert (register("old"), register("new")) == (401, 200)
        assert user("add-number", "carol", "+100") == (0, "carol@example.com has the number +100@example.com.\n")
        assert user("add-number", "carol", "+1 00")[0] == 1
        establish_call(alice, carol, alice.build_invite("+100"))
        report = json.loads(user("show", "+100", "--json")[1])
        assert (report["numbers"], len(report["phones"]), len(report["calls"])) == (["+100@example.com"], 1, 1)
        assert user("suspend", "carol", "--end-calls")[0] == 0
        carol.respond(carol.expect(method="BYE"), 200, "OK")
        assert register("new") == 403
        listing = run(pair.active, "user", "list")
        assert (listing.stdout, listing.stderr) == ("carol@example.com  suspended\n", "")
        assert (user("resume", "carol")[0], register("new"), user("remove-number", "carol", "+100")[0]) == (0, 200, 0)
        alice.send(alice.build_invite("+100"))
        assert alice.receive_final_response("INVITE").status == 480


def test_change_succeeds_and_names_a_node_that_lacks_it(pair):
    pair.active.suspend_all_processes()
    try:
        result = run(pair.standby, "ctl", "lb_resize", "north", "calls", "5")
        response = pair.api.request("PUT", "users/erik@example.com", {"password": "secret"})
    finally:
        pair.active.resume_all_processes()
    assert (result.returncode, result.stdout, capacity(pair.standby)) == (0, '"OK"\n', 5)
    assert result.stderr.startswith("sipherd: warning: not in effect on every node: node 1 ")
    assert (response.status, response.headers[PENDING_HEADER]) == (201, "node 1 is unreachable")
    with pytest.raises(ServerFailed, match="404"):
        pair.standby.ctl("pike_rm", ip="198.51.100.8")
    wait_for(lambda: capacity(pair.active) == 5)


def test_restarted_node_gets_the_latest_limit_unless_a_reload_has_ended_it(pair):
    def restart_standby_after(*commands):
        assert pair.standby.stop() == 0
        for words in commands:
            assert run(pair.active, "ctl", *words).returncode == 0
        pair.standby.start()

    restart_standby_after(("lb_resize", "north", "calls", "8"), ("lb_resize", "north", "calls", "9"))
    wait_for(lambda: capacity(pair.standby) == 9)
    restart_standby_after(("lb_reload",), ("rl_set_pid", "7", "8", "9"))
    wait_for(lambda: pair.standby.ctl("rl_get_pid") == pair.active.ctl("rl_get_pid"))
    assert (capacity(pair.active), capacity(pair.standby)) == (30, 30)
