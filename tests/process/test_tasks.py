"""Tasks in a real server: results, isolation of faults, limits, reloads and upgrades."""

from __future__ import annotations

import gzip
import os
import signal
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from uuid import uuid4

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.machine.processes import process_title, process_tree_pids
from loadtests.nodes.installed_versions import InstalledSipherdVersions
from tests.process.sip_phone import options
from tests.support.policy_text import EVERY_REQUEST
from tests.support.servers.process_harness import SETTINGS, Server, is_alive, wait_for

pytestmark = pytest.mark.compiled

POLICY = """
import asyncio, ctypes, dataclasses, os, pathlib, re, resource, sys, time
import sipherd

VERSION = 1
HERE = pathlib.Path(__file__).parent
leaked = []

@dataclasses.dataclass
class Route:
    version: int

def leak_files():
    resource.setrlimit(resource.RLIMIT_NOFILE, (50, 50))
    while True:
        leaked.append(open(__file__))

FAULTS = {
    "none": lambda: None,
    "raise": lambda: 1 / 0,
    "exit": sys.exit,
    "crash": lambda: ctypes.string_at(0),
    "block": lambda: time.sleep(600),
    "leak": lambda: leaked.append(b"x" * 5_000_000),
    "exhaust": lambda: bytes(1 << 32),
    "files": leak_files,
}

@sipherd.task(timeout=1)
async def on_loop(fault):
    await asyncio.sleep(600) if fault == "wait" else FAULTS[fault]()
    return os.getpid()

@sipherd.task(timeout=1)
def in_thread(fault):
    FAULTS[fault]()
    return os.getpid()

@sipherd.task(timeout=200)
async def gate(name):
    with open(HERE / "entered", "a") as file:
        print(name, file=file)
    while not (HERE / name).exists():
        await asyncio.sleep(0.05)
    return await double(name)

@sipherd.task(timeout=30)
def double(value):
    import carrier_sdk
    return Route(VERSION) if isinstance(value, Route) else value * 2

async def version(gate_name):
    await gate(gate_name)
    return f"{VERSION} {await double(Route(0)) == Route(VERSION)}"

async def size(count):
    return len(await double(bytes(int(count))))

async def burst(count):
    return [await call for call in [double(n) for n in range(int(count))]][-1]

async def unawaited(name):
    gate(name)

@sipherd.on_request("OPTIONS")
async def handle(request):
    name, _, argument = request.uri.user.partition(".")
    try:
        request.reply(200, str(await globals()[name](argument)) if name else "OK")
    except sipherd.TaskError as error:
        request.reply(200, error.reason)
"""
# fault: (what its caller may get, whether the process is replaced)
FAULTS = {
    "raise": ({"exception"}, False),
    "exit": ({"exception"}, False),
    "crash": ({"crash"}, True),
    "block": ({"timeout"}, True),
    "exhaust": ({"exception"}, True),
    "files": ({"exception"}, True),
}


def create_server(make_server, policy: str = POLICY, settings: str = "") -> Server:
    server = make_server(SETTINGS + settings, "sip", policy)
    (server.directory / "site-packages").mkdir()
    for name in ("site-packages/carrier_sdk.py", "open", "entered"):
        (server.directory / name).touch()
    return server


def ask(server: Server, user: str) -> str:
    with server.client() as client:
        client.settimeout(200)
        client.send(options(user, uuid4().hex, client.getsockname()[1]))
        return client.recv(4_096).partition(b"\r\n")[0].decode().removeprefix("SIP/2.0 200 ")


def task_processes(server: Server) -> dict[int, str]:
    titles = {pid: process_title(pid) for pid in process_tree_pids(server.pid)}
    return {pid: title for pid, title in titles.items() if title.startswith("sipherd: task")}


def entries(server: Server, gate: str) -> int:
    return (server.directory / "entered").read_text().split().count(gate)


def send_signal(server: Server, number: signal.Signals, outcome: str) -> None:
    before = server.log.count(outcome)
    server.signal(number)
    wait_for(lambda: server.log.count(outcome) > before, 120)


@contextmanager
def undisturbed_calls(server: Server, version: int) -> Iterator[None]:
    """Assert that one call that lasts for the whole block succeeds, and so do short calls all along."""
    gate, is_over = uuid4().hex, threading.Event()

    def call_repeatedly() -> None:
        while not is_over.wait(0.05):
            assert ask(server, "version.open").endswith(" True")

    with ThreadPoolExecutor() as pool:
        long_call, short_calls = pool.submit(ask, server, f"version.{gate}"), pool.submit(call_repeatedly)
        try:
            wait_for(lambda: entries(server, gate))
            yield
        finally:
            is_over.set()
            (server.directory / gate).touch()
        short_calls.result()
        assert long_call.result() == f"{version} True"


def test_fault_fails_only_its_callers(make_server):
    port = find_free_port()
    settings = f'[tasks]\nmemory_mb = 20\n[metrics]\nlisten = "127.0.0.1:{port}"\n'
    server = create_server(make_server, settings=settings).start()

    def wait_for_process(task: str, other_than: str) -> str:
        return wait_for(lambda: (pid := ask(server, f"{task}.none")).isdigit() and pid != other_than and pid)

    def leak_until_replaced(task: str) -> None:
        """Leak in steps, because touching 30 MB of new memory at once can outlast the task's timeout."""
        pid = wait_for_process(task, "")
        results = [ask(server, f"{task}.leak") for _ in range(6)]
        assert results[0] == pid
        assert all(map(str.isdigit, results)), results
        wait_for_process(task, pid)
        wait_for(lambda: not is_alive(int(pid)))

    def provoke(task: str, faults: dict[str, tuple[set[str], bool]]) -> None:
        for fault, (reasons, is_replaced) in faults.items():
            pid = wait_for_process(task, "")
            assert ask(server, f"{task}.{fault}") in reasons, fault
            assert (wait_for_process(task, pid if is_replaced else "") != pid) == is_replaced, fault
            wait_for(lambda pid=pid, is_replaced=is_replaced: is_alive(int(pid)) != is_replaced)
        leak_until_replaced(task)

    workers = server.workers()
    with undisturbed_calls(server, 1), ThreadPoolExecutor() as pool:
        list(pool.map(provoke, ("in_thread", "on_loop"), (FAULTS, {"wait": ({"timeout"}, False), **FAULTS})))
    assert server.workers() == workers
    assert all(text in server.log for text in ("lambda: 1 / 0", "Segmentation fault", "task process hangs"))
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        metrics = response.read().decode()
    assert 'sipherd_task_failures_total{reason="exception",task="in_thread"} 4.0' in metrics
    assert 'sipherd_task_restarts_total{task="on_loop"} 5.0' in metrics
    calls = len((server.directory / "entered").read_text().split())
    assert f'sipherd_task_seconds_count{{task="gate"}} {calls}.0' in metrics


def test_limits_and_recovery_from_kills(make_server):
    server = create_server(make_server, settings="[tasks]\nat_once = 10\n").start()
    assert [ask(server, f"size.{n}000000") for n in (2, 3, 5)] == ["4000000", "too_large", "too_large"]
    assert [ask(server, f"burst.{n}") for n in (10, 11)] == ["18", "queue_full"]
    for _ in range(12):  # most reach a worker that does not own their Call-ID
        assert ask(server, "unawaited.open") == "None"
    wait_for(lambda: entries(server, "open") >= 12)
    before = task_processes(server)
    assert sorted(before.values())[-2:] == ["sipherd: task on_loop", "sipherd: tasks"]
    for pid in (next(iter(before)), server.workers()[0]):
        os.kill(pid, signal.SIGKILL)
    wait_for(lambda: len(task_processes(server).keys() - before.keys()) == len(before) == 5)
    assert {ask(server, "size.1") for _ in range(12)} == {"2"}
    assert entries(server, "open") == 12
    last = task_processes(server)
    assert server.stop() == 0
    wait_for(lambda: not any(map(is_alive, last)))


def test_reload_adds_replaces_and_removes_tasks(make_server):
    without_tasks = f"{EVERY_REQUEST}    request.reply(200)\n"
    server = create_server(make_server, without_tasks).start()

    def reload(policy: str, outcome: str = " reloaded ") -> None:
        (server.directory / "policy.py").write_text(policy)
        send_signal(server, signal.SIGHUP, outcome)

    def wait_for_version(version: int) -> None:
        wait_for(lambda: {ask(server, "version.open") for _ in range(20)} == {f"{version} True"})

    assert not task_processes(server)
    reload(POLICY)
    wait_for_version(1)
    assert {row["PID"]: f"sipherd: {row['Type']}" for row in server.ctl("ps")["Tasks"]} == task_processes(server)
    with undisturbed_calls(server, 1):
        reload(POLICY + "assert 'sipherd: task' not in open('/proc/self/cmdline').read()", "reload refused")
        for version in (2, 3, 4):
            reload(POLICY.replace("VERSION = 1", f"VERSION = {version}"))
        wait_for_version(4)
    reload(without_tasks)
    wait_for(lambda: not task_processes(server), 60)


def test_upgrade_replaces_tasks_and_needs_their_libraries(make_server, tmp_path):
    (tmp_path / "programs").mkdir()
    programs, server = InstalledSipherdVersions(tmp_path / "programs"), create_server(make_server)
    programs.install("1")
    server.program = programs.current_symlink
    server.start()
    programs.install("2")
    library = server.directory / "site-packages/carrier_sdk.py"
    assert ask(server, "version.open") == "1 True"
    with undisturbed_calls(server, 1):
        library.unlink()
        send_signal(server, signal.SIGUSR2, "upgrade refused")
        assert "The policy imports carrier_sdk" in server.log
        library.touch()
        (server.directory / "policy.py").write_text(POLICY.replace("VERSION = 1", "VERSION = 2"))
        send_signal(server, signal.SIGUSR2, " upgraded ")
        assert ask(server, "version.open") == "2 True"


CLEAN_UP = """
import atexit, functools, gzip, logging, threading

@functools.cache
def journal():
    file = gzip.open(HERE / f"journal-{os.getpid()}", "wt")
    atexit.register(file.write, "atexit")
    threading.Thread(target=lambda: (threading.main_thread().join(), file.write("thread ")), daemon=False).start()
    return file

@sipherd.resource
async def client():
    yield journal()
    await asyncio.sleep(0.01)
    journal().write("closed ")

@sipherd.task(timeout=200)
async def record(seconds):
    file = await client()
    logging.info("sleeps for\\n%s", seconds)
    await asyncio.sleep(float(seconds))
    file.write("call ")

async def background(seconds):
    logging.getLogger("handler").warning("started")
    record(seconds)
"""


def test_reload_and_stop_lose_nothing_that_a_task_has_written(make_server):
    server = create_server(make_server, POLICY + CLEAN_UP)
    server.config_path.write_text(server.config_path.read_text().replace("grace_seconds = 5", "grace_seconds = 2"))
    ask(server.start(), "background.0.5")
    old_processes = [pid for pid, title in task_processes(server).items() if "task record" in title]
    (server.directory / "policy.py").write_text(POLICY + CLEAN_UP + "VERSION = 2")
    os.kill(server.pid, signal.SIGHUP)
    wait_for(lambda: not any(map(is_alive, old_processes)) and ask(server, "version.open") == "2 True")
    ask(server, "background.0.5"), ask(server, "background.100")
    wait_for(lambda: 'logging.info logger=root message="sleeps for\\n100"' in server.log)
    assert server.stop() == 0
    assert "logging.warning logger=handler message=started" in server.log
    journals = [gzip.decompress(path.read_bytes()) for path in server.directory.glob("journal-*")]
    assert (journals, " error " in server.log) == ([b"call closed thread atexit"] * 2, False)
