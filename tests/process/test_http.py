"""`POST /mi` on a real server, as used by the OpenSIPS tools."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.phones.phone import Phone, establish_call
from tests.process.cluster_harness import Pair, start_both
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, ServerFactory, wait_for
from workers.control.web.authentication import MAX_AUTH_DELAYS_PER_SOURCE
from workers.storage.setup import create_tables

JSON = {"Content-Type": "application/json"}


class HttpControlClient:
    """A server with the HTTP control interface, and a client for it."""

    def __init__(self, make: Callable[[str], Server], more: str = "") -> None:
        self.port = find_free_port()
        self.server = make(f'[control]\nhttp = "127.0.0.1:{self.port}"\n{more}')
        self.server.start()
        log = self.server.log
        assert log.index("management interface listening") < log.index(" running ")

    def http_request(self, method: str, path: str, body: Any, **headers: str) -> tuple[int, bytes]:
        client = http.client.HTTPConnection("127.0.0.1", self.port, timeout=20)
        client.request(method, path, body, JSON | headers)
        response = client.getresponse()
        return response.status, response.read()

    def rpc(self, method: str, **more: Any) -> Any:
        request = {"jsonrpc": "2.0", "id": "7", "method": method} | more
        status, response = self.http_request("POST", "/mi", json.dumps(request))
        assert status == 200
        return json.loads(response)


@pytest.fixture
def make(make_server: ServerFactory) -> Callable[[str], Server]:
    return lambda text: make_server(SETTINGS + text)


def test_opensips_style_json_rpc_requests_succeed(make):
    client = HttpControlClient(make)
    contact = {"table_name": "location", "aor": "u@x.example", "contact": "sip:u@192.0.2.1"}
    assert client.rpc("ul_add", params=contact | {"expires": "60"})["result"] == "OK"
    one = {"table_name": "location", "aor": "u@x.example"}
    for name in ("ul_show_contact", "usrloc:show_contact"):
        response = client.rpc(name, params=one)
        assert response["id"] == "7"
        assert response["result"]["AOR"] == "u@x.example"
    assert client.rpc("which", params=["ul_show_contact"])["result"] == [["table_name", "aor"]]
    assert client.rpc("nothing", params=[])["error"]["code"] == -32_601


def test_unusual_http_requests_get_proper_status(make):
    client = HttpControlClient(make)
    uptime = json.dumps({"jsonrpc": "2.0", "method": "uptime"})
    assert client.http_request("POST", "/mi", uptime) == (202, b"")
    assert client.http_request("POST", "/mi", "")[0] == 400
    assert client.http_request("POST", "/mi", b" " * 2_000_000)[0] == 413
    assert client.http_request("POST", "/mi", uptime, Expect="100-continue")[0] == 202
    with socket.create_connection(("127.0.0.1", client.port), 20) as script:  # without a Host header
        head = f"POST /mi HTTP/1.1\r\nContent-Length: {len(uptime)}\r\n\r\n"
        script.sendall(head.encode())
        script.sendall(uptime.encode())
        assert script.recv(100).startswith(b"HTTP/1.1 202 ")


def basic_auth(password: str) -> dict[str, str]:
    return {"Authorization": "Basic " + base64.b64encode(f"noc:{password}".encode()).decode()}


def test_password_guesser_is_logged_and_delays_only_itself(make):
    control = HttpControlClient(make, 'username = "noc"\npassword = "night"\n')

    def begin(source: str, password: str) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", control.port), WAIT_TIMEOUT_S, (source, 0))
        head = f"GET / HTTP/1.1\r\nAuthorization: {basic_auth(password)['Authorization']}\r\n\r\n"
        client.sendall(head.encode())
        return client

    with contextlib.ExitStack() as opened:
        guesses = [opened.enter_context(begin("127.0.0.2", str(n))) for n in range(MAX_AUTH_DELAYS_PER_SOURCE)]
        wait_for(lambda: control.server.log.count("login refused") == MAX_AUTH_DELAYS_PER_SOURCE)
        assert 'login refused source=127.0.0.2 user=noc reason="wrong password"' in control.server.log
        late = opened.enter_context(begin("127.0.0.2", "night"))
        assert late.recv(100).startswith(b"HTTP/1.1 429 "), "even the right password is rejected during the delay"
        other = opened.enter_context(begin("127.0.0.3", "night"))
        assert other.recv(100).startswith(b"HTTP/1.1 200 ")
        for guess in guesses:
            assert guess.recv(100).startswith(b"HTTP/1.1 401 ")
        again = opened.enter_context(begin("127.0.0.2", "night"))
        assert again.recv(100).startswith(b"HTTP/1.1 200 ")


# -- opensips-cp ----------------------------------------------------------------------------------

# What its gateway pages (as of July 2026) write to the tables, and the commands that their buttons
# send. The pages understand only these responses.
TABLES = """
[dialog]
enabled = true
db_mode = "delayed"
profiles = ["caller"]
[storage]
urls = ["FILE"]
mode = "single-instance-sql-write-back"
[gateways.servers]
table = "dispatcher"
[gateways.media]
table = "load_balancer"
[gateways.carriers]
table = "dr_gateways"
"""
PANEL_INSERTS = (
    "INSERT INTO dispatcher (setid,destination,socket,state,weight,attrs,probe_mode,description)"
    " VALUES ('1','sip:127.0.0.1:9','','0','3','north','0','first'),"
    " ('1','sip:127.0.0.2:9','udp:127.0.0.1:5060','1','1','','1','second')",
    "INSERT INTO load_balancer (group_id,dst_uri,resources,probe_mode,attrs,description)"
    " VALUES ('1','sip:127.0.0.3:9','pstn=30;voicemail=10','1','','a')",
    "INSERT INTO dr_gateways (gwid,type,address,strip,pri_prefix,attrs,probe_mode,state,socket)"
    " VALUES ('cheap','1','127.0.0.4:9','0','','x=cheap','0','0','')",
    "INSERT INTO dr_carriers (carrierid,gwlist,flags,sort_alg,state,description)"
    " VALUES ('saver','cheap=50','0','W','0','c')",
)


def states(client: HttpControlClient) -> list[str]:
    """Return the destination states that the dispatcher page shows."""
    partitions = client.rpc("ds_list", params={"partition": "default"})["result"]["PARTITIONS"][0]
    return [destination["state"] for destination in partitions["SETS"][0]["Destinations"]]


def test_opensips_cp_pages_control_gateways(make, tmp_path):
    file = f"{tmp_path}/panel.db"
    create_tables(f"sqlite:///{file}")
    client = HttpControlClient(make, TABLES.replace("FILE", f"sqlite:///{file}"))
    with closing(sqlite3.connect(file)) as database, database:
        for statement in PANEL_INSERTS:
            database.execute(statement)

    def press(command: str, **params: str) -> None:
        """Send a command as the panel does, omitting empty parameters."""
        response = client.rpc(command, **({"params": params} if params else {}))
        assert response["result"] == "OK"

    press("ds_reload", partition="default")
    assert states(client) == ["Active", "Inactive"], "the new state is visible at once, because the page reloads"
    press("ds_set_state", state="I", group="default:1", address="sip:127.0.0.1:9")
    assert states(client) == ["Inactive", "Inactive"]

    press("lb_reload")
    press("lb_status", destination_id="1", new_status="0")
    (balanced,) = client.rpc("lb_list")["result"]["Destinations"]
    assert (balanced["id"], balanced["enabled"]) == (1, "no")
    assert [(resource["name"], resource["max"], resource["load"]) for resource in balanced["Resources"]] == [
        ("pstn", 30, 0),
        ("voicemail", 10, 0),
    ]

    press("dr_reload")
    press("dr_gw_status", gw_id="cheap", status="0")
    gateways = client.rpc("dr_gw_status")["result"]["Gateways"]
    assert {gateway["ID"]: gateway["State"] for gateway in gateways}["cheap"] == "Disabled MI"
    press("dr_carrier_status", carrier_id="saver", status="0")
    assert client.rpc("dr_carrier_status")["result"] == {"Carriers": [{"ID": "saver", "Enabled": "no"}]}
    status = client.rpc("dr_carrier_status", params={"carrier_id": "saver"})["result"]
    assert status == {"Enabled": "no"}


# -- opensips-cli ---------------------------------------------------------------------------------

ALL_FEATURES = """
[auth]
enabled = true
[cluster]
bind = "tcp://127.0.0.1:BUS"
peers = { 2 = "tcp://127.0.0.2:BUS" }
insecure = true
seed = true
tags = { vip = "backup" }
[media]
rtpengine = ["127.0.0.1:9"]
table = "rtpengine"
[gateways.accounts]
table = "registrant"
[tables.abroad]
"""
POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if not request.in_dialog:
        request.rate_limit("trunk", 100)
        request.join_profile("caller", "all")
    request.relay(None if request.in_dialog else request.lookup())
"""
ACCOUNT = (
    "INSERT INTO registrant (registrar, aor, binding_URI, username, password, expiry)"
    " VALUES ('sip:127.0.0.5:9', 'sip:us@127.0.0.5', 'sip:us@127.0.0.1', 'us', 'x', 600)"
)
# A script that makes opensips-cli run each command with its parameters.
CLI_DRIVER = """
import json, logging, sys
from opensipscli.cli import OpenSIPSCLI
from opensipscli.logger import logger
from opensipscli.main import parser

class Errors(logging.Handler):
    def emit(self, record):
        said.append(record.getMessage())

options = ["-o", "communication_type=http", "-o", "output_type=none", "-o", "url=" + sys.argv[1]]
shell = OpenSIPSCLI(parser.parse_args([*options, "-x", "mi", "which"]))
logger.addHandler(Errors())
given = json.loads(sys.argv[2])
names = shell.modules["mi"][1]
found = {}
for name in [*(each for each in names if ":" not in each and each not in given), *given]:
    said = []
    shell.run_command("mi", name, [], given.get(name, "").split())
    found[name] = " ".join(said)
print(json.dumps(found))
"""

CONTACT = "Contacts.Contact Q Expires Flags Cflags Socket Methods State User-agent"
CALL = "Dialogs.ID state timestart timeout to_uri from_uri callid caller_tag"
SHARED = "shmem:real_used_size shmem:total_size shmem:max_used_size"
PRIVATE = "pkmem:0-fragments pkmem:0-used_size pkmem:0-total_size"
# The parameters of each command, in an order in which the commands can run.
PARAMETERS = {
    "audit_note": "maintenance",
    "auth_show": "alice x.example",
    "get_statistics": "all",
    "reset_statistics": "core:",
    "gateway_restarted": "nobody",
    "spending_show": "alice@x.example",
    "history_erase": "alice@x.example",
    "spending_reset": "alice@x.example",
    "help": "ps",
    "history": "caller",
    "ul_add": "location alice@x.example sip:alice@127.0.0.9 600",
    "ul_show_contact": "location alice@x.example",
    "ul_rm_contact": "location alice@x.example sip:alice@127.0.0.9",
    "ul_rm": "location callee@example.com",
    "dlg_find": "caller",
    "dlg_push_var": "colour green {call}",
    "dlg_set_profile": "{call} caller late",
    "dlg_unset_profile": "{call} caller late",
    "profile_get_size": "caller",
    "profile_get_values": "caller",
    "profile_list_dlgs": "caller",
    "profile_end_dlgs": "caller nobody",
    "b2b_bridge": "{call} sip:nobody@example.com",
    "b2b_trigger_scenario": "desk a,sip:a@example.com b,sip:b@example.com",
    "recording_start": "{call} nobody",
    "recording_status": "{call}",
    "recording_pause": "{call}",
    "recording_resume": "{call}",
    "dlg_end_dlg": "{call}",
    "b2b_terminate_call": "7.7.7",
    "ds_set_state": "i default:1 sip:127.0.0.1:9",
    "lb_status": "1",
    "lb_resize": "1 pstn 20",
    "dr_number_routing": "4930111",
    "dp_translate": "1 4930111",
    "reg_disable": "sip:us@127.0.0.5 sip:us@127.0.0.1 sip:127.0.0.5:9",
    "reg_enable": "sip:us@127.0.0.5 sip:us@127.0.0.1 sip:127.0.0.5:9",
    "reg_force_register": "sip:us@127.0.0.5 sip:us@127.0.0.1 sip:127.0.0.5:9",
    "rtpengine_enable": "udp:127.0.0.1:9 0",
    "rtpengine_move": "udp:127.0.0.1:9",
    "explain_state": "none none",
    "rl_dump_pipe": "trunk",
    "rl_reset_pipe": "trunk",
    "rl_set_pid": "0.1 0.1 0.1",
    "pike_rm": "192.0.2.1",
    "streams_close": "1f",
    "cluster_maintenance": "0",
    "clusterer_set_status": "1 0",
    "clusterer_set_cap_status": "1 dialog-dlg-repl 1",
    "clusterer_shtag_set_active": "vip",
    "clusterer_remove_node": "1 2",
    "db_set": "0 0 1",
    "sr_get_status": "core",
    "trace_start": "id=night uri=hep:127.0.0.1:9060;transport=tcp",
    "trace_stop": "night",
    "table_set": "abroad alice yes",
    "table_get": "abroad alice",
    "table_remove": "abroad alice",
    # OpenSIPS 4 names; the tool accepts only what `which` lists.
    "dialog:list": "",
    "statistics:get": "all",
}
# The commands that the control panel's pages and widgets send, and the fields that they read from
# the first entry of each list.
PANEL_COMMANDS = (
    ("ul_show_contact", {"table_name": "location", "aor": "callee@example.com"}, "AOR"),
    ("ul_show_contact", {"table_name": "location", "aor": "callee@example.com"}, CONTACT),
    ("dlg_list", {"index": 0, "counter": 10}, "count"),
    ("dlg_list", {"index": 0, "counter": 10}, CALL),
    ("list_all_profiles", None, "Profiles.name"),
    ("profile_get_size", {"profile": "caller"}, "Profile.count"),
    ("profile_list_dlgs", {"profile": "caller"}, CALL),
    ("ds_list", None, "PARTITIONS.SETS.Destinations.state"),
    ("dr_gw_status", None, "Gateways.State"),
    ("lb_list", None, "Destinations.Resources.max"),
    ("rtpengine_show", None, "Nodes.url"),
    ("clusterer_list", None, "Clusters.Nodes.node_id state link_state"),
    ("clusterer_list_cap", None, "Clusters.Capabilities.name state enabled"),
    ("clusterer_list_shtags", None, "Tag Cluster State"),
    ("clusterer_list_topology", None, "Clusters.cluster_id"),
    ("get_statistics", {"statistics": ["load1m"]}, "load:load1m"),
    ("get_statistics", {"statistics": ["shmem:"]}, SHARED),
    ("get_statistics", {"statistics": ["pkmem:"]}, PRIVATE),
    ("get_statistics", {"statistics": ["processed_dialogs"]}, "dialog:processed_dialogs"),
    ("get_statistics", {"statistics": ["location-users"]}, "usrloc:location-users"),
    ("list_statistics", None, "core:rcv_requests"),
    ("ps", None, "Processes.ID PID Type"),
    ("sr_list_identifiers", None, "Group Identifiers"),
    ("sr_get_status", {"group": "core", "identifier": "main"}, "Readiness Status Details"),
    ("sr_list_reports", {"group": "core", "identifier": "main"}, "Date Log"),
)
EXPECTED_ERRORS = {
    "auth_show": "User not cached",
    "b2b_terminate_call": "B2B session not found",
    "cluster_hand_over": "No sharing tag has a virtual IP",
    "cluster_maintenance": "No sharing tag has a virtual IP",
    "clusterer_reload": "The nodes are defined in the configuration file",
    "dlg_cluster_sync": "No other node can be reached",
    "dp_translate": "No translation",
    "explain_state": "No such file",
    "gateway_restarted": "No such gateway",
    "pike_rm": "Match not found",
    "recording_start": "Invalid params: there is no [gateways.nobody]",
    "recording_status": "The call is not being recorded",
    "recording_pause": "The call is not being recorded",
    "recording_resume": "The call is not being recorded",
    "spending_reset": "Table not found",
    "spending_show": "Table not found",
    "stir_cache": "No calls are verified",
    "stir_cache_clear": "No calls are verified",
    "streams_close": "no such connection",
    "ul_cluster_sync": "No other node can be reached",
}


def missing_fields(response: Any, path: str) -> set[str]:
    """Return the fields at the end of a dotted path that are missing from a result."""
    *steps, last = path.split(".")
    for step in steps:
        response = (response[0] if isinstance(response, list) else response)[step]
    return set(last.split()) - set(response[0] if isinstance(response, list) else response)


def test_opensips_tools_get_all_commands_and_fields(make_server, tmp_path):
    file, bus = f"{tmp_path}/panel.db", find_free_port(2)
    create_tables(f"sqlite:///{file}")
    with closing(sqlite3.connect(file)) as database, database:
        for statement in (*PANEL_INSERTS, ACCOUNT):
            database.execute(statement)
    text = (TABLES + ALL_FEATURES).replace("FILE", f"sqlite:///{file}").replace("BUS", str(bus))
    settings = SETTINGS.replace("[node]\n", '[node]\nsecret = "0123456789abcdef"\n')
    client = HttpControlClient(lambda http: make_server(settings + http, "sip", POLICY), text)
    server, address = client.server, ("127.0.0.1", client.server.port)
    with Phone("caller", address) as caller, Phone("callee", address) as callee:
        contact = f"sip:callee@{callee.address}"
        server.ctl("ul_add", "location", "callee@example.com", contact, 600)
        establish_call(caller, callee)
        (call,) = server.ctl("dlg_list")["Dialogs"]
        arguments = {name: template.format(call=call["ID"]) for name, template in PARAMETERS.items()}
        for name, params, path in PANEL_COMMANDS:
            response = client.rpc(name, **({"params": params} if params else {}))
            assert not missing_fields(response["result"], path), response
        url = f"http://127.0.0.1:{client.port}/mi"
        ran = subprocess.run(
            [sys.executable, "-c", CLI_DRIVER, url, json.dumps(arguments)], capture_output=True, check=True, timeout=100
        )
    refused = {name: output for name, output in json.loads(ran.stdout).items() if output}
    assert refused.keys() == EXPECTED_ERRORS.keys(), refused
    for name, reason in EXPECTED_ERRORS.items():
        assert reason in refused[name]


def diagnosis(port: int, *arguments: str) -> str:
    """Return the first screen of `opensips-cli diagnose`, which runs until interrupted."""
    url = f"http://127.0.0.1:{port}/mi"
    options = ("-o", "communication_type=http", "-o", f"url={url}", "-x", "diagnose", *arguments)
    program = Path(sys.executable).with_name("opensips-cli")
    environment = {**os.environ, "TERM": "dumb", "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen([program, *options], stdout=subprocess.PIPE, text=True, env=environment) as tool:
        assert tool.stdout is not None
        output = ""
        while "press Ctrl-c" not in output:
            line = tool.stdout.readline()
            assert line, output
            output += line
        tool.send_signal(signal.SIGINT)
    return output


def test_opensips_cli_diagnose_works(make):
    client = HttpControlClient(make)
    overview = diagnosis(client.port)
    for subject in ("Worker Capacity", "Shared Memory", "Private Memory", "SIP Processing"):
        assert re.search(rf"^{subject}: +[A-Z]+", overview, re.MULTILINE), overview
    memory = diagnosis(client.port, "memory")
    assert re.search(r"Process +\d+: +\d+% usage, +\d+% peak usage \(timekeeper\)", memory), memory


# -- GET /metrics on a real server, including misbehaving clients ---------------------------------


GET = b"GET /metrics HTTP/1.1\r\nHost: x\r\nAccept: */*\r\n\r\n"


class MetricsClient:
    """A server with a metrics endpoint, and a client for it."""

    def __init__(self, make: Callable[[str], Server]) -> None:
        self.port = find_free_port()
        self.server = make(f'[metrics]\nlisten = "127.0.0.1:{self.port}"\n')

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), WAIT_TIMEOUT_S)

    def send_raw(self, request: bytes) -> bytes:
        """Send a raw HTTP request and return everything received until the server closes."""
        with self.connect() as client:
            client.sendall(request)
            response = b""
            with contextlib.suppress(ConnectionError):
                while data := client.recv(65_536):
                    response += data
            return response

    def get(self) -> dict[str, float]:
        head, _, body = self.send_raw(GET).partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 OK\r\n"), head
        lines = [line for line in body.decode().splitlines() if not line.startswith("#")]
        return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}


@pytest.fixture
def metrics(make_server: ServerFactory) -> MetricsClient:
    metrics_client = MetricsClient(lambda text: make_server(SETTINGS + text))
    metrics_client.server.start()
    wait_for(lambda: "metrics endpoint listening" in metrics_client.server.log)
    return metrics_client


def test_metrics_match_control_statistics(metrics):
    server = metrics.server
    server.ctl("ul_add", "location", "u@x.example", "sip:u@192.0.2.1", 3_600)
    values = metrics.get()
    assert values["sipherd_usrloc_registered_users"] == 1
    assert values["sipherd_location_capacity"] == 1_000
    assert values['sipherd_process_starts{process="udp worker 1"}'] == 1
    statistics: dict[str, Any] = server.ctl("get_statistics", "all")
    assert len(values) > len(statistics)
    assert metrics.send_raw(b"GET / HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 404 ")
    assert metrics.send_raw(b"\r\n\r\n").startswith(b"HTTP/1.1 400 ")


def test_restarted_control_process_is_counted_and_serves_metrics(metrics):
    server = metrics.server
    os.kill(server.children()["control"], signal.SIGKILL)
    wait_for(lambda: server.log.count("metrics endpoint listening") == 2)
    values = metrics.get()
    assert values["sipherd_restarts_total"] == 1
    assert values['sipherd_process_starts{process="control"}'] == 2


@pytest.mark.compiled
def test_metrics_show_cluster_peer_state(make_server):
    pair = Pair(make_server)
    one = MetricsClient(lambda text: pair.node(1, pair.url(2), f"insecure = true\n{text}"))
    _, other = start_both(one.server, pair.node(2, pair.url(1)))
    wait_for(lambda: one.get()['sipherd_peer_up{cluster="1",node="2"}'] == 1)
    wait_for(lambda: one.get()['sipherd_cluster_synced{cluster="1"}'] == 1)
    values = one.get()
    assert values['sipherd_peer_lag_seconds{cluster="1",node="2"}'] >= 0
    assert values["sipherd_clusterer_clusterer_nodes_up"] == 1
    assert other.stop() == 0
    wait_for(lambda: one.get()['sipherd_peer_up{cluster="1",node="2"}'] == 0)


def test_idle_clients_do_not_block_metrics(metrics):
    silent = [metrics.connect() for _ in range(60)]
    for client in silent[::2]:
        with contextlib.suppress(ConnectionError):
            client.send(b"GET /metr")
    assert metrics.get()
    assert metrics.server.ctl("uptime")
    for client in silent:
        client.close()


def test_clients_that_never_read_do_not_block_metrics(metrics):
    deaf = [socket.socket() for _ in range(30)]
    for client in deaf:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        client.settimeout(WAIT_TIMEOUT_S)
        client.connect(("127.0.0.1", metrics.port))
        client.sendall(GET)
    assert metrics.get()
    assert metrics.server.ctl("uptime")
    for client in deaf:
        client.close()


FORM_HEADERS = {"Content-Type": "application/x-www-form-urlencoded"}


def test_form_returns_the_updated_page(make):
    client = HttpControlClient(make, "[gateways.c.members]\nn = { uri = 'sip:192.0.2.9' }\n")
    origin = {"Origin": f"http://127.0.0.1:{client.port}"}
    token = re.search(r'name="csrf" value="(\w+)"', client.http_request("GET", "/carriers/n", "")[1].decode())[1]
    form = f"back=/carriers/n&csrf={token}"
    status, page = client.http_request("POST", "/carriers/n/disable", form, **origin, **FORM_HEADERS)[:2]
    assert (status, b"/carriers/n/enable" in page) == (200, True)


def test_console_of_a_server_without_a_database_links_only_to_pages_that_open(make_server):
    client = HttpControlClient(lambda http: make_server(SETTINGS + http))
    paths = set(re.findall(r'href="(/[^"]*)"', client.http_request("GET", "/", None)[1].decode()))
    assert {"/phones", "/calls"} <= paths
    assert {path: client.http_request("GET", path, None)[0] for path in paths} == dict.fromkeys(paths, 200)


def test_console_shows_ladder_diagram_of_traced_call(make_server):
    settings = SETTINGS + '[dialog]\nenabled = true\nprofiles = ["caller"]\n'
    client = HttpControlClient(lambda http: make_server(settings + http, "sip", POLICY))
    server, address = client.server, ("127.0.0.1", client.server.port)
    assert server.ctl("trace_start", "night", "page", "caller=caller") == "OK"
    with Phone("caller", address) as caller, Phone("callee", address) as callee:
        contact = f"sip:callee@{callee.address}"
        server.ctl("ul_add", "location", "callee@example.com", contact, 600)
        establish_call(caller, callee)
        (call,) = server.ctl("dlg_list")["Dialogs"]
        path = "/call?" + urlencode({"id": call["callid"]})

        def ladder() -> bool:
            page = client.http_request("GET", path, None)[1].decode()
            return all(f'<summary class="{x}<' in page for x in ('right">INVITE', 'left">200 OK', 'right">ACK'))

        wait_for(ladder)
        assert caller.address in client.http_request("GET", path, None)[1].decode()
