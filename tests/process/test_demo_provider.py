"""The provider of `sipherd demo --keep`: its calls end as their kinds say, it survives failovers, and it cleans up."""

import asyncio
import base64
import os
import re
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from loadtests.nodes.servers import wait_for
from sipherd.demo import population
from sipherd.demo.account_phone import AccountPhone
from sipherd.demo.configuration import DATABASE_FILE
from sipherd.demo.traffic import CALL_KINDS
from tests.support.servers.demo_provider import running_provider
from tests.support.servers.process_harness import SOURCES

pytestmark = pytest.mark.slow

FAILURES = {  # the caller's response and the CDR's cause; all other kinds are answered
    "fraud": ("403 Spending cap reached", "spending_cap"),
    "unanswered": ("487 Request Terminated", "cancelled"),
    "busy": ("486 Busy Here", "busy"),
    "carrier rejection": ("404 Not Found", "unknown_number"),
    "misdialled": ("404 Not Found", "invalid_number"),
    "barred": ("403 Number barred", "barred_number"),
    "suspended": ("403 Account suspended", None),  # it gets no CDR
}


@pytest.fixture(scope="module", params=[False, True], ids=["node", "pair"])
def provider(request, tmp_path_factory):
    with running_provider(tmp_path_factory.mktemp("provider"), is_pair=request.param) as running:
        if request.param:
            running.run(running.installation.move_address())
            running.run(running.installation.restart_standby())
        yield running


@pytest.fixture(scope="module")
def calls(provider):
    return provider.place_one_of_each()


@pytest.fixture(scope="module")
def cdrs(provider, calls):
    by_call_id = {cdr["call_id"]: cdr for cdr in provider.installation.read_cdrs()}
    return {kind: by_call_id[call.call_id] for kind, call in calls.items() if call.call_id in by_call_id}


def test_each_call_ends_as_its_kind_says(calls, cdrs):
    causes = {kind: cdr.get("cause", "") for kind, cdr in cdrs.items()}
    results = {kind: (call.status, causes.get(kind)) for kind, call in calls.items()}
    assert results == dict.fromkeys(CALL_KINDS, ("200 OK", "")) | FAILURES


def test_calls_take_their_routes(cdrs):
    assert sorted(cdrs["carrier failover"]["gateways"].split()) == ["north", "south"]
    assert (cdrs["international"]["gateways"], cdrs["international"]["price_per_minute"]) == ("south", "0.018")
    assert cdrs["do not disturb"]["gateways"] == cdrs["offline"]["gateways"] == "voicemail"
    assert cdrs["forwarded"]["billed_to"] == population.FORWARDED_LINE.aor
    assert cdrs["hunt group"]["setup_time"] > 5
    assert {cdr["hung_up"] for cdr in cdrs.values() if cdr["duration"]} == {"caller", "callee"}


def test_relay_measures_the_poor_line(provider, cdrs):
    if not provider.installation.setup.rtpengine:
        pytest.skip("needs rtpengine")
    assert cdrs["poor line"]["media"]["caller"]["lost_percent"] > 0
    assert cdrs["outgoing"]["media"]["caller"]["lost_percent"] == 0


@pytest.mark.usefixtures("calls")
def test_only_the_fraud_needs_attention(provider):
    [warning] = provider.installation.active.send_command("warnings")["Warnings"]
    assert warning.startswith(f"{population.DEFRAUDED_LINE.aor} has reached its spending cap")


def test_change_log_has_three_interfaces(provider):
    with closing(sqlite3.connect(provider.installation.active.directory / DATABASE_FILE)) as database:
        operators = dict(database.execute("SELECT interface, operator FROM sipherd_changes"))
    assert (operators["api"], operators["sip"]) == ("portal", "policy")
    assert "cli" in operators


def read_until_prompt(demo: subprocess.Popen) -> str:
    lines = []
    for line in demo.stdout:
        lines.append(line)
        if line.startswith("Press Enter"):
            return "".join(lines)
    raise AssertionError("".join(lines) + demo.stderr.read())


async def call_through_failover(demo: subprocess.Popen, printed: str) -> str:
    """Use the printed account as a softphone would, and return what the demo prints after Enter."""
    user, host, port, password = re.search(r"sip:(\w+)@([\d.]+):(\d+) .* password (\w+)", printed).groups()
    with closing(AccountPhone(user, f"{host}:{port}", password, (host, int(port)), "softphone")) as phone:
        await phone.open_socket("127.0.0.1")
        assert await phone.register(), phone.last_failure
        leg = await phone.call(re.search(r"dial (\d+)", printed)[1])
        assert leg, phone.last_failure
        await asyncio.sleep(1)  # so that the standby has the call
        print(file=demo.stdin, flush=True)
        printed = await asyncio.to_thread(read_until_prompt, demo)
        moved_at = time.monotonic()
        async with asyncio.timeout(30):
            while phone.calls[leg.call_id].last_packet_at < moved_at:
                await asyncio.sleep(0.05)
        assert await phone.hang_up(leg), phone.last_failure
    return printed


def assert_can_log_in(printed: str) -> None:
    address, path = re.search(r"Console +http://([\d.:]+)(\S+)", printed).groups()
    with closing(HTTPConnection(address)) as connection:
        connection.request("GET", path)
        assert connection.getresponse().getheader("Set-Cookie")
    credentials = base64.b64encode(":".join(re.search(r"(admin) +(\w+)", printed).groups()).encode()).decode()
    with closing(HTTPConnection(address)) as connection:
        headers = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        connection.request("POST", "/mi", '{"jsonrpc": "2.0", "id": 1, "method": "uptime"}', headers)
        assert b'"result"' in connection.getresponse().read()


def list_session_processes(session: int) -> list[str]:
    """Return the names of the processes of a session, except zombies."""
    names = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            name, _, rest = path.read_text().rpartition(") ")
            state, _, _, process_session = rest.split()[:4]
            names += [name] if int(process_session) == session and state != "Z" else []
    return names


def test_kept_demo_survives_failovers_and_ctrl_c_leaves_nothing(tmp_path):
    # A shell's background job ignores SIGINT, and `./test --all` runs this test in one.
    command = ["env", "--default-signal=INT", sys.executable, "-m", "sipherd", "demo", "--keep"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=SOURCES, env=environment, text=True, start_new_session=True, **pipes) as demo:
        try:
            printed = read_until_prompt(demo)
            assert_can_log_in(printed)
            for survivor in (1, 2):
                printed = asyncio.run(call_through_failover(demo, printed))
                assert f"Press Enter to kill node {survivor}" in printed
                assert_can_log_in(printed)
            assert len(list_session_processes(demo.pid)) > 2
            os.killpg(demo.pid, signal.SIGINT)  # as a terminal does
            assert (demo.communicate(timeout=60)[1], demo.returncode) == ("", 0)
        finally:
            demo.kill()
    wait_for(lambda: not list_session_processes(demo.pid))  # a killed process exits only once it is scheduled
    assert not list(tmp_path.iterdir())
