"""`sipherd convert --compare`: the requests sent to both servers, and the report."""

from __future__ import annotations

import hashlib
import json
import os
import re
import select
import shutil
import socket
import sqlite3
import tomllib
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from proxy.api.request import Request
from proxy.errors import SipherdError
from proxy.registrar.lookup import target_for
from proxy.sip.header_ids import AUTHORIZATION, PROXY_AUTHORIZATION
from proxy.sip.message import parse
from tests.support.calls import policies
from tests.support.calls.world import World, address
from workers.convert import command, comparison, stage
from workers.convert.comparison import (
    _build_test_plan,
    _example_number,
    _prepare_original_server,
    _print_results,
    _run,
    compare_servers,
)
from workers.convert.conversion import convert_script
from workers.convert.preprocessor import Preprocessor
from workers.convert.scenarios import (
    BOB,
    NAMES,
    PORT,
    CapturedDatagram,
    ScenarioPlayer,
    iter_invites,
    play_scenarios,
    summarize_start_line,
)
from workers.convert.stage import _error_summary, is_sip_message

SCENES = Path(__file__).parent / "scenes.txt"
SIGNED = re.compile(r"(?<=;k=)\w+|(?<=z9hG4bK)[0-9a-f]{32}|(?<=tag=)[0-9a-f]{16}")


class Server:
    """A socketless network around a server that records what the phones send."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.found: list[CapturedDatagram] = []
        self.written: list[str] = []

    def send(self, source: str, data: bytes) -> None:
        self.written.append(f"\n{source}\n{SIGNED.sub('#', data.decode().strip())}")
        for sent in self.world.deliver(data, address(f"{source}:{PORT}"), 0):
            host, _, port = sent.to.hostport.decode().partition(":")
            self.found.append(CapturedDatagram(host, int(port), sent.message.data))

    def collect_datagrams(self) -> list[CapturedDatagram]:
        found, self.found = self.found, []
        return found


async def with_password(request: Request) -> None:
    """Challenge calls to 100, and route all other calls to registered contacts."""
    if request.uri.user != b"100":
        targets = request.lookup()
        if targets or request.in_dialog:
            request.record_route()
            request.relay(targets or None)
        else:
            request.reply(404)
    elif request.message.has(PROXY_AUTHORIZATION):
        request.reply(403)
    else:
        request.reply(407, headers=b'Proxy-Authenticate: Digest realm="a", nonce="b"\r\n')


def test_scenarios_match_the_golden_file(tmp_path, request):
    server = Server(World(tmp_path, policy=policies.with_registrar(with_password)))
    told = play_scenarios(ScenarioPlayer(server, "example.com"), ["100"], ["PUBLISH", "INFO"])
    lines = [f"{step}: {'; '.join(said) or 'nothing'}" for step, said in told]
    made = "\n".join([*lines, *server.written, ""]).replace("\r", "")
    if request.config.getoption("--rewrite"):
        SCENES.write_text(made)
    assert made == SCENES.read_text()


@pytest.mark.parametrize(
    ("pattern", "number"),
    [
        ("^00[1-9]", "001"),
        ("^\\+49[0-9]{3}$", "+49000"),
        ("^(0|00)49", "049"),
        ("^0.+", "01"),
        ("^[^0]\\d*", ""),
        ("^0\\d{3}$", "0111"),
        ("^9?1$", "91"),
        ("^a b$", ""),
        ("^(1(2|3))4", "124"),
        ("^5{2,4}#", "55#"),
        ("^[*]1", ""),
        ("^+49", ""),
    ],
)
def test_example_number_is_derived_from_a_pattern(pattern, number):
    assert _example_number(pattern) == number


def plan_of(folder: Path, script: str) -> dict[str, Any]:
    file = folder / "kamailio.cfg"
    file.write_text(script)
    return _build_test_plan(convert_script(file, {}), Preprocessor(file, {}))


def test_plan_covers_the_numbers_methods_and_addresses_of_the_script(tmp_path):
    plan = plan_of(
        tmp_path,
        """
listen=udp:10.1.0.1:5070 advertise 10.1.0.1:5070
listen=udp:10.1.0.9:65535
alias=a.example.com
# 10.1.0.9:5080 and 224.0.0.1, 0.0.0.0, 10.1.0.300, 1.2.3.4.5, 10.0.0.0/8, 10.1.0.8:65536, 240.0.0.1
request_route {
    if ($rU == "100" || $rU =~ "^00" || $rU =~ "^00" || $rU =~ "^(a b)" || $rU == "*9") exit;
    if (is_method("SUBSCRIBE|INFO|INVITE|INFO|REFER|NOTIFY|PUBLISH")) exit;
    $du = "sip:10.1.0.7";
    t_relay();
}
""",
    )
    assert plan == {
        "host": "10.1.0.1",
        "port": 5070,
        "places": [
            ("10.1.0.1", 5070),
            ("10.1.0.7", 5060),
            ("10.1.0.9", 5080),
            ("10.1.0.9", 65535),
            ("192.0.2.50", 5060),
            ("192.0.2.51", 5060),
        ],
        "domain": "a.example.com",
        "numbers": ["100", "00", "*9"],
        "methods": ["INFO", "NOTIFY", "PUBLISH", "REFER", "SUBSCRIBE"],
    }


def test_plan_size_is_limited(tmp_path):
    lines = (f'if ($rU == "{n}") $du = "sip:10.1.0.{n}";' for n in range(1, 120))
    plan = plan_of(tmp_path, f"listen=udp:[::1]:5070\nroute {{ {' '.join(lines)} t_relay(); }}\n")
    assert (plan["host"], plan["port"]) == ("[::1]", 5070)
    assert (len(plan["places"]), len(plan["numbers"])) == (100, 20)


def ha1_of(name: str, domain: str) -> str:
    return hashlib.md5(f"{name}:{domain}:secret".encode(), usedforsecurity=False).hexdigest()


@pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed")
def test_old_server_runs_without_the_scripts_database_listeners_or_relay(tmp_path):
    script = tmp_path / "script.cfg"
    head = """\
#!define DB "mysql://a:b@127.0.0.9/c"
#!substdef "!GONE!moon!g"
listen=tcp:127.0.0.9:5080
loadmodule "db_mysql.so"
# db_postgres.so db_sqlite.so db_unixodbc.so
loadmodule "tls.so"
loadmodule "tls_mgm.so"
loadmodule "GONE.so"
modparam("moon", "phase", 1)
  loadmodule "sun/sun.so"
  modparam( "sun", "spots", 1)
loadmodule "sl.so" # honeymoon
# modparam("usrloc", "db_url", "postgres://a:b@127.0.0.9/c")
# modparam("rtpengine", "rtpengine_sock", "udp:localhost:2223")
# t_relay("udp:127.0.0.9:5060")
"""
    script.write_text(head + "request_route { exit; }\n")
    plan = {"host": "127.0.0.1", "port": 5070, "domain": "example.com"}
    words = _prepare_original_server(tmp_path, Preprocessor(script, {}), plan, "kamailio")
    assert words[1:3] == ["-f", f"{tmp_path}/kamailio.cfg"]
    assert [*filter(None, Path(words[2]).read_text().split("\n"))] == [
        f'#!define DB "text://{tmp_path}/tables"',
        *("listen=udp:127.0.0.1:5070", "children=1", "log_stderror=yes", 'loadmodule "db_text.so"'),
        *("# db_text.so db_text.so db_text.so", 'loadmodule "sl.so" # honeymoon'),
        f'# modparam("usrloc", "db_url", "text://{tmp_path}/tables")',
        '# modparam("rtpengine", "rtpengine_sock", "udp:127.0.0.1:9")',
        *('# t_relay("udp:127.0.0.9:5060")', "request_route { exit; }"),
    ]
    columns, *users = (tmp_path / "tables/subscriber").read_text().splitlines()
    assert columns.startswith("id(")
    assert users == [
        f"{number}:{name}:example.com:secret:{ha1_of(name, 'example.com')}:x"
        for number, name in enumerate(("alice", "bob"))
    ]
    script.write_text(head + "request_route { moon_is_full(); }\n")
    (tmp_path / "again").mkdir()
    with pytest.raises(SipherdError, match=r"script\.cfg:16: .*; missing modules: moon, sun$"):
        _prepare_original_server(tmp_path / "again", Preprocessor(script, {}), plan, "kamailio")


def test_differences_are_reported(capsys):
    told = {
        "kamailio": [
            ("first call", ["bob < INVITE", "alice < 100"]),
            ("a message", []),
            ("BYE", ["x"]),
        ],
        "sipherd": [
            ("first call", ["bob < INVITE", "alice < 100"]),
            ("a message", ["alice < 404"]),
            ("ACK", ["y"]),
        ],
    }
    assert not _print_results(told, "kamailio")
    assert (
        capsys.readouterr().out
        == """\
same     first call: bob < INVITE; alice < 100
DIFFERS  a message
    kamailio  nothing is sent
    sipherd   alice < 404
DIFFERS  BYE
    kamailio  x
    sipherd   this step was not reached
DIFFERS  ACK
    kamailio  this step was not reached
    sipherd   y
4 steps, 3 differ.
"""
    )
    assert _print_results({"kamailio": [], "sipherd": []}, "kamailio")
    with pytest.raises(SipherdError, match=r"^kamailio does not start with this script: no tm$"):
        _print_results({"sipherd": [], "kamailio": "no tm"}, "kamailio")


def test_compare_requires_a_known_server_and_unshare(tmp_path, monkeypatch):
    (tmp_path / "opensips").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SipherdError, match=r"^opensips and unshare have to be installed"):
        compare_servers(tmp_path / "x.cfg", {}, "opensips")
    with pytest.raises(SipherdError, match=r"^asterisk is not one of kamailio, opensips$"):
        compare_servers(tmp_path / "x.cfg", {}, "asterisk")


@pytest.mark.parametrize(
    ("log", "said"),
    [
        ("a\nERROR: b\nc\nCRITICAL: d\nERROR: e\nERROR: f\n", "ERROR: b / CRITICAL: d / ERROR: e"),
        ("a\nb\xe4\n", "a / b\ufffd"),
        ("", "it exited without a message"),
        (f"ERROR {'x' * 600}", f"ERROR {'x' * 494}"),
    ],
)
def test_startup_failure_is_summarized_from_the_log(tmp_path, log, said):
    (tmp_path / "log").write_text(log, "latin-1")
    assert _error_summary(tmp_path / "log") == said


def test_phone_responds_to_a_401_and_acks_every_failure_response(tmp_path):
    async def policy(request: Request) -> None:
        if request.message.has(AUTHORIZATION):
            request.reply(300)
        else:
            request.reply(401, headers=b'WWW-Authenticate: Digest realm="a", nonce="b"\r\n')

    server = Server(World(tmp_path, policy=policy))
    phones = ScenarioPlayer(server, "example.com")
    phones.play_request_step(
        "first call", phones.build_request("INVITE", "sip:alice@example.com", BOB), BOB
    )
    assert phones.results == [("first call", ["bob < 300 Multiple Choices"])]
    assert [each.split()[:2] for each in server.written] == [[BOB, "INVITE"], [BOB, "ACK"]] * 2
    assert 'username="bob"' in server.written[2]


def test_one_forked_phone_answers_and_a_rejected_bye_gets_no_200(tmp_path):
    async def policy(request: Request) -> None:
        if request.in_dialog or request.method != "INVITE":
            request.reply(403)
        else:
            request.relay([target_for(f"sip:{name}@{BOB}".encode()) for name in "ab"])

    server = Server(World(tmp_path, policy=policy))
    steps = [
        step for step, _ in play_scenarios(ScenarioPlayer(server, "example.com"), ["1", "2"], [])
    ]
    assert steps.count("180 to the third call") == 1
    assert steps[-3:] == ["INVITE to 1", "INVITE to 2", "REGISTER with Expires 0"]
    call = steps[steps.index("first call") : steps.index("third call")]
    assert call == [
        "first call",
        "180 to the first call",
        "200 to the first call",
        "ACK",
        "BYE",
        "second call",
        "486 to the second call",
    ]


def test_in_dialog_request_uses_the_reversed_route_set_and_the_contact(tmp_path):
    server = Server(World(tmp_path))
    phones = ScenarioPlayer(server, "example.com")
    bye = phones.build_request(
        "BYE", "sip:a", BOB, "Record-Route: <sip:127.0.0.8>, <sip:127.0.0.7>"
    ).data
    up = bye.replace(b"BYE sip:a SIP/2.0", b"SIP/2.0 200 \xe4").replace(b":5060>", b":5060>;a=b")
    phones.send_in_dialog("BYE", "BYE", parse(up))
    assert re.findall(r"(?m)^(?:BYE|Route:) (\S+)", server.written[0]) == [
        *(f"sip:bob@{BOB}:5060", "<sip:127.0.0.7>", "<sip:127.0.0.8>")
    ]
    phones.record_step(
        "to 100", [CapturedDatagram("127.0.0.7", 5070, bye.replace(b"sip:a ", b"sip:100 "))]
    )
    assert phones.results[-1].start_lines == ["127.0.0.7:5070 < BYE sip:100"]
    phones.play_response_step("", parse(bye.replace(b"8>, ", b"8>\r\nRecord-Route: ")), "200 OK")
    assert re.findall(r"Record-Route: <sip:(.*)>", server.written[-1]) == ["127.0.0.8", "127.0.0.7"]
    assert summarize_start_line(up) == "200 \ufffd"
    assert not any(iter_invites([CapturedDatagram(BOB, PORT, bye)]))


def test_keepalives_are_not_messages(tmp_path):
    phones = ScenarioPlayer(Server(World(tmp_path)), "example.com")
    assert is_sip_message(phones.build_request("OPTIONS", "sip:example.com").data)
    assert not is_sip_message(b"\r\n\r\n")


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, setpriv: str) -> None:
    """Install a fake old server and a script that replaces the network namespace."""
    for name, text in {"opensips": "", "unshare": "", "setpriv": setpriv}.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


@pytest.mark.parametrize(
    ("stage", "seconds", "said"),
    [
        ("printf '%0600d: no network\\n' 0 >&2; exit 1", 60, "failed: 0{488}: no network"),
        ("exec sleep 600", 0, "did not finish within 0 s"),
    ],
)
def test_failed_or_hanging_comparison_is_reported(tmp_path, monkeypatch, stage, seconds, said):
    install(tmp_path, monkeypatch, stage)
    monkeypatch.setattr(comparison, "TIMEOUT_S", seconds)
    monkeypatch.setattr(comparison, "_prepare_sipherd", lambda *_: [])
    (tmp_path / "x.cfg").write_text("route { exit; }\n")
    with pytest.raises(SipherdError, match=f"^the comparison {said}$"):
        compare_servers(tmp_path / "x.cfg", {}, "opensips")


def test_sipherd_setup_failure_is_reported():
    with pytest.raises(SipherdError, match=r"^no room$"):
        _run(["sh", "-c", "cat >&2; exit 1"], "no room\n")
    with pytest.raises(SipherdError, match=r"^create failed$"):
        _run(["false", "db", "create", "-c", "sipherd.toml"])


def test_sipherd_gets_only_the_test_users_and_a_difference_exits_with_1(
    tmp_path, monkeypatch, capsys
):
    """A script that saves its input replaces the network namespace."""
    told = json.dumps({"opensips": [["first call", ["x"]]], "sipherd": [["first call", []]]})
    keeps = f'for last; do :; done; cd "${{last%/*}}"; echo "$@" > words; cp -r . {tmp_path}/kept'
    install(tmp_path, monkeypatch, f"{keeps}; echo '{told}' > told.json")
    (tmp_path / "x.cfg").write_text("""\
socket=udp:127.0.0.9:5070
socket=tcp:127.0.0.9:5070
alias=a.example
udp_workers=4
socket=tls:127.0.0.9:5071
modparam("tls_mgm", "certificate", "a.pem")
modparam("proto_hep", "hep_id", "[a]127.0.0.9:9060")
modparam("usrloc", "db_url", "mysql://a:b@127.0.0.9/c")
modparam("rtpengine", "rtpengine_sock", "udp:127.0.0.9:2223")
route { rtpengine_offer("codec-mask=all codec-transcode=PCMA"); $rU = NAME; t_relay(); }
""")
    assert command.run(tmp_path / "x.cfg", tmp_path / "new", ["NAME='7'"], "opensips") == 1
    assert capsys.readouterr().out.endswith("1 steps, 1 differ.\n")
    assert not (tmp_path / "new").exists()
    kept = tmp_path / "kept"
    theirs, ours = json.loads((kept / "plan.json").read_text())["commands"].values()
    folder = Path(ours[-1]).parent
    assert theirs[:3] == [f"{tmp_path}/opensips", "-f", f"{folder}/opensips.cfg"]
    assert ours[1:] == ["-m", "workers", "run", "-c", f"{folder}/sipherd.toml"]
    settings = tomllib.loads((kept / "sipherd.toml").read_text())
    assert settings.keys().isdisjoint(("media", "tls", "trace"))
    assert " unshare --map-root-user --net " in (kept / "words").read_text()
    assert "#!define NAME '7'\n" in (kept / "opensips.cfg").read_text()
    assert (settings["listen"], settings["workers"]) == ({"udp": ["127.0.0.9:5070"]}, {"udp": 1})
    assert settings["node"] == {"domains": ["a.example"], "runtime_dir": f"{folder}/var"}
    assert settings["storage"]["urls"] == [f"sqlite:///{folder}/sipherd.db"]
    assert '    pass\n    request.change_uri(user="7")\n' in (kept / "routing.py").read_text()
    with closing(sqlite3.connect(kept / "sipherd.db")) as database:
        users = database.execute("SELECT username, domain, ha1 FROM subscriber ORDER BY id")
        assert [*users] == [(n, "a.example", ha1_of(n, "a.example")) for n in ("alice", "bob")]


@pytest.fixture
def server(monkeypatch):
    """Yield a server socket, with a phone on another address at the same port."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
        made.bind(("127.77.0.1", 0))
        monkeypatch.setitem(NAMES, "127.77.0.9", "eve")
        given = {"EVE": "127.77.0.9", "NAMES": ["127.77.0.9"], "PORT": made.getsockname()[1]}
        for name, value in {**given, "QUIET_S": 0.02, "MAX_RECEIVE_S": 60}.items():
            monkeypatch.setattr(stage, name, value)
        yield made


def test_stage_reports_each_message_once_with_its_receiver(server, monkeypatch):
    here, eve, gateway = ((f"127.77.0.{n}", stage.PORT) for n in (1, 9, 50))
    with closing(stage.SimulatedNetwork(here, [here, gateway])) as world:
        one = ScenarioPlayer(world, "a").build_request("OPTIONS", "sip:1@a").data
        two = one.replace(b"Length: 0", b"Length: 60000") + b"x" * 60_000
        world.send(stage.EVE, one)
        assert server.recvfrom(999) == (one, eve)
        for data, to in ((b"\r\n\r\n", eve), (one, eve), (one, eve), (two, gateway)):
            server.sendto(data, to)
        assert sorted(world.collect_datagrams()) == [(*gateway, two), (*eve, one)]
        server.sendto(two, gateway)
        assert world.collect_datagrams() == []
        # a step ends even if messages keep arriving
        monkeypatch.setattr(stage, "MAX_RECEIVE_S", -1)
        server.sendto(one.replace(b"sip:1@", b"sip:3@"), eve)
        assert world.collect_datagrams() == []


@pytest.mark.parametrize("answers", [False, True])
def test_server_is_stopped_after_the_scenarios_or_its_failure_is_reported(
    server, tmp_path, monkeypatch, answers
):
    """A server is up once it sends anything; the real scenarios need a network namespace."""
    plan = {"host": "127.77.0.1", "port": stage.PORT, "places": [["127.77.0.50", stage.PORT]]}
    plan |= {"domain": "a", "numbers": ["1"], "methods": ["INFO"]}
    monkeypatch.setattr(
        stage, "play_scenarios", lambda p, *asked: [p.domain, *asked, len(p.network.seen)]
    )
    said = ScenarioPlayer(Server(World(tmp_path)), "a").build_request("OPTIONS", "sip:a").data
    (tmp_path / "said").write_bytes(said)
    up = "echo $$ > pid; sleep 600 & echo $! > child"
    up += f"; cat said > /dev/udp/127.77.0.50/{stage.PORT}; exec sleep 600"
    words = ["bash", "-c", up if answers else "echo a; echo b >&2"]
    told = stage.run_against_server(plan, words, tmp_path / "log")
    assert told == (["a", ["1"], ["INFO"], 1] if answers else "a / b")
    assert not (answers and Path("/proc", (tmp_path / "pid").read_text().strip()).exists())
    stage.SimulatedNetwork(server.getsockname(), []).close()  # the ports are free again
    if answers:
        assert server.recv(999).startswith(b"OPTIONS sip:a ")
        with suppress(ProcessLookupError):  # its child processes exit too
            child = os.pidfd_open(int((tmp_path / "child").read_text()))
            select.select([child], [], [])
            os.close(child)


def test_scenarios_run_even_if_the_server_ignores_the_probe(server, tmp_path, monkeypatch):
    plan = {"host": "127.77.0.1", "port": stage.PORT, "places": [], "domain": "a"}
    monkeypatch.setattr(stage, "play_scenarios", lambda *_: [])
    monkeypatch.setattr(stage, "START_TIMEOUT_S", 0)
    plan |= {"numbers": [], "methods": []}
    assert stage.run_against_server(plan, ["sleep", "600"], tmp_path / "log") == []
