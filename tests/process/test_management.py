"""Accounts, HTTPS and the audit log, on every management interface of a real server."""

import base64
import http.client
import inspect
import json
import os
import pwd
import re
import select
import signal
import ssl

import pytest

from loadtests.machine.ports import find_free_port
from sipherd.cli.command_line import run_command
from tests.support.servers.process_harness import Server, wait_for
from tests.support.streams.pki import certificate
from workers.control.client import send_command
from workers.control.commands import commands_by_topic
from workers.control.commands.declaration import get_declaration

COMMANDS = {name: method for group in commands_by_topic().values() for name, method in group.items()}
READ_ONLY_COMMANDS = {name for name, method in COMMANDS.items() if not get_declaration(method).changes}
SETTINGS = """
[node]
domains = ["example.com"]
[listen]
udp = ["127.0.0.1:PORT"]
[workers]
udp = 1
[location]
capacity = 100
[log]
format = "json"
[tables.pins]
[gateways.out]
probe = 0
members.north = { uri = "sip:127.0.0.9:PORT" }
[control]
certificate = "web.crt"
key = "web.key"
accounts = [
    { name = "anna", password = "hidden-anna", token = "hidden-anna-token", access = "full" },
    { name = "support", password = "hidden-support", token = "hidden-support-token" },
    { name = "desk", password = "hidden-desk", token = "hidden-desk-token", access = "support" },
    { name = "acme", password = "hidden-acme", token = "hidden-acme-token", access = "full", tenant = "acme.example" },
    { name = "leaver", password = "hidden-leaver", token = "hidden-leaver-token" },
]
"""


class Node(Server):
    def issue_certificate(self):
        self.trust = ssl.create_default_context(cafile=certificate(self.directory, "localhost", stem="web")[0])

    def request(self, account, method, path, body=None, **headers):
        basic = base64.b64encode(f"{account}:hidden-{account}".encode()).decode()
        if account:
            headers["Authorization"] = f"Bearer hidden-{account}-token" if "/api" in path else f"Basic {basic}"
        client = http.client.HTTPSConnection("localhost", self.http_port, timeout=20, context=self.trust)
        client.request(method, path, body, headers)
        with client.getresponse() as response:
            return response.status, response.read().decode()

    def mi(self, account, *calls):
        batch = [{"jsonrpc": "2.0", "id": 1, "method": name, "params": params} for name, *params in calls]
        return json.loads(self.request(account, "POST", "/mi", json.dumps(batch))[1])

    def audit(self, count=1, **fields):
        """Wait for `count` audit lines with these fields, and return them."""

        def find():
            lines = [json.loads(line) for line in self.log.splitlines() if '"audit"' in line and line.endswith("}")]
            return [line for line in lines if fields.items() <= line.items()]

        wait_for(lambda: len(find()) >= count)
        assert "hidden" not in self.log
        return find()

    def sipherd(self, *words):
        assert not run_command([*words, "-c", str(self.config_path)])


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    port = find_free_port()
    node = Node(tmp_path_factory.mktemp("management"), f'{SETTINGS}http = "127.0.0.1:{port}"\n', "sip")
    node.http_port = port
    node.issue_certificate(), node.sipherd("db", "create")
    try:
        node.launch()
        wait_for(lambda: '"running"' in node.log and "management interface listening" in node.log)
        node.ctl("log_level", "error")
        yield node
    finally:
        node.cleanup()


def test_every_change_is_denied_to_a_read_only_account_and_logged(node):
    changes = COMMANDS.keys() - READ_ONLY_COMMANDS
    for names, is_denied in ((READ_ONLY_COMMANDS, False), (changes, True)):
        calls = [(name, *["0"] * (len(inspect.signature(COMMANDS[name]).parameters) - 1)) for name in names]
        assert {each.get("error", {}).get("code") == 403 for each in node.mi("support", *calls)} == {is_denied}
    assert all("result" in each for each in node.mi("support", ["dr_gw_status", "north"], ["log_level"]))
    assert node.mi("support", ["drouting:gw_status", "north", "status=0"])[0]["error"]["code"] == 403
    assert {line["action"] for line in node.audit(len(changes), operator="support", interface="mi")} == changes


def test_support_account_changes_customers_but_not_the_server(node):
    names = sorted(COMMANDS.keys() - READ_ONLY_COMMANDS)
    calls = [(name, *["0"] * (len(inspect.signature(COMMANDS[name]).parameters) - 1)) for name in names]
    denied = [each.get("error", {}).get("code") == 403 for each in node.mi("desk", *calls)]
    assert denied == [not get_declaration(COMMANDS[name]).is_for_support for name in names]
    assert node.request("desk", "PUT", "/api/v1/users/carl@example.com", '{"password": "hidden"}')[0] == 201
    assert node.request("desk", "PUT", "/api/v1/domains/other.example", "{}")[0] == 403
    assert node.audit(operator="desk", action="PUT /api/v1/domains/other.example", result="403")
    assert node.request("acme", "POST", "/mi", "{}")[0] == 403
    assert node.request("acme", "GET", "/api/v1/users/carl@example.com")[0] in (403, 404)


def test_link_starts_a_session_that_survives_a_reload_and_a_crash(node, capsys):
    node.sipherd("console")
    origin, _, query = capsys.readouterr().out.strip().partition("/login")
    assert origin == f"https://127.0.0.1:{node.http_port}"
    client = http.client.HTTPSConnection("localhost", node.http_port, timeout=20, context=node.trust)
    client.request("GET", f"/login{query}")
    with client.getresponse() as response:
        cookie, _, attributes = response.headers["Set-Cookie"].partition(";")
    assert attributes.endswith("; Secure")
    assert node.audit(operator=pwd.getpwuid(os.geteuid()).pw_name, action="login", method="link")
    node.sipherd("reload")
    pidfd = os.pidfd_open(node.children()["control"])
    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    select.select([pidfd], [], [], 60)
    os.close(pidfd)
    node.ctl("log_level", "error")
    assert node.request("", "GET", "/", Cookie=cookie)[0] == 200


def test_commands_are_logged_without_secrets(node):
    node.mi("anna", ["table_set", "pins", "bob", "hidden"], ["ul_rm_contact", "location", "bob", "sip:b:hidden@h"])
    assert node.audit(operator="anna", source="127.0.0.1", action="table_set", key="bob", result="OK")
    assert node.audit(operator="anna", action="ul_rm_contact", aor="bob", result="404")
    assert node.audit(operator=pwd.getpwuid(os.geteuid()).pw_name, source=f"pid:{os.getpid()}", action="log_level")


def test_sudo_user_is_logged(node, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ben")
    send_command(node.runtime_dir, "audit_note", ["by sudo"])
    assert node.audit(operator=pwd.getpwuid(os.geteuid()).pw_name, sudo_user="ben", text="by sudo")


@pytest.mark.parametrize(("account", "status", "result"), [("desk", 403, "403"), ("anna", 200, "OK")])
def test_disabling_a_carrier_needs_full_access(node, account, status, result):
    path = "/carriers/north/disable"
    page = node.request(account, "GET", "/carriers/north")[1]
    assert ("north" in page, path in page) == (True, account == "anna")
    token = re.search(r'name="csrf" value="(\w+)"', page)[1]
    headers = {"Origin": f"https://localhost:{node.http_port}", "Content-Type": "application/x-www-form-urlencoded"}
    assert node.request(account, "POST", path, f"back=/carriers&csrf={token}", **headers)[0] == status
    assert node.audit(operator=account, interface="page", result=result)


def test_api_writes_need_full_access(node):
    path, ids = "/api/v1/users/bob@example.com", [f"user-{number}@example.com" for number in range(100)]
    for account, method, status in (("support", "PUT", 403), ("anna", "PUT", 201), ("support", "DELETE", 403)):
        assert node.request(account, method, path, '{"password": "hidden"}')[0] == status
        assert node.audit(operator=account, action=f"{method} {path}", result=str(status))
    assert node.request("support", "GET", path)[0] == 200
    node.request(
        "anna", "PATCH", "/api/v1/users", json.dumps({"put": [{"id": each, "password": "hidden"} for each in ids]})
    )
    assert " ".join(line["put"] for line in node.audit(2, action="PATCH /api/v1/users")).split() == ids


def test_pause_of_a_recording_needs_full_access_and_a_recorded_call(node):
    path = "/api/v1/calls/no%40call/recording"
    requests = [("support", "PUT", '{"paused": true}'), ("anna", "PUT", '{"paused": 1}'), ("anna", "DELETE", "")]
    requests += [("support", "POST", '{"recorders": "tapes"}'), ("anna", "POST", '{"recorders": 1}')]
    statuses = [node.request(account, method, path, body)[0] for account, method, body in requests]
    assert statuses == [403, 422, 405, 403, 422]
    assert node.request("anna", "PUT", path, '{"paused": true}')[0] != 200
    assert node.audit(operator="anna", action="recording_pause", dialog_id="no@call")


@pytest.mark.parametrize(("method", "path"), [("POST", "/mi"), ("POST", "/"), ("PATCH", "/api/v1/users")])
def test_anonymous_and_oversized_requests_are_rejected(node, method, path):
    assert node.request("", method, path)[0] == (303 if path == "/" else 401)
    assert node.request("anna", method, path, bytes(8 << 20))[0] == 413
    assert node.request("anna", method, path, **{"Content-Length": "2000000", "Expect": "100-continue"})[0] == 413


def test_certificate_and_accounts_change_while_the_server_runs(node):
    node.issue_certificate()
    assert node.request("leaver", "GET", "/")[0] == 200
    node.config_path.write_text(node.config_path.read_text().replace("leaver", "joiner"))
    node.sipherd("reload")
    (node.directory / "web.key").write_text("half written")
    for path in ("/", "/api/v1/users"):
        assert [node.request(account, "GET", path)[0] for account in ("joiner", "leaver")] == [200, 401]
    assert node.audit(action="audit_note", outcome="OK")[0]["text"].startswith("sipherd reload")
