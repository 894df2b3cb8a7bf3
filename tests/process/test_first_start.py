"""The first ./run serves in pure Python and switches to the compiled modules when built."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from loadtests.nodes.servers import DOMAIN
from loadtests.nodes.warm_start import ForkServerClient
from tests.process.exchange import CallDriver
from tests.process.sip_phone import options
from tests.support.servers.process_harness import SETTINGS, SOURCES, START_TIMEOUT_S, Server, wait_for
from workers.storage.setup import create_tables
from workers.system.pure_python import MODULE_PROVING_BUILD_IS_COMPLETE, PURE_PYTHON_ENV_VAR

ALWAYS_COMPILED = ("arena.", "datagram_calls.", "shared_code.", "socket_calls.")  # modules with no pure Python version
WAIT_TIMEOUT_S = 120.0  # allows loading the program twice on a busy machine

pytestmark = pytest.mark.compiled


def compiled() -> list[Path]:
    """Return all compiled modules, with `MODULE_PROVING_BUILD_IS_COMPLETE` at the end."""
    paths = [*SOURCES.glob("proxy/**/*.so"), *SOURCES.glob("workers/**/*.so")]
    last = f"{MODULE_PROVING_BUILD_IS_COMPLETE.replace('.', '/')}."
    return sorted(paths, key=lambda path: str(path.relative_to(SOURCES)).startswith(last))


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A copy of the sources with only the modules compiled before the first start."""
    directory = tmp_path / "clone"
    for package in ("proxy", "sipherd", "workers", "conf"):
        unwanted = shutil.ignore_patterns("*.so", "*.c")
        shutil.copytree(SOURCES / package, directory / package, ignore=unwanted)
    put(directory, [path for path in compiled() if path.name.startswith(ALWAYS_COMPILED)])
    return directory


def put(directory: Path, modules: list[Path]) -> None:
    for path in modules:
        destination = directory / path.relative_to(SOURCES)
        if not destination.exists():
            destination.symlink_to(path)


def start(server: Server, clone: Path, **environment: str) -> None:
    """Start the server as ./run does."""
    command = [sys.executable, "-m", "sipherd", "run", "-c", str(server.config_path)]
    variables = {**os.environ, "PYTHONPATH": str(clone), **environment}
    with server.log_path.open("wb") as log:
        server.process = subprocess.Popen(command, cwd=clone, stderr=log, env=variables)


def maps(server: Server) -> str:
    """Return the supervisor's memory map, which lists its loaded modules."""
    return Path(f"/proc/{server.pid}/maps").read_text()


def test_call_survives_switch_from_pure_to_compiled(make_server, clone):
    server = make_server(SETTINGS.replace("[node]", f'[node]\ndomains = ["{DOMAIN}"]'))
    *others, last = compiled()
    start(server, clone, **{PURE_PYTHON_ENV_VAR: "1"})
    wait_for(lambda: " running " in server.log, WAIT_TIMEOUT_S)
    with ExitStack() as stack:
        assert str(last) not in maps(server)
        exchange = CallDriver(server, stack)
        exchange.ring(2)
        put(clone, others)
        # it respawns while only some modules are compiled
        os.kill(server.workers()[0], signal.SIGKILL)
        exchange.ring(1)
        put(clone, [last])
        server.signal(signal.SIGUSR2)
        wait_for(lambda: " upgraded " in server.log, WAIT_TIMEOUT_S)
        exchange.finish()
        exchange.ring(1)
        exchange.finish()
    assert str(last) in maps(server)
    next(clone.glob(f"{MODULE_PROVING_BUILD_IS_COMPLETE.replace('.', '/')}.*.so")).unlink()
    server.signal(signal.SIGUSR2)
    wait_for(lambda: " upgrade refused " in server.log, WAIT_TIMEOUT_S)
    assert "the compiled modules are missing" in server.log, "only the first start may run uncompiled"
    assert server.stop() == 0


def test_uncompiled_server_refuses_to_start_by_default(make_server, clone):
    """The check also applies in a process that has preloaded the available modules."""
    server = make_server()
    put(clone, compiled()[:-1])
    (clone / "loadtests").symlink_to(SOURCES / "loadtests")
    starter = ForkServerClient({"PYTHONPATH": str(clone), "PYTHONSAFEPATH": "1"})
    arguments = ["-m", "sipherd", "run", "-c", str(server.config_path)]
    server.process = starter.start(arguments, server.log_path)
    assert server.wait(WAIT_TIMEOUT_S) == 1
    assert "the compiled modules are missing" in server.log
    starter.close()


def test_error_in_the_policy_reaches_stderr_although_the_log_is_a_file(make_server):
    server = make_server(f'{SETTINGS}file = "own.log"\n', "sip", "async def on_request(request): pass\n")
    assert server.launch().wait(WAIT_TIMEOUT_S) == 1
    assert server.log_path.read_text().count("on_request needs a decorator") == 1


@pytest.mark.parametrize("call", ["need_modules", "compile_modules || true"])
def test_failed_compilation_removes_built_marker(tmp_path, call):
    for directory in ("proxy", "workers", ".ci", ".venv/bin"):
        (tmp_path / directory).mkdir(parents=True)
    shutil.copy(SOURCES / ".ci/prepare", tmp_path / ".ci")
    (tmp_path / "setup.py").touch()
    built = tmp_path / ".venv/.built"
    built.write_text("what an earlier compilation left")
    python = tmp_path / ".venv/bin/python"  # fails to compile, but runs everything else
    python.write_text('#!/bin/sh\n[ "$1" != setup.py ]\n')
    python.chmod(0o755)
    subprocess.run(["bash", "-c", f"source .ci/prepare; {call}"], cwd=tmp_path, check=False)
    assert not built.exists()


# -- The very first request is already handled with the database's contents -----------------------


POLICY = """
import sipherd

@sipherd.on_every_request
async def route(request):
    request.reply(200, f"{request.is_for_us} {request.source_group}")
"""
DATABASE = """[storage]
urls = ["sqlite:///users.db"]
mode = "MODE"
"""
MODES = ("single-instance-no-db", "single-instance-sql-write-back")


def first_status_line(server: Server) -> bytes:
    """Send requests from before startup and return the first status line received."""
    request = options("x", "first", 5060).replace(b"sip:x@127.0.0.1", b"sip:x@example.net")
    with server.client() as client:
        client.settimeout(0.01)
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                client.send(request)
                return client.recv(4_096).split(b"\r\n")[0]
            except (ConnectionRefusedError, TimeoutError):
                continue
    raise AssertionError(server.log)


@pytest.mark.parametrize("mode", MODES)
def test_first_request_uses_domain_and_address_tables(make_server, mode):
    server = make_server(SETTINGS + DATABASE.replace("MODE", mode), "sip", POLICY)
    create_tables(f"sqlite:///{server.directory}/users.db")
    with closing(sqlite3.connect(server.directory / "users.db")) as database, database:
        database.execute("INSERT INTO domain (domain) VALUES ('example.net')")
        database.execute("INSERT INTO address (grp, ip, mask) VALUES (7, '127.0.0.0', 8)")
    server.launch()
    assert first_status_line(server) == b"SIP/2.0 200 True 7"


def test_unreachable_database_does_not_delay_startup(make_server):
    unreachable = DATABASE.replace("sqlite:///users.db", "mysql://x:y@127.0.0.1:1/x")
    server = make_server(SETTINGS + unreachable.replace("MODE", MODES[0]), "sip", POLICY)
    server.launch()
    assert first_status_line(server) == b"SIP/2.0 503 Service Unavailable", "the tables are unread"
    assert "serving before the database is fully loaded" not in server.log


@pytest.mark.parametrize("relay_responds", [True, False])
def test_worker_that_waits_for_the_database_reads_the_relay(make_server, relay_responds):
    with socket.create_server(("127.0.0.1", 0)) as database, socket.socket(type=socket.SOCK_DGRAM) as relay:
        relay.bind(("127.0.0.1", 0))
        relay.settimeout(START_TIMEOUT_S)
        silent = DATABASE.replace("sqlite:///users.db", f"mysql://x:y@127.0.0.1:{database.getsockname()[1]}/x")
        media = f'[media]\nrtpengine = ["127.0.0.1:{relay.getsockname()[1]}"]\n'
        server = make_server(SETTINGS + media + silent.replace("MODE", MODES[0]), "sip", POLICY)
        server.launch()
        cookies = set()
        while len(cookies) < 4:  # a ping is sent every second
            ping, source = relay.recvfrom(1_000)
            cookies.add(cookie := ping.split()[0])
            if relay_responds:
                relay.sendto(cookie + b" d6:result4:ponge", source)
        assert ("media relay is down" not in server.log) == relay_responds, server.log
