"""SIGUSR2 upgrades a running server to another version, or leaves it unchanged on failure."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.installed_versions import InstalledSipherdVersions
from loadtests.reliability.guessing import PasswordGuesser
from proxy.errors import SipherdError
from tests.process.cluster_harness import Pair, are_equal, has_binding, register, start_both
from tests.process.sip_phone import OptionsPhone
from tests.support.servers.process_harness import SETTINGS, SOURCES, Server, is_alive, wait_for
from tests.support.servers.stream_phone import StreamPhone
from tests.support.servers.subscribers import add_user
from workers.control.upgrade import upgrade_server
from workers.storage.setup import create_tables

ServerFactory = Callable[..., Server]
WAIT_TIMEOUT_S = 120.0  # allows loading the program four times on a busy machine

# The real worker requires the compiled modules.
pytestmark = pytest.mark.compiled


@pytest.fixture
def programs(tmp_path: Path) -> InstalledSipherdVersions:
    directory = tmp_path / "programs"
    directory.mkdir()
    return InstalledSipherdVersions(directory)


@pytest.fixture
def running(make_server: ServerFactory, programs: InstalledSipherdVersions) -> Iterator[Server]:
    """A server of version 1."""
    server = make_server(SETTINGS, "sip")
    programs.install("1")
    server.program = programs.current_symlink
    server.start()
    yield server
    assert server.stop() == 0
    assert "stopped clean=True" in server.log


def versions(server: Server) -> set[str]:
    """Return the versions of all processes, or none while the control process is down."""
    try:
        return {row["Version"] for row in server.ctl("ps")["Processes"]}
    except SipherdError:
        return set()


def upgrade(server: Server, outcome: str) -> None:
    """Send SIGUSR2 and wait for a new log line containing `outcome`."""
    before = server.log.count(outcome)
    server.signal(signal.SIGUSR2)
    wait_for(lambda: server.log.count(outcome) > before, WAIT_TIMEOUT_S)


def assert_responds(server: Server, name: str) -> bool:
    with OptionsPhone(server) as phone:
        sent = {f"{name}-{number}" for number in range(20)}
        for call_id in sent:
            phone.send_options("any", call_id)
        return phone.are_answered(sent, WAIT_TIMEOUT_S)


def test_upgrade_succeeds_while_commands_keep_working(running, programs):
    assert versions(running) == {"1"}
    before = running.children()
    programs.install("2")
    with ThreadPoolExecutor(4) as operators:
        running.signal(signal.SIGUSR2)

        def ask_on(_: int) -> int:
            command_count = 0
            while " upgraded version=2 before=1" not in running.log:
                assert running.ctl("version")
                command_count += 1
                time.sleep(0.01)
            return command_count

        assert min(operators.map(ask_on, range(4))) > 1
    wait_for(lambda: versions(running) == {"2"}, WAIT_TIMEOUT_S)
    after = running.children()
    assert len(after) == len(before)
    assert not set(after.values()) & set(before.values())
    assert assert_responds(running, "new")
    # A second upgrade works like the first.
    programs.install("3")
    running.signal(signal.SIGUSR2)
    done = " upgraded version=3 before=2"
    wait_for(lambda: validation_pid(running) or done in running.log, WAIT_TIMEOUT_S)
    running.signal(signal.SIGHUP)  # the new version performs the reload requested from the old one
    wait_for(lambda: done in running.log and " reloaded " in running.log, WAIT_TIMEOUT_S)
    wait_for(lambda: versions(running) == {"3"}, WAIT_TIMEOUT_S)
    assert running.ctl("get_statistics", "upgrades") == {"sipherd:upgrades": 2}


def test_new_connections_go_to_new_version_while_old_streams_processes_drain(make_server, programs):
    address = ("127.0.0.1", find_free_port())
    server = make_server(SETTINGS.replace("[listen]", f'[listen]\ntcp = ["127.0.0.1:{address[1]}"]'), "sip")
    programs.install("1")
    server.program = programs.current_symlink
    server.start()

    def streams_pids() -> dict[str, int]:
        return {row["Version"]: row["PID"] for row in server.ctl("ps")["Processes"] if row["Type"] == "streams"}

    def owners() -> list[int]:
        return [int(row["flow"], 16) >> 56 for row in server.ctl("streams_list")]

    with contextlib.ExitStack() as stack:
        phones: list[StreamPhone] = []
        programs.install("broken", {"streams/process": ("    raise_open_file_limit()", "    1 / 0")})
        upgrade(server, "version broken: streams could not start")
        for version in "123":
            if phones:
                programs.install(version)
                upgrade(server, f" upgraded version={version} ")
            phones += [stack.enter_context(StreamPhone("alice", address)) for _ in range(5)]
            assert all(phone.try_register("alice") for phone in phones[-5:])  # or they are closed after 32 s
            for phone in phones:
                phone.send(b"\r\n\r\n")
                assert phone.sock.recv(2) == b"\r\n"
        assert owners() == [0] * 5 + [1] * 5 + [2] * 5
        server.signal(signal.SIGHUP)
        wait_for(lambda: " reloaded " in server.log, WAIT_TIMEOUT_S)
        os.kill(streams_pids()["2"], signal.SIGKILL)
        wait_for(lambda: owners() == [0] * 5 + [2] * 5, WAIT_TIMEOUT_S)
    wait_for(lambda: [*streams_pids()] == ["3"], WAIT_TIMEOUT_S)
    assert server.stop() == 0


BROKEN_VERSIONS = {
    "no Python": ({"control/process": ("class JsonRpcServer:", "class JsonRpcServer")}, "SyntaxError"),
    "other processes": (
        {"supervisor/upgrade_state": ("IPC_VERSION: Final = 2", "IPC_VERSION: Final = 3")},
        "uses a different inter-process protocol",
    ),
    "another layout": (
        {"tables/shared_files": ('"shards.table", CallIdToWorkerMap', '"shards.table", SharedByteString')},
        "is not a page",
    ),
    "other settings": ({"settings/routing": ("] = 100\n", "] = 50\n")}, "[lookups] at_once cannot be changed"),
    "ends at once": ({"settings/file": ("import json", "import os; os.kill(os.getpid(), 9)")}, "SIGKILL"),
}


def test_incompatible_version_is_rejected_with_reason(running, programs):
    before = running.children()
    for number, (name, (edits, reason)) in enumerate(BROKEN_VERSIONS.items(), 2):
        programs.install(str(number), edits)
        with pytest.raises(SipherdError, match="has refused the upgrade"):
            upgrade_server(running.runtime_dir)
        assert reason in running.log, name
    assert running.children() == before
    assert versions(running) == {"1"}
    assert assert_responds(running, "still")
    refused = running.ctl("get_statistics", "upgrades_refused")
    assert refused == {"sipherd:upgrades_refused": len(BROKEN_VERSIONS)}


def test_upgrade_rejects_what_check_rejects(running):
    before = running.children()
    policy = "import sipherd\n@sipherd.on_request()\nasync def handle(request):\n    nothing()\n"
    (running.directory / "own.py").write_text(policy)
    running.config_path.write_text(running.config_path.read_text() + '\n[routing]\nscript = "own.py"\n')
    with pytest.raises(SipherdError, match=r"has refused the upgrade.*\n.*own.py:4: nothing is not defined"):
        upgrade_server(running.runtime_dir)
    assert "own.py:4: nothing is not defined" in running.log
    assert "exit status" not in running.log
    assert running.children() == before


def edits_for_extra_role(target: str) -> dict[str, tuple[str, str]]:
    """Return the edits for a version with an extra process role and more counters."""
    point = '"workers.timekeeper.process", shutdown_grace_s=grace_s),\n'
    return {
        "process_roles": (point, f'{point}        ChildProcessSpec("further", {target}),\n'),
        "tables/inherited": ("measures.SHM_COLUMNS_FOR_ALL_METRICS -", "measures.SHM_COLUMNS_FOR_ALL_METRICS + 9 -"),
    }


def test_upgrade_to_version_with_more_roles_and_counters(running, programs):
    before = running.children()
    programs.install("2", edits_for_extra_role("lambda child: 1 / 0"))
    upgrade(running, "upgrade failed")
    assert "version 2: further could not start" in running.log
    wait_for(lambda: running.children().keys() == before.keys(), WAIT_TIMEOUT_S)
    assert versions(running) == {"1"}
    # The new role starts, but another process fails, so the new role is removed again.
    control = {"control/process": ("asyncio.run(_serve(process_context))", "1 / 0")}
    programs.install("2-more", {**edits_for_extra_role('"workers.timekeeper.process"'), **control})
    upgrade(running, "version 2-more: control could not start")
    wait_for(lambda: versions(running) == {"1"}, WAIT_TIMEOUT_S)
    programs.install("3", edits_for_extra_role('"workers.timekeeper.process"'))
    upgrade(running, " upgraded version=3 before=1")
    wait_for(lambda: versions(running) == {"3"}, WAIT_TIMEOUT_S)
    assert len(running.children()) == len(before) + 1
    assert (running.runtime_dir / "processes-2.table").exists()
    assert assert_responds(running, "new")
    # A further upgrade inherits the additions.
    programs.install("4", edits_for_extra_role('"workers.timekeeper.process"'))
    upgrade(running, " upgraded version=4 before=3")
    assert running.ctl("get_statistics", "upgrades") == {"sipherd:upgrades": 2}


def test_failure_after_validation_is_rolled_back(running, programs):
    before = running.children()
    point = "    upgrade_state.check_compatibility()\n"
    fails = "    if 'SIPHERD_TRIAL' not in os.environ:\n        raise ValueError('too bad')\n"
    programs.install("2", {"supervisor/upgrade_restore": (point, point + fails)})
    upgrade(running, "upgrade failed")
    assert "version 2: ValueError('too bad')" in running.log
    assert running.children() == before
    # A version whose workers fail to start.
    point = "    worker = UdpWorker(process_context, SystemPoller)\n"
    programs.install("3", {"udp/process": (point, point + "    raise ValueError('too bad')\n")})
    upgrade(running, "upgrade failed")
    assert re.search("version 3: new workers: udp worker [456] could not start", running.log)
    wait_for(lambda: running.children() == before, WAIT_TIMEOUT_S)
    assert versions(running) == {"1"}
    # A version that fails after its workers are serving, so they are replaced again.
    programs.install("4", {"control/process": ("asyncio.run(_serve(process_context))", "1 / 0")})
    upgrade(running, "upgrade failed")
    assert "version 4: control could not start" in running.log
    wait_for(lambda: versions(running) == {"1"}, WAIT_TIMEOUT_S)
    wait_for(lambda: len(running.children()) == len(before), WAIT_TIMEOUT_S)
    assert assert_responds(running, "still")
    assert running.ctl("get_statistics", "upgrades_failed") == {"sipherd:upgrades_failed": 3}


def test_killed_validation_and_concurrent_signals_are_harmless(running, programs):
    programs.install("2", {"settings/file": ("import json", "import json, time; time.sleep(600)")})
    running.signal(signal.SIGUSR2)
    trial = wait_for(lambda: validation_pid(running))
    for number in (signal.SIGHUP, signal.SIGUSR2, signal.SIGUSR1, signal.SIGTTIN):
        running.signal(number)
    os.kill(running.workers()[0], signal.SIGKILL)
    programs.install("3")
    os.kill(trial, signal.SIGKILL)
    wait_for(lambda: "upgrade refused" in running.log, WAIT_TIMEOUT_S)
    # The second SIGUSR2 and the reload are still pending, and the file still says three workers.
    wait_for(lambda: " upgraded version=3" in running.log, WAIT_TIMEOUT_S)
    wait_for(lambda: " reloaded " in running.log, WAIT_TIMEOUT_S)
    wait_for(lambda: len(running.children()) == 6 and versions(running) == {"3"}, WAIT_TIMEOUT_S)
    assert assert_responds(running, "all")


STORAGE_SETTINGS = """
[storage]
urls = ["sqlite:///DATABASE"]
mode = "single-instance-sql-write-through"
[auth]
enabled = true
algorithms = ["MD5"]
[dialog]
enabled = false  # like the peer, which has no [auth]
"""


@pytest.fixture
def nodes_with_database(pair: Pair, programs: InstalledSipherdVersions, tmp_path: Path) -> tuple[Server, Server]:
    """Two nodes, the first at version 1 with a database and digest authentication."""
    node, other = pair.node(1, pair.url(2)), pair.node(2, pair.url(1))
    create_tables(url := f"sqlite:///{tmp_path}/node.db")
    add_user(url, "alice", "example.com", "example.com", "secret")
    settings = STORAGE_SETTINGS.replace("DATABASE", f"{tmp_path}/node.db")
    node.config_path.write_text(node.config_path.read_text() + settings)
    programs.install("1")
    node.program = programs.current_symlink
    return start_both(node, other)


def rows(directory: Path) -> int:
    with contextlib.closing(sqlite3.connect(directory / "node.db")) as database:
        (count,) = database.execute("SELECT count(*) FROM location").fetchone()
    return int(count)


def test_auth_storage_and_replication_survive_upgrade(nodes_with_database, programs, tmp_path):
    node, other = nodes_with_database
    with PasswordGuesser(("127.0.0.1", node.port), "alice") as phone:
        assert phone.guess("secret", 0) == 200
        wait_for(lambda: are_equal(node, other) and has_binding(other, "alice"))
        programs.install("2")
        upgrade(node, " upgraded version=2 before=1")
        # Old workers may stay for a while to finish their transactions.
        version_by_role = {row["Type"]: row["Version"] for row in node.ctl("ps")["Processes"]}
        assert version_by_role["storage"] == version_by_role["clusterer"] == version_by_role["timekeeper"] == "2"
        assert phone.guess("wrong", 0) == 401
        assert phone.guess("secret", 0) == 200
    assert rows(tmp_path) == 1
    wait_for(lambda: are_equal(node, other) and has_binding(other, "alice"), WAIT_TIMEOUT_S)
    register(other, "bob")
    wait_for(lambda: has_binding(node, "bob"), WAIT_TIMEOUT_S)


def test_sigterm_stops_server_in_each_upgrade_phase(nodes_with_database, programs):
    node, _ = nodes_with_database
    programs.install("2", {"settings/file": ("import json", "import json, time; time.sleep(600)")})
    node.signal(signal.SIGUSR2)
    family = {wait_for(lambda: validation_pid(node)), *node.children().values()}
    assert node.stop() == 0
    wait_for(lambda: not any(is_alive(pid) for pid in family))
    programs.install("3")
    node.start()
    programs.install("4")
    node.signal(signal.SIGUSR2)
    wait_for(lambda: " took over version=4 " in node.log, WAIT_TIMEOUT_S)
    assert node.stop() == 0
    assert node.log.count("stopped clean=True") == 2
    assert " upgraded version=4 " not in node.log
    node.start()
    assert versions(node) == {"4"}


def validation_pid(server: Server) -> int:
    """Return the PID of the validation process (not in the process table), or 0."""
    path = Path(f"/proc/{server.pid}/task/{server.pid}/children")
    others = {int(pid) for pid in path.read_text().split()} - set(server.children().values())
    return others.pop() if others else 0


class Installation:
    """Versions in side-by-side virtual environments with a symlink, as in docs/upgrade.md."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.current = directory / "sipherd"

    def install(self, version: str) -> Path:
        """Install a version from source with pip, using this environment's dependencies."""
        sources = self.directory / f"sources-{version}"
        ignored = shutil.ignore_patterns(".*", "build", "var", "*.so", "*.egg-info", "__pycache__")
        shutil.copytree(SOURCES, sources, ignore=ignored)
        (sources / "PKG-INFO").write_text(f"Version: {version}\n")
        path = self.directory / f"sipherd-{version}"
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", path], check=True)
        (packages,) = path.glob("lib/python*/site-packages")
        (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('platlib')}\n")
        pip = [sys.executable, "-m", "pip", "--python", path, "install", "-q", "--no-index"]
        subprocess.run([*pip, "--no-deps", "--no-build-isolation", sources], check=True, env=PURE_ENVIRONMENT)
        return path

    def copy(self, before: str, version: str) -> Path:
        """Copy an installed version under a new number, as if pip had installed it."""
        old, new = (self.directory / f"sipherd-{name}" for name in (before, version))
        shutil.copytree(old, new, symlinks=True)
        (dist_info,) = new.glob("lib/python*/site-packages/sipherd-*.dist-info")
        for file in (new / "bin" / "sipherd", dist_info / "METADATA"):
            file.write_text(file.read_text().replace(before, version))
        dist_info.rename(dist_info.with_name(f"sipherd-{version}.dist-info"))
        return new

    def choose(self, version: str) -> None:
        """Point the symlink to a version, like `ln -sfn`."""
        link = self.directory / "link"
        link.symlink_to(f"sipherd-{version}")
        os.replace(link, self.current)


PURE_ENVIRONMENT = {**os.environ, "SIPHERD_PURE": "1"}  # there is nothing to compile


class InstalledServer(Server):
    """A server started through the `sipherd` command of an installation."""

    command: Path

    def launch(self) -> Server:
        argv = [self.command, "run", "-c", self.config_path]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(argv, stderr=log, env=PURE_ENVIRONMENT)
        return self


def test_upgrade_uses_version_that_symlink_points_to(tmp_path):
    installation = Installation(tmp_path)
    first, second = installation.install("8.0.1"), installation.copy("8.0.1", "8.0.2")
    installation.choose("8.0.1")
    server = InstalledServer(tmp_path, SETTINGS)
    server.command = installation.current / "bin" / "sipherd"
    try:
        server.start()
        assert versions(server) == {"8.0.1"}
        installation.choose("8.0.2")
        upgrade(server, " upgraded version=8.0.2 before=8.0.1")
        wait_for(lambda: versions(server) == {"8.0.2"}, WAIT_TIMEOUT_S)
        installation.choose("8.0.1")
        upgrade(server, " upgraded version=8.0.1 before=8.0.2")
        wait_for(lambda: versions(server) == {"8.0.1"}, WAIT_TIMEOUT_S)
        assert server.stop() == 0
    finally:
        server.cleanup()
    # The command switches to its own Python.
    argv = [first / "bin" / "python", second / "bin" / "sipherd", "--version"]
    stdout = subprocess.run(argv, check=True, capture_output=True, text=True, env=PURE_ENVIRONMENT).stdout
    assert stdout == f"sipherd 8.0.2 in {second}\n"
