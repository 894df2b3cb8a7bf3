"""SIGHUP applies a new configuration revision in all processes or none, without loss."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from proxy.errors import ExitStatus
from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, SOURCES, WAIT_TIMEOUT_S, Server, ServerFactory, wait_for
from tests.support.sizes import sized

RELOADS = sized(4, full=8)  # tests/e2e/test_endurance.py runs more, with calls

POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    if request.uri.user == "slow":
        await request.sleep(1.0)
    request.reply(STATUS)
"""
SELF_TESTING_POLICY = (
    POLICY
    + """

def self_test():
    assert STATUS != 299, "299 is not for us"
"""
)

# The real worker requires the compiled modules.
pytestmark = pytest.mark.compiled


def policy_server(make_server: ServerFactory) -> Server:
    return make_server(SETTINGS, "sip", SELF_TESTING_POLICY.replace("STATUS", "210")).start()


@pytest.fixture(scope="module")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A server shared by all tests whose reloads must change nothing."""
    server = Server(tmp_path_factory.mktemp("steady"), SETTINGS, "sip", POLICY)
    write(server, 210)
    yield server.start()
    server.cleanup()


def write(server: Server, status: int, text: str = SELF_TESTING_POLICY) -> None:
    (server.directory / "policy.py").write_text(text.replace("STATUS", str(status)))


def reload(server: Server) -> str:
    """Send SIGHUP, wait for the outcome, and return the new log output."""
    before, earlier_log = reload_count(server), server.log
    server.signal(signal.SIGHUP)
    wait_for(lambda: reload_count(server) > before)
    return server.log.removeprefix(earlier_log)


def reload_count(server: Server) -> int:
    statistics = server.ctl("get_statistics", "reloads", "reloads_refused")
    return sum(statistics.values())


def status_of(phone: OptionsPhone, call_id: str, user: str = "any") -> int:
    """Return the final status of an OPTIONS, retransmitting in case a worker crashes."""

    def receive_response() -> ReceivedSipMessage | None:
        phone.send_options(user, call_id)
        return phone.receive_matching(lambda packet: packet.get("call-id") == call_id and packet.status >= 200, 1.0)

    return wait_for(receive_response).status


def test_new_policy_and_settings_apply_to_all_processes(make_server):
    server = policy_server(make_server)
    assert server.revisions() == {1}
    with OptionsPhone(server) as phone:
        assert status_of(phone, "a") == 210
        write(server, 220)
        server.config_path.write_text(server.config_path.read_text() + "[registrar]\nmax_expires = 3600\n")
        reload(server)
        wait_for(lambda: server.revisions() == {2})
        assert {status_of(phone, f"b{number}") for number in range(20)} == {220}
    assert "reloaded edition=2 changed=registrar.max_expires,policy" in server.log


def run_reload_command(server: Server) -> tuple[int, str, str]:
    argv = [sys.executable, "-m", "sipherd", "reload", "-c", str(server.config_path)]
    ran = subprocess.run(argv, cwd=SOURCES, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S)
    return ran.returncode, ran.stdout, ran.stderr


def test_reload_command_reports_the_outcome(make_server):
    server = policy_server(make_server)
    good = server.config_path.read_text()
    server.config_path.write_text(good + "[registrar]\nmax_expires = 3600\n")
    assert run_reload_command(server) == (0, "reloaded, changed: registrar.max_expires\n", "")
    assert run_reload_command(server) == (0, "reloaded, changed: nothing\n", "")
    server.config_path.write_text(good + "[registrar]\nmax_expires = 0\nmin = 1\n")
    status, output, reasons = run_reload_command(server)
    assert (status, output) == (1, "")
    first, second, last = reasons.splitlines()
    assert "[registrar] max_expires must be at least" in first
    assert "unknown setting [registrar] min" in second
    assert last == "Nothing has changed."
    wait_for(lambda: server.revisions() == {3})  # each process applies it in its next iteration
    server.stop()
    assert run_reload_command(server)[0] == ExitStatus.NOT_RUNNING


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("not toml", "invalid TOML"),
        ("[node]\nid = 5\n", "[node] id cannot be changed while the server is running"),
        ("[registrar]\nmin_expires = 9999\n", "needs min_expires"),
    ],
)
def test_invalid_settings_are_rejected_with_reason(shared_server, case, reason):
    (before,), good = shared_server.revisions(), shared_server.config_path.read_text()
    shared_server.config_path.write_text(good.replace('[node]\nruntime_dir = "var"\n', case) + "")
    if "[node]" in case:
        shared_server.config_path.write_text(good.replace("[node]\n", case))
    elif "[registrar]" in case:
        shared_server.config_path.write_text(good + case)
    assert reason in reload(shared_server)
    assert shared_server.revisions() == {before}
    shared_server.config_path.write_text(good)
    reload(shared_server)
    wait_for(lambda: shared_server.revisions() == {before + 1})


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("def route(", "not valid Python"),
        ("async def on_request(request): pass", "Porting a policy of the first API"),
        ("1 / 0", "ZeroDivisionError"),
        ("import sys\nsys.exit(3)", "SystemExit"),
        ("import os\nos._exit(3)", "exit status 3"),
        ("import os\nos.kill(os.getpid(), 9)", "SIGKILL"),
        (SELF_TESTING_POLICY.replace("STATUS", "299"), "299 is not for us"),
        ("x = 1", "no handler"),
    ],
)
def test_invalid_policy_is_rejected_with_reason(shared_server, text, reason):
    before = shared_server.revisions()
    write(shared_server, 0, text)
    assert reason in reload(shared_server)
    with OptionsPhone(shared_server) as phone:
        # A replacement worker uses the current revision, not the broken file.
        for pid in shared_server.workers():
            os.kill(pid, signal.SIGKILL)
        wait_for(lambda: phone.is_answered("z", 0.2) or phone.send_options("any", "z"))
        assert {status_of(phone, f"c{number}") for number in range(20)} == {210}
    assert shared_server.revisions() == before


def test_pending_request_finishes_with_old_policy(make_server):
    server = policy_server(make_server)
    with OptionsPhone(server) as phone, OptionsPhone(server) as other:
        for number in range(10):
            phone.send_options("slow", f"s{number}")
        wait_for(lambda: server.ctl("get_statistics", "rcv_requests")["core:rcv_requests"] >= 10)
        write(server, 220)
        reload(server)
        wait_for(lambda: server.revisions() == {2})
        assert status_of(other, "new") == 220
        assert {phone.receive_final_response().status for _ in range(10)} == {210}


BLOCKING_POLICY = """
import pathlib, time, prometheus_client, setproctitle, sipherd

LOOKUPS = prometheus_client.Counter("lookups", "A second one with this name is an error")
gate = pathlib.Path(__file__).with_name("gate")
while "udp worker" in setproctitle.getproctitle() and gate.exists():
    assert not gate.read_text()
    time.sleep(0.01)

@sipherd.on_every_request
async def route(request):
    request.reply(STATUS)
"""


def test_old_workers_serve_while_new_ones_load_the_policy(make_server):
    server = make_server(SETTINGS, "sip", BLOCKING_POLICY.replace("STATUS", "210")).start()
    gate = server.directory / "gate"
    write(server, 220, BLOCKING_POLICY)
    with OptionsPhone(server) as phone:
        for count, (open_gate, status) in enumerate([(lambda: gate.write_text("fail"), 210), (gate.unlink, 220)], 1):
            gate.write_text("")
            server.signal(signal.SIGHUP)
            wait_for(lambda count=count: server.log.count("workers starting") == count)
            assert {status_of(phone, f"during{count}-{number}") for number in range(10)} == {210}
            open_gate()
            wait_for(lambda count=count: reload_count(server) == count)
            assert {status_of(phone, f"after{count}-{number}") for number in range(10)} == {status}
    assert "new workers: udp worker" in server.log


RING_TIMEOUT_POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.create_dialog()
    await request.relay(request.lookup(), timeout=6)
    request.reply(486)
"""


def test_call_of_a_replaced_worker_that_crashes_still_times_out(make_server):
    settings = SETTINGS.replace("[node]", '[node]\ndomains = ["example.com"]') + "[dialog]\nenabled = true\n"
    server = make_server(settings, "sip", RING_TIMEOUT_POLICY).start()
    address, old_workers = ("127.0.0.1", server.port), server.workers()
    with Phone("alice", address) as alice, Phone("bob", address) as bob:
        bob.register()
        alice.send(alice.build_invite("bob"))
        bob.respond(bob.expect(method="INVITE"), 180, "Ringing")
        alice.expect(180)
        reload(server)
        for pid in old_workers:
            os.kill(pid, signal.SIGKILL)
        assert alice.receive_matching(lambda message: message.status == 486, WAIT_TIMEOUT_S)


def test_reloads_under_load_lose_nothing(make_server):
    server = policy_server(make_server)
    good = 0
    with OptionsPhone(server) as phone:
        for number in range(RELOADS):
            broken = number % 3 == 2
            good += not broken
            write(server, 210, "1 / 0" if broken else SELF_TESTING_POLICY)
            before = reload_count(server)
            server.signal(signal.SIGHUP)
            rounds = 0
            while reload_count(server) == before:
                rounds += 1
                sent = {f"l{number}-{rounds}-{index}" for index in range(50)}
                for call_id in sent:
                    phone.send_options("any", call_id)
                assert phone.are_answered(sent, WAIT_TIMEOUT_S), "a message was lost"
        wait_for(lambda: server.revisions() == {good + 1})
    statistics = server.ctl("get_statistics", "reloads", "reloads_refused")
    assert statistics == {"sipherd:reloads": good, "sipherd:reloads_refused": RELOADS - good}


def test_signals_during_reload_are_coalesced(make_server):
    server = policy_server(make_server)
    for _ in range(50):
        server.signal(signal.SIGHUP)
    wait_for(lambda: min(server.revisions()) >= 2)
    before = reload_count(server)
    write(server, 230)
    server.signal(signal.SIGHUP)
    wait_for(lambda: reload_count(server) > before)
    with OptionsPhone(server) as phone:
        wait_for(lambda: status_of(phone, "last") == 230)
    assert server.poll_exit_status() is None


def test_sigusr1_reopens_the_log(make_server):
    server = make_server(SETTINGS + 'file = "log"\n', "sip")
    log = server.directory / "log"
    server.launch()
    wait_for(lambda: log.exists() and " running " in log.read_text())
    log.rename(server.directory / "log.1")
    server.signal(signal.SIGUSR1)
    wait_for(lambda: log.exists() and "log reopened" in log.read_text())
