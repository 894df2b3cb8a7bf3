"""The command line, CSV and REST read a number alike, in the notations of `[service] country`."""

from __future__ import annotations

import re

import pytest
from sqlalchemy import text

from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import by_default_on, only_on
from workers.control.api.requests import parse_batch
from workers.provisioning.account_commands import explaining_problems, run_transaction
from workers.provisioning.changes import write_records
from workers.provisioning.resources import API_RESOURCES_BY_NAME
from workers.provisioning.store import ChangedRecords
from workers.settings.file import load_config

NUMBER = "+13125550142"
SETTINGS = """node.domains = ["a.example", "b.example"]
storage.urls = ["{url}"]
service.country = "US"
gateways.carriers.members.north.uri = "sip:192.0.2.1"
"""


@pytest.fixture
def run(url, tmp_path, capsys):
    (tmp_path / "s.toml").write_text(SETTINGS.format(url=url))

    def run(*words):
        capsys.readouterr()
        assert not run_command([*words, "-c", str(tmp_path / "s.toml")])
        return capsys.readouterr().out

    return run


@pytest.fixture
def add_user(request, run, url, tmp_path):
    def by_command(name):
        run("user", "add", name, "--no-password")

    def by_csv(name):
        (tmp_path / "users.csv").write_text(f"username,ha1\n{name},none\n")
        run("db", "import", str(tmp_path / "users.csv"))

    def by_rest(name):
        config = load_config(tmp_path / "s.toml")
        body = b'{"put": [{"id": "%b@a.example", "no_password": true}]}' % name.replace(" ", "").encode()
        with explaining_problems():
            write = parse_batch(API_RESOURCES_BY_NAME["users"], body, {}, config)
        run_transaction(url, lambda connection: write_records(connection, config, write, ChangedRecords()))

    return {"command": by_command, "csv": by_csv, "rest": by_rest}[request.param]


@only_on("sqlite")
@pytest.mark.parametrize("add_user", ["command", "csv", "rest"], indirect=True)
def test_each_interface_stores_and_rejects_the_same_names(add_user, run, engine):
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO subscriber (username, domain) VALUES ('2125550100', 'a.example')"))
    for name in ("(312) 555-0142", "312-555-0142", "3125550142", "13125550142", "+1 312 555 0142", "101", "2125550100"):
        add_user(name)
    for name, error in (("911", "is an emergency number"), ("442079460000", "write +442079460000")):
        with pytest.raises(SipherdError, match=re.escape(error)):
            add_user(name)
    assert run("user", "list").replace("@a.example", "").split() == [NUMBER, "101", "2125550100"]


@by_default_on("sqlite")
def test_search_finds_a_number_in_any_notation_and_tenant(run):
    run("user", "add", "100@b.example", "--no-password", "--number", "(312) 555-0142")
    assert "+13125550143@b.example" in run("user", "add-number", "100@b.example", "312 555 0143")
    run("user", "add-number", "100@b.example", "+4420794600*")
    for query in (NUMBER, "(312) 555-0142", "13125550143", "312.555.0143", "011442079460001", "442079460001"):
        assert "100@b.example" in run("user", "show", query).splitlines()[0]
    for words, error in (
        (("user", "show", "100"), "but 100@b.example does"),
        (("user", "remove-number", "100@b.example", "3125550143"), "is stored as +13125550143@b.example"),
        (("tenant", "add", "a.example", "--number", "3125550142"), "belongs to 100@b.example"),
        (("tenant", "add", "a.example", "--number", "5550142"), "is not a public number"),
    ):
        with pytest.raises(SipherdError, match=re.escape(error)):
            run(*words)


@only_on("sqlite")
def test_tenant_in_another_country_has_its_own_numbers(run, tmp_path):
    run("tenant", "add", "b.example", "--number", "+442079460200")
    run("user", "add", "101@b.example", "--no-password")
    run("user", "add", "999@a.example", "--no-password")
    run(
        "user",
        "set",
        "101@b.example",
        "mobile=07400 123456",
        "blocked_callers=01614960123,+1*",
        "open_days=mon-fri",
        "time_zone=UTC",
    )
    run("user", "set", "999@a.example", "mobile=7702123456")
    run("tenant", "set", "b.example", "forward_busy=02079460123")
    shown = run("user", "show", "101@b.example")
    assert all(number in shown for number in ("+447400123456", "+441614960123", "+442079460123"))
    (tmp_path / "users.csv").write_text("username,domain,ha1,settings.mobile\n102,b.example,none,7702123456\n")
    for words, error in (
        (("user", "add", "999@b.example", "--no-password"), "is an emergency number"),
        (("user", "set", "101@b.example", "mobile=(312) 555-0142"), "is no number in GB"),
        (("user", "set", "101@b.example", "mobile=off"), "write a number"),
        (("db", "import", str(tmp_path / "users.csv")), "write +447702123456"),
    ):
        with pytest.raises(SipherdError, match=re.escape(error)):
            run(*words)
