"""`sipherd convert --compare`: the requests sent to both servers, and what counts as different."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from sipherd.converter.compare import isolated_network
from sipherd.converter.compare.comparison import (
    ComparisonTestSetup,
    adapt_original_script_for_test,
    build_comparison_plan,
    compare_servers,
    write_script_without_missing_modules,
)
from sipherd.converter.compare.message_diff import find_differences
from sipherd.converter.compare.scenarios import (
    MAX_STEPS_PER_SCENARIO,
    CapturedMessage,
    Scenario,
    ScenarioPlayer,
    TransportFlow,
)
from sipherd.converter.conversion import convert_script
from sipherd.converter.script.preprocessor import Preprocessor
from sipherd.testing.policy_kit import PolicyKit
from tests.support.convert.oracle.converted import KitNetwork

pytestmark = pytest.mark.slow

BOB = "sip:bob@192.0.2.50"
FLOW = TransportFlow("udp", ("192.0.2.50", 5060), ("192.0.2.100", 5060))
INVITE = CapturedMessage(
    FLOW,
    b"INVITE sip:1@a SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.100;branch=z9hG4bK1\r\n"
    b"Record-Route: <sip:192.0.2.100;lr>\r\nFrom: <sip:a@b>;tag=1\r\nTo: <sip:1@a>\r\n"
    b"Call-ID: c\r\n"
    b"CSeq: 1 INVITE\r\nX-A: 1\r\nX-A: 2\r\nMax-Forwards: 69\r\nContent-Length: 3\r\n\r\nv=0",
    delay_s=1.0,
)


def play(directory: Path, handler: str, scenario: Scenario) -> list[str]:
    """Return the step names of a scenario, played to a policy with one line in its handler."""
    head = "import sipherd\n@sipherd.on_request\nasync def handle(request):\n"
    (directory / "routing.py").write_text(f"{head}    {handler}\n")
    player = ScenarioPlayer(KitNetwork(PolicyKit(directory / "routing.py", users={"alice": "secret"})), "example.com")
    return [name.removesuffix(" from 192.0.2.50") for name, _ in player.play(scenario)]


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        (
            {"in_dialog_requests": ["INVITE", "callee:BYE"]},
            "INVITE, 180 to INVITE, 200 to INVITE, in-dialog ACK, in-dialog INVITE, 200 to INVITE,"
            " in-dialog ACK, in-dialog callee:BYE, 200 to BYE from 10.77.0.1",
        ),
        ({"responses": ["486"]}, "INVITE, 486 to INVITE, ACK"),
        ({"responses": ["180 CANCEL"]}, "INVITE, 180 to INVITE, CANCEL, 200 to CANCEL, 487 to INVITE, ACK"),
        ({"responses": [""], "wait_s": 35}, "INVITE, timer, ACK"),
        ({"responses": [""], "wait_s": 5}, "INVITE"),
    ],
)
def test_peers_complete_a_call(tmp_path, options, steps):
    scenario = Scenario("", "INVITE", BOB, **options)
    assert play(tmp_path, "request.relay(authenticate=False)", scenario) == steps.split(", ")


def test_caller_sends_in_dialog_requests_to_its_outbound_proxy(tmp_path):
    policy = "import sipherd\n@sipherd.on_every_request(default_checks=False)\nasync def relay(r): r.relay()\n"
    (tmp_path / "routing.py").write_text(policy)
    player = ScenarioPlayer(KitNetwork(PolicyKit(tmp_path / "routing.py")), "example.com")
    direct = Scenario("", "INVITE", BOB)
    assert "in-dialog ACK" not in dict(player.play(direct))
    assert "in-dialog ACK" in dict(player.play(direct._replace(outbound_proxy=True)))


def test_caller_responds_to_one_challenge_only(tmp_path):
    handler = "await request.authorize() and request.relay()"
    steps = ["MESSAGE", "MESSAGE with credentials", "200 to MESSAGE"]
    assert play(tmp_path, handler, Scenario("", "MESSAGE", BOB)) == steps
    assert play(tmp_path, handler, Scenario("", "MESSAGE", BOB, password="no")) == steps[:2]


def test_scenario_ends_if_the_server_retries_for_ever(tmp_path):
    scenario = Scenario("", "MESSAGE", BOB, responses=["404"])
    assert len(play(tmp_path, "while True: await request.relay()", scenario)) <= MAX_STEPS_PER_SCENARIO


def edited(old: bytes, new: bytes) -> CapturedMessage:
    assert old in INVITE.data
    return INVITE._replace(data=INVITE.data.replace(old, new))


@pytest.mark.parametrize(
    ("other", "line"),
    [
        (edited(b"sip:1@a SIP", b"sip:2@a SIP"), "+udp 192.0.2.100:5060 > 192.0.2.50:5060 INVITE sip:2@a"),
        (INVITE._replace(flow=FLOW._replace(transport="tcp")), "+tcp "),
        (INVITE._replace(flow=FLOW._replace(peer=("192.0.2.50", 5070))), "192.0.2.50:5070"),
        (INVITE._replace(flow=FLOW._replace(server=("192.0.2.9", 5060))), "+udp 192.0.2.9:5060"),
        (edited(b"X-A: 1\r\n", b""), "-  x-a: 1"),
        (edited(b"X-A: 1\r\nX-A: 2", b"X-A: 2\r\nX-A: 1"), "+  x-a: "),
        (edited(b"100;lr", b"100;transport=tcp;lr"), "+  record-route: "),
        (edited(b"v=0", b"v=1"), "+  | v=1"),
        (INVITE._replace(delay_s=1.6), "+  after 1.6 s"),
        (INVITE._replace(delay_s=1.4), ""),
        (edited(b"z9hG4bK1", b"z9hG4bK2"), ""),
        (edited(b"100;lr", b"100:5060;lr;k=signature"), ""),
        (edited(b"X-A: 2\r\nMax-Forwards: 69", b"Max-Forwards: 70\r\nx-a:2"), ""),
    ],
)
def test_only_differences_that_matter_to_a_peer_are_reported(other, line):
    diff = find_differences([("INVITE", [INVITE])], [("INVITE", [other])])
    assert line in "\n".join(diff)
    assert bool(diff) == bool(line)


def test_missing_message_or_step_is_a_difference():
    step = ("INVITE", [INVITE])
    assert find_differences([step], [("INVITE", [])])
    assert find_differences([step], [step, ("timer", [])]) == ["+after timer:"]


def plan_of(directory: Path, script: str) -> ComparisonTestSetup:
    file = directory / "kamailio.cfg"
    file.write_text(script)
    return build_comparison_plan(convert_script(file, {}), Preprocessor(file, {}))


def test_plan_covers_the_numbers_methods_and_addresses_of_the_script(tmp_path):
    (tmp_path / "gateways").write_text("1 sip:10.1.0.5\n")
    plan = plan_of(
        tmp_path,
        """
listen=udp:[::1]:5070
listen=udp:10.1.0.1:5070
alias=a.example.com
modparam("dispatcher", "list_file", "gateways")
# 224.0.0.1, 0.0.0.0, 10.1.0.300, 1.2.3.4.5, 10.0.0.0/8, 240.0.0.1
request_route {
    if ($rU == "100" || $rU =~ "^00" || $rU =~ "^00" || $rU =~ "^(a b)" || $rU == "*9") exit;
    if (is_method("SUBSCRIBE|INFO|INVITE|INFO")) exit;
    if ($si == "10.1.0.1" || $si == "224.0.0.1") exit;
    $du = "sip:10.1.0.7:5080";
    t_relay();
}
""",
    )
    assert (plan.server_address, plan.domain) == (("10.1.0.1", 5070), "a.example.com")
    assert [f"{host}:{port}" for host, port in plan.peers[2:]] == [
        *("10.1.0.5:5060", "10.1.0.1:5060", "10.1.0.1:5070", "10.1.0.7:5060", "10.1.0.7:5080")
    ]
    names = [scenario.name for scenario in plan.scenarios]
    numbers = [f"INVITE $rU={number}" for number in ("100", "00", "*9")]
    assert sorted(names[-9:-3]) == sorted([*numbers, "INFO", "INVITE", "SUBSCRIBE"])


def test_plan_size_is_limited(tmp_path):
    lines = (f'if ($rU == "{n}") $du = "sip:10.1.0.{n}";' for n in range(1, 220))
    plan = plan_of(tmp_path, f"route {{ {' '.join(lines)} t_relay(); }}\n")
    assert (len(plan.peers), len(plan.scenarios)) == (200, 74)


@pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed")
def test_old_server_runs_without_the_scripts_database_listeners_or_control_sockets(tmp_path):
    script, file = tmp_path / "script.cfg", tmp_path / "kamailio.cfg"
    script.write_text("""\
#!define DB "mysql://a:b@127.0.0.9/c"
#!substdef "!GONE!moon!g"
listen=tcp:127.0.0.9:5080
auto_aliases=no
loadmodule "db_mysql.so"
loadmodule "tls.so"
loadmodule "ctl.so"
modparam("ctl", "binrpc", "unix:/tmp/kamailio_ctl")
loadmodule "GONE.so"
modparam("moon", "phase", 1)
loadmodule "sl.so" # honeymoon
# modparam("usrloc", "db_url", "postgres://a:b@127.0.0.9/c")
request_route { moon_is_full(); }
""")
    plan = ComparisonTestSetup(("127.0.0.1", 5070), "example.com", [], [])
    read, made = Preprocessor(script, {}), convert_script(script, {})
    lines = adapt_original_script_for_test(tmp_path, read, made, plan, "kamailio")
    with pytest.raises(SipherdError, match=r"script\.cfg:13: .*; missing modules: moon$"):
        write_script_without_missing_modules(lines, "kamailio", file)
    assert [*filter(None, file.read_text().split("\n"))] == [
        f'#!define DB "text://{tmp_path}/tables"',
        *("listen=udp:127.0.0.1:5070", "listen=tcp:127.0.0.1:5070", "children=1", "log_stderror=yes"),
        *("auto_aliases=no", 'loadmodule "db_text.so"', 'loadmodule "sl.so" # honeymoon'),
        f'# modparam("usrloc", "db_url", "text://{tmp_path}/tables")',
        "request_route { moon_is_full(); }",
    ]
    ha1 = hashlib.md5(b"bob:example.com:secret", usedforsecurity=False).hexdigest()
    assert f"\n1:bob:example.com:secret:{ha1}:" in (tmp_path / "tables/subscriber").read_text()


def test_compare_requires_a_known_server_and_unshare(tmp_path, monkeypatch):
    (tmp_path / "opensips").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SipherdError, match=r"^opensips and unshare have to be installed"):
        compare_servers(tmp_path / "x.cfg", {}, "opensips")
    (tmp_path / "unshare").touch(0o755)
    (tmp_path / "x.cfg").write_text("request_route { exit; }\n")
    with pytest.raises(SipherdError, match=r"is not a script for opensips$"):
        compare_servers(tmp_path / "x.cfg", {}, "opensips")
    with pytest.raises(SipherdError, match=r"^asterisk is not one of kamailio, opensips$"):
        compare_servers(tmp_path / "x.cfg", {}, "asterisk")


@pytest.mark.parametrize(
    ("log", "said"),
    [
        ("a\nERROR: b\nc\nCRITICAL: d\nERROR: e\nERROR: f\n", "ERROR: b / CRITICAL: d / ERROR: e"),
        ("a\nb\n", "a / b"),
        ("", "it exited without a message"),
    ],
)
def test_startup_failure_is_summarized_from_the_log(tmp_path, log, said):
    server = isolated_network.running_server(["printf", "%s", log], tmp_path / "log", lambda: False)
    with pytest.raises(SipherdError, match=f"^{said}$"), server:
        pass


@pytest.mark.parametrize(
    ("setpriv", "seconds", "said"),
    [
        ("echo no network >&2; exit 1", 60, "^no network$"),
        ("exec sleep 600", 0, "did not finish within 0 s"),
        ('shift 8; PATH=/nowhere exec "$@"', 60, "did not get its own network namespace"),
    ],
)
def test_job_does_not_run_without_its_namespace(tmp_path, monkeypatch, setpriv, seconds, said):
    (tmp_path / "setpriv").write_text(f"#!/bin/sh\n{setpriv}\n")
    (tmp_path / "setpriv").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with pytest.raises(SipherdError, match=said):
        isolated_network.run_isolated(os.mkdir, tmp_path / "ran", timeout_s=seconds)
    assert not (tmp_path / "ran").exists()
