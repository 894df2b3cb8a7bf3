"""Server startup and shutdown: signals, deadlines, startup errors and warm restarts."""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import time
from contextlib import suppress
from pathlib import Path

import pytest

from loadtests.machine.processes import signal_tree
from proxy.shm.worker_table import MAX_WORKER_SLOTS
from sipherd.cli import quick_commands
from tests.support.servers.process_harness import SETTINGS, SHORT_TIMEOUT_SETTINGS, Server, ask_pid, is_alive, wait_for
from workers.control.health import check_health
from workers.supervisor.signals import SupervisorPoller
from workers.supervisor.system import RealSystemCalls


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_sigterm_and_sigint_stop_gracefully(server, number):
    children = list(server.children().values())
    server.signal(number)
    assert server.wait() == 0
    assert not any(is_alive(pid) for pid in children)
    assert "stopped clean=True" in server.log


def test_stop_command_ends_server_in_any_state(make_server):
    server = make_server(SETTINGS, "sip").start()
    assert quick_commands.stop(server.config_path) == 0
    assert server.wait() == 0
    assert "stopped clean=True" in server.log
    assert quick_commands.stop(server.config_path) == 0, "succeeds when no server is running"
    server.start()
    wait_for(lambda: check_health(server.runtime_dir).is_serving)
    for pid in (server.pid, *server.children().values()):
        os.kill(pid, signal.SIGSTOP)
    assert quick_commands.stop(server.config_path) == 0
    assert server.wait() == -signal.SIGKILL


def test_sigquit_stops_immediately(make_server):
    server = make_server(SETTINGS.replace("grace_seconds = 5", "grace_seconds = 60"), "deaf")
    server.start()
    server.signal(signal.SIGQUIT)
    assert server.wait() == 0, "exits before the grace period is over"
    assert "stopped clean=False" in server.log


def test_workers_are_killed_after_grace_period(make_server):
    settings = SHORT_TIMEOUT_SETTINGS.replace("drain_seconds = 5", "drain_seconds = 0")
    server = make_server(settings, "deaf").start()
    requested_at = time.monotonic()
    assert server.stop() == 0
    assert time.monotonic() - requested_at >= 1.0


def test_second_sigterm_skips_grace_period(make_server):
    server = make_server(SETTINGS.replace("grace_seconds = 5", "grace_seconds = 60"), "deaf")
    server.start()
    server.signal(signal.SIGTERM)
    wait_for(lambda: " stopping " in server.log)
    server.signal(signal.SIGTERM)
    assert server.wait() == 0


def test_worker_startup_error_aborts_the_start(make_server):
    server = make_server(worker="refuse").launch()
    assert server.wait() == 1
    assert "the policy does not compile." in server.log
    assert re.search(r"udp worker \d could not start", server.log)  # whichever was reaped first


def test_worker_that_keeps_crashing_aborts_the_start(make_server):
    server = make_server(worker="never_up").launch()
    assert server.wait() == 1
    assert "times during startup: killed by SIGKILL" in server.log


def test_port_in_use_gives_clear_error(make_server):
    server = make_server()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", server.port))
        assert server.launch().wait() == 1
    assert server.log == f"udp 127.0.0.1:{server.port} is already in use by another program.\n"


def test_second_server_on_same_address_fails(server, make_server):
    second = make_server(SETTINGS.replace("PORT", str(server.port))).launch()
    assert second.wait() == 1
    assert "is already in use" in second.log
    assert server.poll_exit_status() is None


def test_second_server_in_same_runtime_dir_fails(server, make_server):
    settings = SETTINGS.replace('"var"', f'"{server.runtime_dir}"')
    second = make_server(settings).launch()
    assert second.wait() == 1
    assert f"is in use by another sipherd (PID {server.pid})" in second.log
    assert server.ctl("uptime")


def test_unwritable_runtime_dir_gives_clear_error(make_server):
    server = make_server(SETTINGS.replace('"var"', '"/proc/sipherd"')).launch()
    assert server.wait() == 1
    assert server.log == "/proc/sipherd is not writable: No such file or directory.\n"


@pytest.mark.parametrize("name", ["secret", "sipherd.lock", "shards.table", "inbox-1.ring"])
def test_directory_in_place_of_file_gives_clear_error(make_server, name):
    server = make_server()
    (server.runtime_dir / name).mkdir(parents=True)
    assert server.launch().wait() == 1
    assert server.log == f"{server.runtime_dir / name} cannot be used: Is a directory.\n"


def test_unwritable_log_file_gives_clear_error(make_server):
    server = make_server(SETTINGS + 'file = "/proc/sipherd/log"\n').launch()
    assert server.wait() == 1
    assert server.log == "/proc/sipherd/log cannot be used: No such file or directory.\n"


def test_each_configuration_error_gets_one_line(make_server):
    server = make_server("[workers]\nudp = 0\n[nodes]\n").launch()
    assert server.wait() == 1
    assert server.log.splitlines() == [
        f"{server.config_path}:2: [workers] udp must be at least 1, not 0.",
        f"{server.config_path}:3: unknown section [nodes]: perhaps you mean [node].",
    ]


def register(server: Server, count: int) -> None:
    for number in range(count):
        server.ctl("ul_add", "location", f"u{number}@x.example", f"sip:u{number}@192.0.2.1", 3_600)


def registered(server: Server) -> int:
    return int(server.ctl("get_statistics", "registered_users")["usrloc:registered_users"])


def test_restart_keeps_registrations(server):
    register(server, 20)
    assert server.stop() == 0
    server.start()
    assert registered(server) == 20
    assert "was_clean=True" in server.log


def test_restart_after_sigkill_keeps_registrations(server):
    register(server, 20)
    signal_tree(server.pid, signal.SIGKILL)
    server.wait()
    server.start()
    assert registered(server) == 20
    assert "was_clean=False" in server.log
    contact = server.ctl("ul_show_contact", "location", "u7@x.example")["Contacts"][0]
    assert contact["Contact"] == "sip:u7@192.0.2.1"


def test_secret_is_generated_only_once(server):
    secret = server.runtime_dir / "secret"
    first_secret = secret.read_bytes()
    assert len(first_secret) == 32
    assert secret.stat().st_mode & 0o777 == 0o600
    server.stop()
    server.start()
    assert secret.read_bytes() == first_secret


def test_stop_leaves_only_expected_runtime_files(server):
    assert server.stop() == 0
    names = {path.name for path in Path(server.runtime_dir).iterdir()}
    assert names <= {
        "location.table",
        "processes.table",
        "workers.table",
        "kept-1.set",
        "kept-2.set",
        "kept-3.set",
        "shards.table",
        "limits.table",
        "changes.ring",
        "events.ring",
        "history",
        "destinations.table",
        "dns.table",
        "gateways.table",
        "questions.ring",
        "storage.state",
        "refusals.state",
        "figures.state",
        "runs.state",
        "tasks.state",
        "reloads.state",
        "traces.state",
        "traced.ring",
        "trace-off.state",
        "waking.table",
        "inbox-1.ring",
        "inbox-2.ring",
        "inbox-3.ring",
        "sipherd.lock",
        "secret",
        "control.sock",
    }


# -- The supervisor replaces crashed processes without affecting the others -----------------------


def test_process_titles_match_ps_rows(server):
    rows = server.ctl("ps")["Processes"]
    assert [row["Type"] for row in rows] == [
        "supervisor",
        "timekeeper",
        "tracer",
        "control",
        "udp worker 1",
        "udp worker 2",
        "udp worker 3",
    ]
    for row in rows:
        title = Path(f"/proc/{row['PID']}/cmdline").read_bytes().rstrip(b"\0").decode()
        assert title == f"sipherd: {row['Type']} ({server.config_path})"


def test_killed_worker_is_replaced_every_time(server):
    before = server.workers()
    for iteration in range(20):
        victim = server.workers()[iteration % 3]
        with server.client_of(victim) as client:
            os.kill(victim, signal.SIGKILL)
            assert ask_pid(client) != victim  # kill_storm.py measures how soon
    after = server.workers()
    assert not set(before) & set(after)  # each was killed at least once
    assert server.ctl("get_statistics", "sipherd:restarts") == {"sipherd:restarts": 20}
    assert server.poll_exit_status() is None


def test_other_workers_are_not_restarted(server):
    first, second, third = server.workers()
    os.kill(second, signal.SIGKILL)
    wait_for(lambda: second not in server.workers())
    assert server.workers()[0::2] == [first, third]


def test_replacement_reads_queue_of_killed_worker(server):
    victim = server.workers()[0]
    with server.client_of(victim) as client:
        os.kill(victim, signal.SIGSTOP)
        for _ in range(20):
            client.send(b"pid")
        os.kill(victim, signal.SIGKILL)
        responses = {client.recv(100) for _ in range(20)}
    assert len(responses) == 1
    assert responses != {str(victim).encode()}


def test_every_kind_of_process_is_replaced(server):
    for title, pid in server.children().items():
        os.kill(pid, signal.SIGKILL)
        wait_for(lambda title=title, pid=pid: is_listed_as(server, title) not in {0, pid})


def is_listed_as(server: Server, title: str) -> int:
    try:
        return server.children().get(title, 0)
    except Exception:  # noqa: BLE001 - control itself may be the one that was killed
        return 0


def test_a_crash_is_logged_and_replaced(server):
    victim = server.workers()[1]
    with server.client_of(victim) as client:
        client.send(b"crash")
        wait_for(lambda: "ZeroDivisionError" in server.log)
        assert ask_pid(client) != victim
    wait_for(lambda: "process replaced" in server.log)


def test_repeated_crashes_back_off_and_recover(server):
    victim = server.workers()[1]
    with server.client_of(victim) as client:
        started = time.monotonic()
        for _ in range(8):
            client.send(b"segv")
            ask_pid(client)
        assert time.monotonic() - started > 0.2
    wait_for(lambda: "process ended" in server.log)


def test_a_stopped_worker_is_replaced(make_server):
    server = make_server(SHORT_TIMEOUT_SETTINGS).start()
    victim = server.workers()[0]
    with server.client_of(victim) as client:
        os.kill(victim, signal.SIGSTOP)
        client.send(b"pid")
        assert int(client.recv(100)) != victim
    assert not is_alive(victim)
    assert server.ctl("get_statistics", "hangs") == {"sipherd:hangs": 1}


def test_spinning_worker_dumps_its_stack(make_server):
    server = make_server(SHORT_TIMEOUT_SETTINGS).start()
    victim = server.workers()[0]
    with server.client_of(victim) as client:
        client.send(b"hang")
        assert ask_pid(client) != victim
    assert "process hangs" in server.log
    assert "in run_command" in server.log  # faulthandler's dump


def test_resumed_supervisor_does_not_report_hangs(make_server):
    server = make_server(SHORT_TIMEOUT_SETTINGS).start()
    before = server.workers()
    all_pids = [*server.children().values(), server.pid]
    for pid in all_pids:
        os.kill(pid, signal.SIGSTOP)
    select.poll().poll(1_500)
    for pid in reversed(all_pids):
        os.kill(pid, signal.SIGCONT)
    select.poll().poll(700)
    assert server.workers() == before
    assert server.ctl("get_statistics", "hangs") == {"sipherd:hangs": 0}


def test_no_orphan_outlives_the_supervisor(server):
    children = list(server.children().values())
    os.kill(children[-1], signal.SIGSTOP)  # including a stopped child
    server.signal(signal.SIGKILL)
    server.wait()
    wait_for(lambda: not any(is_alive(pid) for pid in children))


def test_replacement_worker_inherits_no_extra_descriptors(server):
    counts = []
    for _ in range(2):
        for victim in server.workers():
            with server.client_of(victim) as client:
                os.kill(victim, signal.SIGKILL)
                counts.append(ask_pid(client, b"fds"))
    assert max(counts[3:]) <= max(counts[:3])
    assert len(os.listdir(f"/proc/{server.pid}/fd")) < 60 + MAX_WORKER_SLOTS


def test_server_survives_signal_storm(server):
    # These stub workers cannot take over, so test_signal_storm.py sends the signals that start new ones.
    storm = [signal.SIGUSR1, signal.SIGCHLD]
    for iteration in range(60):
        for number in storm:
            server.signal(number)
        victim = server.workers()[iteration % 3]
        os.kill(victim, signal.SIGKILL)
        for number in storm:
            server.signal(number)
            with suppress(ProcessLookupError):
                os.kill(victim, number)
        wait_for(lambda victim=victim: victim not in server.workers())
    assert server.ctl("get_statistics", "restarts") == {"sipherd:restarts": 60}
    assert server.stop() == 0


def test_signals_to_a_worker_do_not_end_it(server):
    worker = server.workers()[0]
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
        os.kill(worker, number)
    with server.client_of(worker) as client:
        assert ask_pid(client) == worker


def test_full_log_pipe_never_blocks_a_worker(server):
    worker = server.workers()[0]
    with server.client_of(worker) as client:
        server.signal(signal.SIGSTOP)  # the log pipe is no longer read
        assert ask_pid(client, b"talk") == worker
        server.signal(signal.SIGCONT)
        assert ask_pid(client) == worker
    assert server.ctl("get_statistics", "log_lines_dropped")["sipherd:log_lines_dropped"] > 0


def exit_code(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def test_child_exits_if_its_pid_is_lost(monkeypatch):
    """The fork succeeds, but allocating the returned PID raises MemoryError."""
    system, fork, pids = RealSystemCalls(SupervisorPoller()), os.fork, []

    def lossy() -> int:
        if pid := fork():
            pids.append(pid)
            raise MemoryError
        return 0

    before = len(os.listdir("/proc/self/fd"))
    monkeypatch.setattr(os, "fork", lossy)
    with pytest.raises(MemoryError):
        system.fork(lambda: 77)
    monkeypatch.setattr(os, "fork", fork)
    pids.append(system.fork(lambda: 66))
    assert [exit_code(pid) for pid in pids] == [1, 66]
    assert len(os.listdir("/proc/self/fd")) == before


def test_child_that_fails_early_exits(monkeypatch):
    """The child has the supervisor's stack frames and must not return into them."""

    def no_memory(fd: int, length: int) -> bytes:
        raise MemoryError

    def fails() -> int:
        raise ZeroDivisionError

    system = RealSystemCalls(SupervisorPoller())
    pids = [system.fork(fails)]
    monkeypatch.setattr(os, "read", no_memory)
    pids.append(system.fork(lambda: 66))
    assert [exit_code(pid) for pid in pids] == [1, 1]
