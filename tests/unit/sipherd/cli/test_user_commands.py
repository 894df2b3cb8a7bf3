"""`sipherd user` without a server: repeated commands, JSON, and a clerk's mistakes."""

from __future__ import annotations

import io
import json
import sys

import pytest

from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command

CONFIG = """node = { domains = ["example.com", "example.net"], secret = "a secret that is long enough, 32" }
auth.enabled = true
dialog.enabled = true
storage.urls = ["sqlite:///users.db"]
"""


@pytest.fixture
def user(tmp_path, capsys, monkeypatch):
    """Return a function that runs a command, and returns its exit status and its JSON output."""

    def run(line, password="secret"):
        monkeypatch.setattr(sys, "stdin", io.StringIO(password))
        capsys.readouterr()
        try:
            status = run_command(["user", *line.split(), "--json", "-c", str(config)]) or 0
        except SipherdError as error:
            status = error.exit_status
        return status, json.loads(capsys.readouterr().out)

    (config := tmp_path / "sipherd.toml").write_text(CONFIG)
    run_command(["db", "create", "-c", str(config)])
    for line in ("add +4930100", "add +4930200@example.net", "add-number +4930200@example.net +4930201"):
        assert run(line)[0] == 0
    return run


def test_each_change_can_be_repeated_and_says_whether_it_has_changed_anything(user):
    for command in ("add bob", "suspend bob", "add-number bob 12", "remove-number bob 12", "resume bob", "remove bob"):
        results = [user(command) for _ in range(2)]
        assert [(status, output["changed"]) for status, output in results] == [(0, True), (0, False)], command
    assert [user("set-password +4930100", "new")[1]["changed"] for _ in range(2)] == [True, False]
    user("suspend +4930100")
    assert user("list")[1] == [
        {"user": "+4930100@example.com", "suspended": True},
        {"user": "+4930200@example.net", "suspended": False},
    ]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("add-number +4930100 +4930200", "belongs to +4930200@example.net"),
        ("add-number +4930100 +4930201", "belongs to +4930200@example.net"),
        ("add-number +4930100 +4930101@exmaple.com", "not served"),
        ("add +4930200", "belongs to +4930200@example.net"),
        ("add +4930201", "belongs to +4930200@example.net"),
        ("add bob@exmaple.com", "not served"),
    ],
)
def test_mistake_is_refused_unless_forced(user, command, error):
    status, output = user(command)
    assert (status, output["changed"], error in output["error"]) == (1, False, True)
    assert user(f"{command} --force")[1]["changed"]


def test_each_tenant_has_its_own_extensions_and_a_user_a_number_in_two_domains(user):
    for command in ("+4930100 100", "+4930200@example.net 100", "+4930200@example.net +4930201@example.com"):
        assert user(f"add-number {command}")[1]["changed"]


def test_add_does_not_replace_a_password(user):
    assert "has another password" in user("add +4930100", "other")[1]["error"]
    assert not user("add +4930100")[1]["changed"]


def test_change_that_needs_a_stopped_server_fails(user, tmp_path):
    assert user("suspend +4930100 --end-calls")[0] == 3
    cluster = 'cluster = { bind = "tcp://127.0.0.1", insecure = true, peers = { 2 = "tcp://127.0.0.2" } }\n'
    (tmp_path / "sipherd.toml").write_text(CONFIG + cluster)
    status, output = user("resume +4930100")
    assert (status, output["changed"], "stored, but not in effect" in output["error"]) == (3, True, True)
