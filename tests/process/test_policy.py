"""Runaway policies: a hung worker is detected and replaced while the others keep serving."""

from __future__ import annotations

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.process.sip_phone import OptionsPhone, options
from tests.support.policy_text import EVERY_REQUEST
from tests.support.servers.process_harness import SETTINGS, WAIT_TIMEOUT_S, Server, ServerFactory, is_alive, wait_for

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    while request.uri.user == "maze":
        pass
    request.reply(200)
"""

# The real worker requires the compiled modules.
pytestmark = pytest.mark.compiled


def test_looping_policy_hangs_only_one_worker(make_server: ServerFactory) -> None:
    settings = SETTINGS.replace("hang_seconds = 120", "hang_seconds = 3")
    server = make_server(settings, "sip", POLICY).start()
    before = server.workers()
    with ExitStack() as stack:
        phones = [stack.enter_context(OptionsPhone(server)) for _ in range(8)]
        server.signal(signal.SIGSTOP)  # no hang detection, however long the other workers take
        phones[0].send_options("maze", "lost")
        wait_for(lambda: busy(server))
        # Requests that reach or belong to the hung worker must wait for its replacement.
        for number in range(40):
            phones[number % 8].send_options("known", str(number))
        served: list[bytes] = []

        def others_serve() -> bool:
            served.extend(filter(None, (phone.receive_raw(0) for phone in phones)))
            return len(served) >= 5

        wait_for(others_serve)
        assert "process hangs" not in server.log
        server.signal(signal.SIGCONT)
        wait_for(lambda: "process hangs" in server.log)
        wait_for(lambda: set(server.workers()) != set(before))
        (replaced,) = set(before) - set(server.workers())
        wait_for(lambda: not is_alive(replaced))
        for number in range(40, 80):
            phones[number % 8].send_options("known", str(number))
            assert phones[number % 8].is_answered(str(number), WAIT_TIMEOUT_S), number
    assert server.ctl("get_statistics", "hangs") == {"sipherd:hangs": 1}
    assert "in route" in server.log  # the stack dump shows where it hung
    assert server.poll_exit_status() is None


def test_policy_with_unawaited_authorize_does_not_start(make_server: ServerFactory) -> None:
    server = make_server(SETTINGS.replace("[log]", '[routing]\nscript = "policy.py"\n[log]'), "sip")
    script = server.directory / "policy.py"
    script.write_text(f"{EVERY_REQUEST}    if request.authorize():\n        request.save()\n")
    assert server.launch().wait() == 1
    assert f"{script}:4: request.authorize() is never awaited" in server.log


def test_start_rejects_every_error_that_check_reports(make_server: ServerFactory) -> None:
    server = make_server(SETTINGS.replace("[log]", '[routing]\nscript = "policy.py"\n[log]'), "sip")
    script = server.directory / "policy.py"
    script.write_text(
        "import sipherd\n@sipherd.on_request('INVTE')\nasync def call(request):\n"
        "    await request.relay_to('north')\n    nothing()\n"
    )
    assert server.launch().wait() == 1
    assert [line for line in (2, 4, 5) if f"{script}:{line}: " not in server.log] == []


def test_start_rejects_a_policy_of_the_first_api(make_server: ServerFactory) -> None:
    server = make_server(SETTINGS, "sip", "async def on_request(request):\n    request.relay()\n")
    assert server.launch().wait() == 1
    assert "Porting a policy of the first API" in server.log


def busy(server: Server) -> bool:
    """Return True once the server has received a request."""
    return bool(server.ctl("get_statistics", "rcv_requests")["core:rcv_requests"])


RUNAWAY_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.uri.user == "labour":
        import os
        while not os.path.exists("ENOUGH"):
            pass
    if request.uri.user == "leak":
        globals().setdefault("leaked", []).append(bytes(30_000_000))
    if request.uri.user == "hoard":
        kept = []
        while True:
            kept.append(bytearray(1_000_000))
    request.reply(200)
"""


def test_slow_policy_is_logged_with_its_stack(make_server: ServerFactory, tmp_path: Path) -> None:
    settings = SETTINGS.replace("hang_seconds = 120", "hang_seconds = 30\nslow_seconds = 0.5")
    enough = tmp_path / "enough"
    server = make_server(settings, "sip", RUNAWAY_POLICY.replace("ENOUGH", str(enough))).start()
    before = server.workers()
    with OptionsPhone(server) as phone:
        phone.send_options("labour", "1")
        wait_for(lambda: "process is slow" in server.log and "in route" in server.log)
        enough.touch()
        assert phone.is_answered("1", WAIT_TIMEOUT_S)
    assert server.workers() == before
    assert server.ctl("get_statistics", "slow_turns") == {"sipherd:slow_turns": 1}


def test_policy_out_of_memory_fails_only_its_request_unless_it_has_leaked(make_server: ServerFactory) -> None:
    settings = SETTINGS.replace("hang_seconds = 120", "hang_seconds = 30\nmemory_mb = 256")
    server = make_server(settings, "sip", RUNAWAY_POLICY).start()
    before = server.workers()
    with OptionsPhone(server) as phone:
        for number in range(3):
            phone.send_options("hoard", f"h{number}")
            assert phone.is_answered(f"h{number}", WAIT_TIMEOUT_S)
        phone.send_options("known", "2")
        assert phone.is_answered("2", WAIT_TIMEOUT_S)
    assert server.ctl("get_statistics", "policy_errors") == {"sipherd:policy_errors": 3}
    wait_for(lambda: "MemoryError" in server.log)
    assert server.workers() == before
    with OptionsPhone(server) as phone:
        for number in range(20):
            phone.send_options("leak", f"l{number}")
    wait_for(
        lambda: "out of memory" in server.log and len(server.workers()) == len(before) and server.workers() != before
    )


OUTBOUND_POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    request.relay("sip:bob@127.0.0.1:9")
"""


def test_unsendable_request_gets_immediate_response(make_server: ServerFactory) -> None:
    server = make_server(SETTINGS, "sip", OUTBOUND_POLICY).start()
    with OptionsPhone(server) as phone:
        for number in range(10):
            message = options("bob", f"large{number}", phone.port)
            # too large for a datagram once the proxy's Via is added
            body = b"x" * (65_490 - len(message))
            announced = b"Content-Length: %d" % len(body)
            phone.send(message.replace(b"Content-Length: 0", announced) + body)
            assert phone.is_answered(f"large{number}", WAIT_TIMEOUT_S), "the response must not wait for timer F"
