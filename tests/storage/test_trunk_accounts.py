"""Source addresses, fixed contacts and number blocks on a real node: commands, REST, CSV, outages and upgrades."""

from __future__ import annotations

import io
import json
from contextlib import closing

import pytest
from sqlalchemy import text

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient, build_control_section_toml
from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.servers import wait_for
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.storage.conftest import by_default_on, only_on
from tests.support.features.toll_fraud_agents import LANDLINE
from tests.support.servers.trunks import ACME, BLOCK, CARRIER, DESK, MAIN, PBX, POLICY, TrunkNetwork

BOLT = "+49305553000@example.com"
WORKING, UNKNOWN = (200, 200), (407, 480)


class Site(TrunkNetwork):
    def __init__(self, node, url, capsys, monkeypatch):
        super().__init__(("127.0.0.1", node.port))
        self.node, self.api, self._capsys, self._monkeypatch = node, ApiClient(find_free_port()), capsys, monkeypatch
        (node.directory / "policy.py").write_text(POLICY)
        more = '[routing]\nscript = "policy.py"\n' + self.settings + build_control_section_toml(self.api.port)
        node.configure(f'urls = ["{url}"]', more)

    def run(self, *words, stdin=""):
        self._monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        assert not run_command([*words, "-c", str(self.node.config_path)])
        return "".join(self._capsys.readouterr())

    def add_acme(self):
        self.run("user", "add", ACME, "--pbx", "--no-password")
        for command, value in (("add-address", PBX), ("add-contact", self.contact), ("add-number", BLOCK)):
            self.run("user", command, ACME, value)

    def show(self, user=ACME):
        return json.loads(self.run("user", "show", user, "--json"))


@pytest.fixture
def site(make_node, url, capsys, monkeypatch):
    with closing(Site(make_node(""), url, capsys, monkeypatch)) as site:
        yield site


def test_each_command_is_in_effect_at_once(site):
    site.node.start()
    assert site.try_calls() == UNKNOWN
    site.add_acme()
    assert site.try_calls() == WORKING
    shown = site.show(DESK)
    assert (shown["addresses"], shown["contacts"], shown["algorithms"]) == ([PBX], [site.contact], [])
    outgoing, incoming = site.dial_out(), site.carrier.dial(DESK)
    site.run("user", "suspend", ACME, "--end-calls")
    site.until(lambda: (not outgoing.is_up and not incoming.is_up) or len(site.carrier.requests("BYE")) >= 3)
    assert site.try_calls() == (403, 480)
    site.run("user", "resume", ACME)
    assert site.try_calls() == WORKING
    site.run("user", "remove-address", ACME, PBX)
    assert site.try_calls() == (407, 200)
    site.run("user", "add-address", ACME, "127.0.4.16/28")
    site.run("user", "remove-number", ACME, BLOCK)
    assert site.try_calls() == (200, 480)
    site.run("user", "remove", ACME)
    assert site.try_calls() == UNKNOWN


@only_on("sqlite")
def test_cdrs_name_the_customer_and_the_numbers_before_the_carriers_prefix(site, capsys):
    site.node.start()
    site.add_acme()
    assert site.try_calls() == WORKING
    path = site.node.directory / "cdr.jsonl"
    wait_for(lambda: {cdr["billed_to"] for cdr in read_cdr_file(path) if cdr["answer"]} == {ACME, CARRIER})
    fields = ("billed_to", "number", "dialled", "caller_id", "called_user")
    assert {tuple(map(cdr.get, fields)) for cdr in read_cdr_file(path) if cdr["answer"]} == {
        (ACME, "770" + LANDLINE[3:], LANDLINE, DESK, None),
        (CARRIER, "", DESK, "+4940111111", ACME),
    }
    options = ("--user", ACME, "--answered", "--totals-by", "user", "--wait", "0")
    run_command(["cdr", "export", *options, "-c", str(site.node.config_path)])
    payers = {json.loads(line)["user"] for line in capsys.readouterr().out.splitlines()}
    assert payers == {ACME, ""}, "the payer of an incoming call is hidden"
    assert "north" in site.run("explain", LANDLINE, "--source", PBX)


def test_rest_creates_a_trunk_and_keeps_addresses_unique(site):
    site.node.start()
    body = {"pbx": True, "addresses": [PBX + "/32", "7#@2001:DB8::/64"], "contacts": [site.pbx.hostport]}
    record = site.api.request("PUT", f"users/{ACME}", body).body
    assert (record["addresses"], record["contacts"]) == ([PBX, "7#@2001:db8::/64"], [site.contact])
    site.api.request("PUT", f"aliases/{BLOCK}@example.com", {"user": ACME})
    assert site.try_calls() == WORKING
    for address, status in [(PBX, 409), ("127.0.4.0/24", 409), ("7#@2001:db8::1", 409), ("pbx.example", 422)]:
        assert site.api.request("PUT", f"users/{BOLT}", {"addresses": [address]}).status == status
    assert site.api.request("GET", f"users/{BOLT}").status == 404
    assert site.api.request("PUT", f"users/{BOLT}", {"addresses": [f"8@{PBX}"]}).status == 201
    site.api.request("PUT", f"users/{ACME}", {"addresses": []})
    assert site.try_calls() == (407, 200)


@by_default_on("postgresql")
def test_csv_import_takes_effect_and_the_export_imports_again(site):
    site.node.start()
    others = "".join(f"+4930666{number:03},,1,10.0.{number}.0/24,\n" for number in range(30))
    rows = f'username,password,pbx,addresses,contacts\n{MAIN},,1,"{PBX}, 10.1.0.1",{site.contact}\n{others}'
    site.run("db", "import", "-", stdin=rows)
    site.run("db", "import-aliases", "-", stdin=f"alias,user\n{BLOCK},{ACME}\n")
    wait_for(lambda: site.try_calls() == WORKING)
    assert "31 unchanged" in site.run("db", "import", "-", stdin=site.run("db", "export"))
    for cell, message in [
        (PBX, f"line 2: {PBX} belongs to .{ACME[1:]}"),
        ("10.1.0.1:5060", "line 2: .*without a port"),
    ]:
        with pytest.raises(SipherdError, match=message):
            site.run("db", "import", "-", stdin=f"username,addresses\nbolt,{cell}\n")


@only_on("sqlite")
@pytest.mark.parametrize(
    ("command", "value", "message"),
    [
        ("add-address", "192.0.2.7/24", "write 192.0.2.7 or 192.0.2.0/24"),
        ("add-address", "10.0.0.0/8", "at least /16"),
        ("add-address", "0.0.0.0", "cannot be a source address"),
        ("add-address", "+49@192.0.2.7", "invalid tech prefix"),
        ("add-address", PBX, f"belongs to .{ACME[1:]}"),
        ("add-contact", "sip:a b", "not a SIP URI"),
        ("add-contact", "sip:192.0.2.7;transport=wss", "use udp, tcp or tls"),
        ("add-number", "+49*", "too short for a number block"),
        ("add-number", BLOCK, f"belongs to .{ACME[1:]}"),
    ],
)
def test_bad_value_is_rejected_with_its_remedy(site, command, value, message):
    site.add_acme()
    site.run("user", "add", BOLT, "--no-password")
    with pytest.raises(SipherdError, match=message):
        site.run("user", command, BOLT, value)


@only_on("sqlite")
def test_command_warns_of_an_address_that_is_also_trusted(site):
    site.add_acme()
    assert "includes the gateway north" in site.run("user", "add-address", ACME, CARRIER)
    assert "warning" not in site.run("user", "add-address", ACME, "127.0.4.22")


@only_on("mariadb")
def test_trunk_works_during_an_outage_and_after_a_restart(site, mariadb):
    site.add_acme()
    site.node.start()
    wait_for(lambda: site.try_calls() == WORKING)
    wait_for(lambda: _needs_no_query(site))
    mariadb.stop()
    assert site.try_calls() == WORKING
    site.node.kill()
    site.node.start()
    assert site.try_calls() == WORKING


def _needs_no_query(site):
    before = site.node.read_statistic("sipherd:directory_lookups")
    return site.try_calls() == WORKING and site.node.read_statistic("sipherd:directory_lookups") == before


@by_default_on("mariadb")
def test_database_of_an_older_version_gets_the_columns_by_an_upgrade(site, engine):
    with engine.begin() as connection:
        for column in ("addresses", "contacts"):
            connection.execute(text(f"ALTER TABLE subscriber DROP COLUMN {column}"))
    site.node.start()
    with pytest.raises(SipherdError, match="no column addresses: run `sipherd db upgrade`"):
        site.add_acme()
    site.run("db", "upgrade")
    site.add_acme()
    assert site.try_calls() == WORKING
