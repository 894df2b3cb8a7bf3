"""Test bench for system call faults: a server, a pair of phones and the recovery checks."""

from __future__ import annotations

import itertools
import os
import re
import select
import shutil
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from loadtests.machine import processes
from loadtests.machine.ports import find_free_port
from loadtests.machine.syscall_faults import SyscallFaultInjector
from loadtests.nodes.servers import DOMAIN
from loadtests.nodes.warm_start import FastStartingSipherd, ForkServerClient
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from loadtests.phones.wire import Dialog, ReceivedSipMessage, build_request
from proxy.errors import SipherdError
from proxy.shm.repair import check_table_file
from workers.control.client import send_command
from workers.storage.setup import create_tables
from workers.tables.location import LOCATION_FILE

# -- A caller and a callee served by one loop -----------------------------------------------------
#
# For runs in which any datagram may be lost and RFC 3261's T1 would be too slow: requests are
# retransmitted every 100 ms.


_RETRANSMIT_INTERVAL_S: Final = 0.1
RESPONSE_TIMEOUT_S: Final = 8.0
_unique_id_counter = itertools.count(1)


class _PhonePair:
    """Two scripted phones, a caller and a callee. Each test user is registered with the callee's
    address as its contact, so the callee receives all of the caller's calls.
    """

    def __init__(self, server: tuple[str, int]) -> None:
        self.caller, self.callee = Phone("caller", server), Phone("callee", server)
        # per user, the state confirmed by the last 200
        self.user_to_is_registered: dict[str, bool] = {}

    def close(self) -> None:
        """Close both sockets."""
        self.caller.sock.close()
        self.callee.sock.close()

    def send_request(self, text: str, timeout_s: float = RESPONSE_TIMEOUT_S) -> ReceivedSipMessage | None:
        """Retransmit a request until its final response arrives; return None on timeout."""
        request = ReceivedSipMessage(text.encode())
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            self.caller.send(text)
            retransmit_at = time.monotonic() + _RETRANSMIT_INTERVAL_S
            while (remaining_s := retransmit_at - time.monotonic()) > 0:
                for packet in self._receive_for_caller(remaining_s):
                    if packet.status >= 200 and packet.get("cseq") == request.get("cseq"):
                        return packet
        return None

    def _receive_for_caller(self, wait_s: float) -> list[ReceivedSipMessage]:
        """Wait up to `wait_s` and return the messages that the caller has received. Requests that
        reach the callee meanwhile get a response at once.
        """
        ready = select.select([self.caller.sock, self.callee.sock], [], [], wait_s)[0]
        if self.callee.sock in ready:
            self._respond_as_callee(ReceivedSipMessage(self.callee.sock.recv(65_536)))
        return [ReceivedSipMessage(self.caller.sock.recv(65_536))] if self.caller.sock in ready else []

    def _respond_as_callee(self, packet: ReceivedSipMessage) -> None:
        if packet.status or packet.method == "ACK":
            return
        if packet.method == "INVITE":
            self.callee.respond(packet, 180, "Ringing")
        self.callee.respond(packet, 200, "OK", body=SAMPLE_AUDIO_SDP if packet.method == "INVITE" else "")

    def register(self, user: str, expires: int = 600) -> int:
        """Send a REGISTER and return the response status, or 0 on timeout."""
        address = f"<sip:{user}@{DOMAIN}>"
        names = (f"{address};tag={user}", address)
        contact = f"Contact: <sip:{user}@{self.callee.address}>\r\nExpires: {expires}\r\n"
        call = (f"register-{user}", next(_unique_id_counter))
        text = build_request(self.caller, "REGISTER", f"sip:{DOMAIN}", *call, *names, contact)
        status = self._send_and_get_status(text)
        if status != 200:
            self.user_to_is_registered.pop(user, None)  # state unknown
        else:
            self.user_to_is_registered[user] = expires > 0
        return status

    def send_options(self) -> int:
        """Send OPTIONS to the server and return the response status, or 0 on timeout."""
        return self._send_and_get_status(self.caller.build_request("OPTIONS"))

    def _send_and_get_status(self, text: str) -> int:
        response = self.send_request(text)
        return response.status if response else 0

    def call(self, user: str) -> tuple[int, int]:
        """Make a call and return the statuses of INVITE and BYE, with 0 for no response."""
        invite = self.caller.build_invite(user)
        final = self.send_request(invite)
        if final is None:
            return 0, 0
        if final.status != 200:
            self.caller.send_ack_for_failure(invite, final)
            return final.status, 0
        dialog = Dialog.for_caller(invite, final)
        self.caller.send(dialog.build_in_dialog_request(self.caller, "ACK"))
        return 200, self._send_and_get_status(dialog.build_in_dialog_request(self.caller, "BYE", dialog.cseq + 1))


# -- the run --------------------------------------------------------------------------------------


WORKER_COUNT: Final = 2
RECOVERY_TIMEOUT_S: Final = 45.0  # 32 s timers may have to expire before an old worker exits
START_TIMEOUT_S: Final = 20.0
# crashes per server; with more in quick succession, respawning is throttled
_MAX_CRASHES: Final = 3
OPTIONS_PROBE_COUNT: Final = 4
COMMAND_TIMEOUT_S: Final = 5.0  # control command timeout
# users registered once and never changed
_PREREGISTERED_USER_NAMES: Final = [f"before{number}" for number in range(10)]
_BASE_SERVER_CONFIG_TEMPLATE: Final = """
[dialog]
enabled = true
capacity = 1000
cdr_file = "{folder}/cdr.jsonl"
[log]
level = "info"
"""
_SQLITE_CONFIG_TEMPLATE: Final = """
[storage]
urls = ["sqlite:///{folder}/sipherd.db"]
mode = "single-instance-sql-write-through"
wait_seconds = 2
"""
_ERROR_OR_WARNING_PATTERN: Final = re.compile(r"^\S+Z (error|warning) ", re.MULTILINE)
_CRASH_LINE_PATTERN: Final = re.compile(r": process (replaced|ended) ")
_TRACEBACK_HEADER: Final = "Traceback (most recent call last)"
_INTERPRETER_TRACEBACK_MARKERS: Final = (
    "Exception ignored in",  # printed by the interpreter at a fork, which then continues
    "SystemError: error return without exception set",  # when compiling runs out of memory
)


@dataclass
class FaultInjectionResult:
    """The result of one run with a failing system call: whether the fault was triggered, and the
    crashes and other problems that followed.
    """

    was_fault_injected: bool = False  # the system call was reached and made to fail
    was_operation_rejected: bool = False  # the requested operation was not performed
    crashes: int = 0
    problems: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)


class SyscallFaultTestBench:
    """A test bench that runs fault scenarios and reuses the server while it stays healthy."""

    def __init__(self, fault_injector: SyscallFaultInjector, fork_server: ForkServerClient, directory: Path) -> None:
        self.fault_injector, self._preloaded_server_launcher, self._directory = (fault_injector, fork_server, directory)
        self.port = find_free_port()
        self.server: FastStartingSipherd | None = None
        self.phone_pair = _PhonePair(("127.0.0.1", self.port))
        self.uses_database = False
        self._crash_count = 0
        self._log_offset_at_scenario_start = 0
        self._created_server_count = 0
        self._killed_server_runtime_dir: Path | None = None

    # -- servers -----------------------------------------------------------------------------------

    def new_server(self, uses_database: bool = False, old_runtime_dir: Path | None = None) -> FastStartingSipherd:
        """Create an unstarted server in a new directory. If `old_runtime_dir` is given, it is
        copied, so that the server starts with the shared memory tables of an earlier server.
        """
        self.kill_server_and_delete_directory()
        self._created_server_count += 1
        directory = self._directory / str(self._created_server_count)
        directory.mkdir()
        settings = (_BASE_SERVER_CONFIG_TEMPLATE + (_SQLITE_CONFIG_TEMPLATE if uses_database else "")).format(
            folder=directory
        )
        if uses_database:
            create_tables(f"sqlite:///{directory}/sipherd.db")
        self.server = FastStartingSipherd(self._preloaded_server_launcher, directory, settings, self.port)
        if old_runtime_dir is not None:
            shutil.copytree(old_runtime_dir, self.server.runtime_dir, dirs_exist_ok=True)
        self.uses_database, self._crash_count, self._log_offset_at_scenario_start = (uses_database, 0, 0)
        self.phone_pair.user_to_is_registered = (
            dict.fromkeys(_PREREGISTERED_USER_NAMES, True) if old_runtime_dir is not None else {}
        )
        return self.server

    def ensure_running(self, uses_database: bool) -> FastStartingSipherd:
        """Return a running server with some registered users, starting one if needed."""
        if self.server is not None and self.uses_database == uses_database and self._crash_count <= _MAX_CRASHES:
            return self.server
        server = self.new_server(uses_database)
        server.start_without_waiting()
        assert server.wait_until_running(START_TIMEOUT_S), server.log
        for user in _PREREGISTERED_USER_NAMES:
            assert self.phone_pair.register(user) == 200, server.log
        return server

    def killed_server_runtime_dir(self) -> Path:
        """Return a copy of the runtime directory that a server left behind when it was killed with users registered."""
        if self._killed_server_runtime_dir is None:
            server = self.ensure_running(uses_database=False)
            server.kill_supervisor()
            self._killed_server_runtime_dir = self._directory / "kept"
            shutil.copytree(
                server.runtime_dir, self._killed_server_runtime_dir, ignore=shutil.ignore_patterns("*.sock")
            )
            self.kill_server_and_delete_directory()
        return self._killed_server_runtime_dir

    def kill_server_and_delete_directory(self) -> None:
        """Kill the current server and delete its directory."""
        self.fault_injector.stop()
        server, self.server = self.server, None
        if server is not None:
            if not server.has_ended():
                server.kill_supervisor()
            shutil.rmtree(server.directory)

    # -- observations ------------------------------------------------------------------------------

    @property
    def current_server(self) -> FastStartingSipherd:
        """The sipherd server that is currently under test."""
        assert self.server is not None
        return self.server

    def mark_scenario_start_in_log(self) -> None:
        """Remember the current length of the server's log, so that `read_log_of_current_scenario`
        returns only what is written from now on.
        """
        self._log_offset_at_scenario_start = len(self.current_server.log)

    def read_log_of_current_scenario(self) -> str:
        """Return the log written since `mark_scenario_start_in_log`."""
        return self.current_server.log[self._log_offset_at_scenario_start :]

    def child_pids_by_title(self) -> dict[str, int]:
        """Return the PIDs of the supervisor's children by process title."""
        pids = {processes.process_title(pid): pid for pid in processes.child_pids(self.current_server.pid)}
        return {title.removeprefix("sipherd: "): pid for title, pid in pids.items()}

    def worker_pids(self) -> list[int]:
        """Return the PIDs of the UDP workers."""
        return [pid for title, pid in self.child_pids_by_title().items() if title.startswith("udp worker")]

    def are_process_titles_as_expected(self, titles: set[str]) -> bool:
        """Return True if `titles` are exactly the process titles of a healthy server's children."""
        non_workers = {title for title in titles if not title.startswith("udp worker")}
        expected = {"archiver", "timekeeper", "control", "notifier", "tracer"}
        expected |= {"storage"} if self.uses_database else set()
        return non_workers == expected and len(titles - non_workers) == WORKER_COUNT

    def _has_all_processes(self) -> bool:
        """Return True if exactly the expected children run and the control process responds."""
        pids = self.child_pids_by_title()
        if not self.are_process_titles_as_expected(set(pids)) or set(processes.child_pids(self.current_server.pid)) != {
            *pids.values()
        }:
            return False
        ps_result = self.run_control_command("ps", {})
        rows = ps_result["Processes"] if ps_result else []
        return self.are_process_titles_as_expected({row["Type"] for row in rows} - {"supervisor"})

    # -- checks ------------------------------------------------------------------------------------

    def check_recovery(self, outcome: FaultInjectionResult) -> None:
        """Check that the server has recovered from a fault, and record problems in `outcome`."""
        text = self.read_log_of_current_scenario()
        crashes = len(_CRASH_LINE_PATTERN.findall(text))
        if has_traceback(text):
            outcome.problems.append("the log has a traceback")
        if self.current_server.has_ended():
            outcome.problems.append(f"the server ended with status {self.current_server.exit_status}")
        else:
            outcome.problems += self._find_service_problems()
            crashes = len(_CRASH_LINE_PATTERN.findall(self.read_log_of_current_scenario()))
        # Log messages are rate-limited per cause, so an earlier line also counts.
        if outcome.was_operation_rejected and not _ERROR_OR_WARNING_PATTERN.search(self.current_server.log):
            outcome.problems.append("an operation failed without a log message")
        outcome.crashes = crashes
        self._crash_count += crashes
        outcome.log = self.read_log_of_current_scenario().splitlines()

    def _find_service_problems(self) -> list[str]:
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while not self._has_all_processes():
            if time.monotonic() > deadline:
                return [f"processes are missing: {sorted(self.child_pids_by_title())}"]
            if self.current_server.has_ended():
                return [f"the server ended with status {self.current_server.exit_status}"]
            time.sleep(0.01)
        problems = []
        statuses = [self.phone_pair.send_options() for _ in range(OPTIONS_PROBE_COUNT)]
        if set(statuses) != {200}:
            problems.append(f"OPTIONS requests got {statuses}")
        while (status := self.phone_pair.register("probe")) != 200:
            if time.monotonic() > deadline:
                return [*problems, f"REGISTER got {status}"]
        return problems + self._find_table_problems(deadline)

    def _find_table_problems(self, deadline: float) -> list[str]:
        """Check that the server's location table is intact and has every confirmed registration;
        return the problems found.
        """
        problems = []
        table = self.current_server.runtime_dir / LOCATION_FILE
        if faults := check_table_file(str(table)).errors:
            problems.append(f"{table.name}: {faults}")
        quarantined = [path.name for path in table.parent.glob("*.bad-*")]
        if quarantined and self.phone_pair.user_to_is_registered.keys() >= {*_PREREGISTERED_USER_NAMES}:
            problems.append(f"quarantined files: {quarantined}")
        # the control process may crash late
        while (result := self.run_control_command("ul_dump", {})) is None:
            if time.monotonic() > deadline:
                return [*problems, "no response to ul_dump"]
        dump = result["Domains"][0]["AORs"]
        listed_users = {row["AOR"].partition("@")[0] for row in dump if row["Contacts"]}
        for user, is_registered in self.phone_pair.user_to_is_registered.items():
            if is_registered != (user in listed_users):
                problems.append(f"{user}@{DOMAIN} should be {'there' if is_registered else 'gone'}")
        return problems

    def kill_worker(self) -> int:
        """Kill a worker with SIGKILL and return its PID."""
        victim = min(self.worker_pids())
        os.kill(victim, signal.SIGKILL)
        return victim

    def run_control_command(self, method: str, params: dict[str, Any]) -> Any:
        """Run a control command and return its result, or None if it failed."""
        with suppress(SipherdError):
            return send_command(self.current_server.runtime_dir, method, params, COMMAND_TIMEOUT_S).get("result")
        return None


def has_traceback(text: str) -> bool:
    """Return True if the log contains an uncaught exception from sipherd's own code."""
    return text.count(_TRACEBACK_HEADER) > sum(map(text.count, _INTERPRETER_TRACEBACK_MARKERS))
