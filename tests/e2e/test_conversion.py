"""Compares Kamailio's default script with its `sipherd convert` translation."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from sipherd.converter.command import run
from sipherd.converter.compare import comparison
from sipherd.converter.compare.isolated_network import run_isolated
from sipherd.converter.compare.scenarios import Scenario
from tests.support.convert.oracle.cases import Case
from tests.support.convert.oracle.original import fill_database, is_installed
from tests.support.sizes import sized

SCRIPT = Path("/etc/kamailio/kamailio.cfg")
PASSWORDS = ("WITH_MYSQL", "WITH_AUTH", "WITH_IPAUTH", "WITH_ALIASDB", "WITH_NAT")

pytestmark = [
    pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a network namespace"),
]


@pytest.fixture(scope="module")
def default_script(tmp_path_factory):
    """Debian's script, without the lines of Kamailio 6's `dlgs` module."""
    path = tmp_path_factory.mktemp("kamailio") / SCRIPT.name
    path.write_text(re.sub(r"(?m)^.*\bdlgs.*$", "", re.sub(r"if.*{\s*dlgs_init.*\s*}", "", SCRIPT.read_text())))
    return path


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(comparison, "TIMER_B_WAIT_S", 0.1)


# The script with passwords contains the routes of the open one.
@pytest.mark.parametrize("names", sized([PASSWORDS], full=[PASSWORDS, ()]), ids=lambda names: "+".join(names))
def test_converted_default_script_behaves_like_kamailio(default_script, names, tmp_path, capsys):
    status = run(default_script, tmp_path, list(names), "kamailio")
    said = capsys.readouterr().out
    assert "10.77.0.2:5060 INVITE sip:bob@10.77.0.2:5060" in said
    assert status == 0, said


@pytest.mark.parametrize("names", [(), ("WITH_NAT",), PASSWORDS], ids=["open", "nat", "passwords"])
def test_converted_default_script_leaves_acks_to_the_core(default_script, names, tmp_path):
    run(default_script, tmp_path, list(names))
    assert "@sipherd.on_every_request(default_checks=False)\n" in (tmp_path / "routing.py").read_text()


def test_side_files_reach_kamailio_and_a_different_header_is_shown(tmp_path, capsys, monkeypatch):
    modules = "".join(f'loadmodule "{each}.so"\n' for each in ("tm", "pv", "textops", "dispatcher"))
    (tmp_path / "dispatcher.list").write_text("1 sip:198.51.100.7:5070;transport=tcp\n")
    (tmp_path / "kamailio.cfg").write_text(f"""#!KAMAILIO
listen=udp:192.0.2.100:5060
{modules}modparam("dispatcher", "list_file", "/nowhere/dispatcher.list")
request_route {{
    if ($rU == "2") append_hf("X-Worker: $pp\\r\\n");
    ds_select_dst("1", "4");
    t_relay();
}}
""")
    scenarios = [Scenario(f"to {n}", "MESSAGE", f"sip:{n}@192.0.2.100") for n in (1, 2)]
    monkeypatch.setattr(comparison, "standard_scenarios", lambda *_: scenarios)
    assert run(tmp_path / "kamailio.cfg", tmp_path / "new", [], "kamailio") == 1
    said = capsys.readouterr().out
    assert "same     to 1: 198.51.100.7:5070 MESSAGE sip:1@192.0.2.100; 10.77.0.1:5060 200" in said
    assert "DIFFERS  to 2" in said
    assert "-  x-worker: " in said
    assert not (tmp_path / "new").exists()


@pytest.mark.skipif(not is_installed("kamailio"), reason="needs kamailio-sqlite-modules")
def test_converted_default_script_works_on_kamailios_database(default_script, tmp_path):
    file, settings = tmp_path / "kamailio.db", tmp_path / "sipherd.toml"
    with closing(sqlite3.connect(file)) as database:
        fill_database(database, Case("users"))
        before = list(database.iterdump())
    run(default_script, tmp_path, [*PASSWORDS, "WITH_USRLOCDB", "WITH_ACCDB", f'DBURL="sqlite://{file}"'])
    text = settings.read_text()
    settings.write_text(f'node.runtime_dir = "var"\n{text}')
    scenarios = [
        Scenario("", "REGISTER", "sip:127.0.0.1", "bob"),
        # No media relay runs here, so the INVITE is forwarded only after the relay's timeout.
        Scenario("", "INVITE", "sip:bob@127.0.0.1", wait_s=10),
        Scenario("", "REGISTER", "sip:127.0.0.1", password="wrong"),
    ]
    plan = comparison.ComparisonTestSetup(("127.0.0.1", 5060), "127.0.0.1", [], scenarios)
    command = [sys.executable, "-m", "sipherd", "run", "-c", str(settings)]
    played = run_isolated(comparison._run_scenarios_on_server, command, tmp_path / "log", plan, timeout_s=120)
    last = [steps[-1][1][-1].data[:11] for steps in played]
    assert last == [b"SIP/2.0 200", b"SIP/2.0 200", b"SIP/2.0 401"]
    assert played[1][-1][0] == "200 to BYE from 10.77.0.2"
    with closing(sqlite3.connect(file)) as database:
        assert set(before) <= set(database.iterdump())
