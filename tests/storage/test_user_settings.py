"""User settings and `find_user()` on a real node: the commands, REST, CSV, star codes, outages and upgrades."""

from __future__ import annotations

import io
import json

import pytest
from sqlalchemy import text

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.servers import wait_for
from proxy.errors import SipherdError
from proxy.storage import schema
from sipherd.cli.command_line import run_command
from tests.storage.conftest import by_default_on, only_on
from tests.support.servers.user_settings import PASSWORD, POLICY, ask

ALICE, NUMBER = "alice@example.com", "+4989777777"


class Site:
    """A node with the user alice, and its command line."""

    def __init__(self, node, url, capsys, monkeypatch):
        self.node, self.api, self._capsys, self._monkeypatch = node, ApiClient(find_free_port()), capsys, monkeypatch
        self.policy = node.directory / "policy.py"
        self.policy.write_text(POLICY)
        more = '[routing]\nscript = "policy.py"\n[auth]\nenabled = true\ncache = 100\n'
        node.configure(f'urls = ["{url}"]', more + build_control_section_toml(self.api.port))
        self.run("user", "add", ALICE)

    def start(self):
        self.node.start()
        self.node.ctl("auth_drop")
        wait_for(self._is_directory_loaded)

    def _is_directory_loaded(self):
        before = self.node.read_statistic("sipherd:directory_lookups")
        return ask(self.node, "nobody") == "404" and self.node.read_statistic("sipherd:directory_lookups") == before

    def run(self, *words, status=0):
        self._monkeypatch.setattr("sys.stdin", io.StringIO(PASSWORD))
        try:
            result = run_command([*words, "-c", str(self.node.config_path)])
        except SystemExit as error:
            result = error.code
        assert (result or 0) == status
        return "".join(self._capsys.readouterr())

    def settings(self, user=ALICE):
        return json.loads(self.run("user", "show", user, "--json")).get("settings", {})

    def load(self, content):
        (file := self.node.directory / "users.csv").write_text(content)
        return self.run("db", "import", str(file))


@pytest.fixture
def site(make_node, url, capsys, monkeypatch):
    return Site(make_node(""), url, capsys, monkeypatch)


def execute(engine, statement):
    with engine.begin() as connection:
        connection.execute(text(statement))


def test_each_way_of_changing_is_in_effect_at_once_and_ends_with_the_user(site):
    site.start()
    lookups = site.node.read_statistic("sipherd:directory_lookups")
    site.run("user", "add-number", ALICE, NUMBER)
    site.run("user", "set", ALICE, "forward.busy=Zoë☎")
    assert ask(site.node, NUMBER) == ask(site.node, "alice") == ALICE + ' {"forward":{"busy":"Zoë☎"}}'
    body = {"settings": {"forward": None, "pin": "007"}}
    assert site.api.request_and_assert_status(200, "PUT", f"users/{ALICE}", body)["settings"] == {"pin": "007"}
    assert ask(site.node, NUMBER) == ALICE + ' {"pin":"007"}'
    assert ask(site.node, "*5") == ask(site.node, NUMBER) == ALICE + ' {"channels":5,"pin":"007"}'
    others = "".join(f"user{number},{PASSWORD},9\n" for number in range(30))
    assert "30 added, 1 changed" in site.load(f"username,password,settings.pin\nalice,{PASSWORD},\n{others}")
    assert ask(site.node, NUMBER) == ALICE + ' {"channels":5}'
    assert all(ask(site.node, f"user{number}").endswith('{"pin":"9"}') for number in range(30))
    site.run("user", "remove", ALICE)
    assert ask(site.node, NUMBER) == ask(site.node, "alice") == "404"
    site.run("user", "add", ALICE)
    assert ask(site.node, "alice") == ALICE + " {}"
    assert site.node.read_statistic("sipherd:directory_lookups") == lookups


@only_on("sqlite")
@pytest.mark.parametrize(
    ("assignments", "stored"),
    [
        (["pin=1234", "channels=5.0", "do_not_disturb=yes"], {"pin": "1234", "channels": 5, "do_not_disturb": True}),
        (["pin=0123", 'barred=["a,b"]', "hours=8,18"], {"pin": "0123", "barred": ["a,b"], "hours": [8, 18]}),
        (['pin=""', "barred=a, b"], {"pin": "", "barred": ["a", "b"]}),
        (
            ["barred=[]", "forward.busy=4917", "forward.late=+4918"],
            {"barred": [], "forward": {"busy": "4917", "late": "+4918"}},
        ),
        (["barred=1", "forward.busy=1", "forward.busy=", "channels=3", "channels="], {"barred": ["1"]}),
    ],
)
def test_values_are_read_as_their_fields_need_and_survive_an_export(site, assignments, stored):
    site.run("user", "set", ALICE, *assignments)
    assert site.settings() == stored
    exported = site.run("db", "export")
    site.run("user", "remove", ALICE)
    site.load(exported)
    assert site.settings() == stored
    assert "0 changed, 1 unchanged" in site.load(exported)


@only_on("sqlite")
def test_invalid_value_is_rejected_with_its_name_and_changes_nothing(site):
    site.start()
    for assignment, message in {
        "channels=0": "channels: Input should be greater than 0",
        "channels=1.000": "channels: the point may separate thousands",
        "pin=12a": "pin: String should match",
        "chanels=1": "chanels: is not a known setting; the policy has do_not_disturb, channels",
        "chanels=": "chanels: is not a known setting",
        "hours=8": "hours.1: Field required",
        'barred=["a"': "barred: Input should be a valid array",
        "channels.x=1": "channels: Input should be a valid integer",
        "channels": "'channels' is not an assignment",
    }.items():
        with pytest.raises(SipherdError, match=f"^{message}"):
            site.run("user", "set", ALICE, "do_not_disturb=true", assignment)
    records = [{"id": ALICE, "settings": {"channels": 3}}, {"id": "bob@example.com", "password": PASSWORD}]
    records[1]["settings"] = {"forward": {"busy": 1}}
    problem = site.api.request_and_assert_status(422, "PATCH", "users", {"put": records})
    assert [error["field"] for error in problem["errors"]] == ["put[1].settings.forward.busy"]
    for rows, message in {
        "alice,3,\nbob,0,": "line 3: settings.channels: Input should be greater than 0",
        "alice,3,4.9171E+11": "line 2: settings.pin is a spreadsheet's error value or a number that it has rounded",
        "alice,3,\nbob,3,": "line 3: a new user needs a password",
        "alice,3,\nalice,4,": "line 3: line 2 has the same user with other settings",
    }.items():
        with pytest.raises(SipherdError, match=message):
            site.load(f"username,settings.channels,settings.pin\n{rows}\n")
    assert (ask(site.node, "alice"), ask(site.node, "bob")) == (ALICE + " {}", "404")


@only_on("mariadb")
def test_users_and_outside_numbers_are_known_during_an_outage_and_a_restart(site, mariadb):
    site.run("user", "set", ALICE, "channels=3")
    site.run("user", "add-number", ALICE, NUMBER)
    site.start()
    assert ask(site.node, "*4") == ALICE + ' {"channels":4}'
    site.run("user", "set", ALICE, "channels=4")  # the scan may find it just before the outage
    mariadb.stop()
    for _ in range(2):
        assert (ask(site.node, NUMBER), ask(site.node, "+12125550100")) == (ALICE + ' {"channels":4}', "404")
        assert (ask(site.node, "*"), ask(site.node, "*5")) == (ALICE + ' {"channels":4}', "503")
        site.node.stop()
        site.node.start()
    site.node.stop()
    (site.node.runtime_dir / "directory.table").unlink()
    site.node.start()
    assert ask(site.node, NUMBER) == ask(site.node, "+12125550100") == "503"
    mariadb.resume_or_restart()
    wait_for(lambda: ask(site.node, NUMBER) == ALICE + ' {"channels":4}', 30)


@by_default_on("mariadb")
def test_database_of_an_older_version_works_and_gets_the_column_by_an_upgrade(site, engine, rows):
    execute(engine, "ALTER TABLE subscriber DROP COLUMN settings")
    before = rows("SELECT * FROM subscriber")
    site.start()
    assert (ask(site.node, "alice"), ask(site.node, "*5")) == (ALICE + " {}", "503")
    wait_for(lambda: "no column settings: run `sipherd db upgrade`" in site.node.log)
    with pytest.raises(SipherdError, match="no column settings: run `sipherd db upgrade`"):
        site.run("user", "set", ALICE, "channels=3")
    site.run("db", "upgrade")
    assert rows("SELECT * FROM subscriber") == [row | {"settings": None} for row in before]
    assert ask(site.node, "*5") == ALICE + ' {"channels":5}'


@only_on("sqlite")
def test_changed_model_and_damaged_value_are_reported_and_fail_no_call(site, engine):
    site.run("user", "set", ALICE, "channels=30", "pin=1", "do_not_disturb=true")
    assert site.run("user", "check") == "All stored settings are valid.\n"
    site.start()
    execute(engine, "INSERT INTO subscriber (username, domain, settings) VALUES ('bob', 'example.com', '{oops')")
    wait_for(lambda: ask(site.node, "bob") == "bob@example.com {}")
    site.policy.write_text(POLICY.replace("= 2", "= pydantic.Field(2, le=10)").replace("pin:", "code:"))
    assert site.run("user", "check", status=1).splitlines() == [
        f"{ALICE}: channels: Input should be less than or equal to 10",
        f"{ALICE}: pin: is not a known setting",
        "bob@example.com: settings: the stored text is not a JSON object",
    ]
    assert len(json.loads(site.run("user", "show", ALICE, "--json"))["invalid_settings"]) == 2
    site.run("reload")
    wait_for(lambda: ask(site.node, "alice") == ALICE + ' {"do_not_disturb":true}')
    assert "invalid user settings ignored" in site.node.log
    site.run("user", "set", ALICE, "pin=", "channels=10")
    site.run("user", "set", "bob@example.com", "code=")
    assert site.run("user", "check") == "All stored settings are valid.\n"


@only_on("sqlite")
def test_explain_reads_settings_and_stores_no_change(site):
    site.run("user", "set", ALICE, "pin=1")
    site.start()
    assert ALICE + ' {"pin":"1"}' in site.run("explain", "alice", "--from", ALICE)
    output = site.run("explain", "*5", "--from", ALICE)
    assert ALICE + ' {"channels":5,"pin":"1"}' in output
    assert f'user settings would be changed user={ALICE} settings={{"channels":5}}' in output
    assert site.settings() == {"pin": "1"}


@only_on("sqlite")
def test_restore_brings_the_settings_back(site, tmp_path):
    site.run("user", "set", ALICE, "pin=1")
    site.start()
    site.run("backup", str(tmp_path / "backup.tar"))
    site.run("user", "set", ALICE, "pin=2")
    site.node.stop()
    site.run("restore", str(tmp_path / "backup.tar"))
    site.node.start()
    assert ask(site.node, "alice") == ALICE + ' {"pin":"1"}'


@only_on("postgresql")
def test_settings_may_have_the_type_jsonb(site, engine, rows):
    for table in ("subscriber", schema.tenants_table.name):
        execute(engine, f"ALTER TABLE {table} ALTER settings TYPE jsonb USING settings::jsonb")
    site.run("db", "check")
    site.run("user", "set", ALICE, "channels=3")
    site.load("username,password,settings.channels\nbob@example.com,secret,4\n")
    site.run("tenant", "add", "example.com")
    site.run("tenant", "set", "example.com", "channels=2")
    assert (site.settings(), site.settings("bob@example.com")) == ({"channels": 3}, {"channels": 4})
    assert rows(f"SELECT settings FROM {schema.tenants_table.name}") == [{"settings": {"channels": 2}}]
