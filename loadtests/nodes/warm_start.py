"""A fork server that starts programs quickly, because its modules are already imported.

`python -m loadtests.nodes.warm_start` reads JSON lines that tell it to load a module, start a
program or wait for one.

Each program is a fork that runs like `python ARGS…`. Injected system call failures apply only after
the fork, so the interpreter's own module loading is not tested.
"""

from __future__ import annotations

import atexit
import faulthandler
import functools
import gc
import json
import os
import runpy
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Self

from setproctitle import setproctitle

from loadtests.machine import processes, syscall_faults
from loadtests.machine.namespaces import set_network_namespace
from loadtests.machine.ports import find_free_port
from loadtests.nodes.servers import PROJECT_ROOT, ServerFailed, Sipherd, wait_for
from workers.control.client import send_command
from workers.system.descriptors import open_pidfd
from workers.system.pure_python import use_pure_python_unless_fully_compiled

WAIT_TIMEOUT_S = 30.0  # generous, because the machine may be busy
START_TIMEOUT_S = 90.0  # a program may have to be compiled first


def main() -> None:
    """Run the fork server: preload sipherd's modules, then serve one JSON request per line of stdin.

    Each response is one number: the PID of a program that was started, the exit status of one that
    was waited for, or 0 after loading a module.
    """
    gc.disable()  # imports leave hardly any garbage
    use_pure_python_unless_fully_compiled()
    from sipherd.cli import command_line  # noqa: F401
    from workers import start  # noqa: F401
    from workers.policy.lint.errors import lint_script
    from workers.policy.policy_script import compile_script, run_script
    from workers.settings.value_types import SettingsSection

    for path in PROJECT_ROOT.glob("workers/*/process.py"):
        import_module(f"workers.{path.parent.name}.process")
    for section in SettingsSection.__subclasses__():  # otherwise validators are built on first use
        section.model_rebuild()
    # checking a policy once loads the API information that checks need
    policy = PROJECT_ROOT / "conf/routing.py"
    code = compile_script(policy)
    lint_script(code, run_script(code, policy), policy)
    faulthandler.register(signal.SIGVTALRM)
    # setproctitle locates the title area once, from the initial environment
    setproctitle("warm start")
    gc.freeze()
    gc.enable()
    for line in sys.stdin:
        request = json.loads(line)
        if "ended" in request:
            result = os.waitstatus_to_exitcode(os.waitpid(request["ended"], 0)[1])
        elif "load" in request:
            import_module(request["load"])
            gc.freeze()
            result = 0
        elif (result := os.fork()) == 0:
            _run_in_child(request)
        print(result, flush=True)


def _run_in_child(request: dict[str, Any]) -> None:
    """Run the requested program in this forked process. Never returns."""
    status = 1
    try:
        _redirect_standard_streams(request["streams"])
        os.sched_setaffinity(0, request["cpus"])
        if request["network"] and not os.path.samefile(request["network"], "/proc/self/ns/net"):
            with open(request["network"], "rb") as network:
                set_network_namespace(network.fileno())
        if request["environment"] is not None:
            os.environ.clear()
            os.environ.update(request["environment"])
        _select_fault_target_processes(request["who"])
        status = _run_python_command(request["words"])
    except SystemExit as error:
        status = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:  # noqa: BLE001 - the caller sees it by the status and in the log
        traceback.print_exc()
    finally:
        with suppress(Exception):
            sys.stdout.flush()
        os._exit(status)


def _redirect_standard_streams(paths: list[str]) -> None:
    """Open three files as standard input, output and error."""
    for target_fd, path in enumerate(paths):
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT if target_fd else os.O_RDONLY, 0o644)
        os.dup2(fd, target_fd)
        os.closerange(3, fd + 1)


def _run_python_command(argv: list[str]) -> int:
    """Run `python <argv>` inside this process: `-m sipherd` (the sipherd command), `-c CODE` or a script."""
    sys.orig_argv = [sys.executable, *argv]
    if argv[0] == "-P":  # nothing is added to sys.path here anyway
        argv = argv[1:]
    if argv[0] == str(PROJECT_ROOT / "bin/sipherd"):
        argv = ["-m", "sipherd", *argv[1:]]
    if argv[:2] == ["-m", "sipherd"]:
        from sipherd import cli

        sys.argv = ["sipherd", *argv[2:]]
        cli.main()
    elif argv[0] == "-c":
        sys.argv = ["-c", *argv[2:]]
        exec(argv[1], {"__name__": "__main__"})
    else:
        sys.argv = argv
        runpy.run_path(argv[0], run_name="__main__")
    return 0


def _select_fault_target_processes(fault_target: str) -> None:
    """Select the processes whose system calls are made to fail: this one ("itself") or those that
    it starts ("children").
    """
    pid = os.getpid()
    pid_range = {"itself": (pid, pid), "children": (pid + 1, syscall_faults.MAX_PID)}
    if fault_target:
        syscall_faults.write_target_pids(os.environ["FAILING_CALLS_FILE"], pid_range[fault_target])


class ForkServerProcess:
    """A program started by the fork server, with the interface of subprocess.Popen."""

    def __init__(self, fork_server: ForkServerClient, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._fork_server = fork_server
        self._pidfd = open_pidfd(pid)

    def poll(self) -> int | None:
        """Return the exit status, or None while the process is running."""
        return self._wait_for_exit(0.0)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process and return its exit status."""
        status = self._wait_for_exit(timeout)
        if status is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        return status

    def _wait_for_exit(self, timeout_s: float | None) -> int | None:
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._pidfd, select.POLLIN)
            if poller.poll(None if timeout_s is None else 1e3 * timeout_s):
                self.returncode = self._fork_server.send_request({"ended": self.pid})
                os.close(self._pidfd)
        return self.returncode

    def send_signal(self, signal_number: int) -> None:
        """Send a signal to the process if it is still running."""
        if self.poll() is None:
            os.kill(self.pid, signal_number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class ForkServerClient:
    """Client of the fork server, which starts programs with preloaded modules."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "loadtests.nodes.warm_start"],
            cwd=PROJECT_ROOT,
            env={**os.environ, "PYTHONPATH": str(PROJECT_ROOT), **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._request_pipe, self._response_pipe = self._process.stdin, self._process.stdout
        self._network = os.stat("/proc/thread-self/ns/net")
        self._pipe_lock = threading.Lock()

    def can_enter(self, network: Path) -> bool:
        """Return True if programs can be started in the network namespace to which this file refers."""
        return os.geteuid() == 0 or os.path.samestat(network.stat(), self._network)

    def start(
        self,
        argv: Sequence[str],
        log: Path,
        environment: Mapping[str, str] | None = None,
        fault_target: str = "",
        network: Path | None = None,
    ) -> ForkServerProcess:
        """Start Python with the arguments `argv` and its output going to `log`.

        By default the program inherits the environment. `fault_target` selects where injected
        system call faults apply: "itself" for the program, or "children" for the processes that it
        starts. `network` is the file of a network namespace for the program.
        """
        return self._fork(argv, [Path(os.devnull), log, log], network, environment, fault_target)

    def run(
        self, argv: Sequence[str], timeout_s: float | None = None, stdin_text: str = "", network: Path | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run Python with the arguments `argv`, and return its exit status and output."""
        with tempfile.TemporaryDirectory() as directory:
            stdin, stdout, stderr = streams = [Path(directory, name) for name in ("stdin", "stdout", "stderr")]
            stdin.write_text(stdin_text)
            process = self._fork(argv, streams, network)
            try:
                status = process.wait(timeout_s)
            finally:
                process.kill()
            return subprocess.CompletedProcess(argv, status, stdout.read_text(), stderr.read_text())

    def _fork(
        self,
        argv: Sequence[str],
        streams: list[Path],
        network: Path | None,
        environment: Mapping[str, str] | None = None,
        fault_target: str = "",
    ) -> ForkServerProcess:
        request = {
            "words": [*argv],
            "streams": [*map(str, streams)],
            "cpus": [*os.sched_getaffinity(0)],
            "network": network and str(network),
            "environment": environment,
            "who": fault_target,
        }
        return ForkServerProcess(self, self.send_request(request))

    def preload_module(self, module: str) -> None:
        """Preload a module that later programs need, such as a database driver."""
        self.send_request({"load": module})

    def send_request(self, request: Mapping[str, object]) -> int:
        """Send a request to the fork server and return its integer result."""
        with self._pipe_lock:
            self._request_pipe.write(json.dumps(request).encode() + b"\n")
            self._request_pipe.flush()
            return int(self._response_pipe.readline())

    def close(self) -> None:
        """Stop the fork server. The programs it started should have exited already."""
        self._request_pipe.close()
        self._process.wait(10)
        self._response_pipe.close()


@functools.cache
def shared_fork_server() -> ForkServerClient:
    """Return this process's shared fork server, starting it on first use."""
    client = ForkServerClient({})
    atexit.register(client.close)
    return client


class PreloadedServer:
    """A server started by the fork server from a settings file. It can be restarted."""

    def __init__(self, directory: Path, settings: str) -> None:
        self.directory, self.port = directory, find_free_port()
        self.config_path, self.log_path = directory / "s.toml", directory / "stderr"
        self.config_path.write_text(settings.replace("PORT", str(self.port)))
        self.process: subprocess.Popen[bytes] | ForkServerProcess | None = None

    @property
    def runtime_dir(self) -> Path:
        """The directory in which the server keeps its shared memory tables and its control socket."""
        return self.directory / "var"

    @property
    def log(self) -> str:
        """The server's complete log so far."""
        return self.log_path.read_text() if self.log_path.exists() else ""

    @property
    def pid(self) -> int:
        """The supervisor's PID."""
        assert self.process is not None
        return self.process.pid

    def launch(self) -> Self:
        """Start the server without waiting for it."""
        argv = ["-m", "sipherd", "run", "-c", str(self.config_path)]
        self.process = shared_fork_server().start(argv, self.log_path)
        return self

    def start(self) -> Self:
        """Start the server and wait until it is running."""
        before = self.log.count(" running ")
        self.launch()
        is_up = lambda: self.log.count(" running ") > before or self.poll_exit_status() is not None  # noqa: E731
        wait_for(is_up, START_TIMEOUT_S)
        assert self.poll_exit_status() is None, self.log
        return self

    def poll_exit_status(self) -> int | None:
        """Return the exit status, or None while the server is running."""
        assert self.process is not None
        return self.process.poll()

    def wait(self, timeout_s: float = WAIT_TIMEOUT_S) -> int:
        """Wait for the server to exit and return its exit status."""
        assert self.process is not None
        return self.process.wait(timeout_s)

    def signal(self, signal_number: int) -> None:
        """Send a signal to the supervisor if it is still running."""
        assert self.process is not None
        self.process.send_signal(signal_number)

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> None:
        """Kill the supervisor and wait until all its children have exited."""
        members = processes.process_tree_pids(self.pid)
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGKILL)
        self.wait()
        wait_for(lambda: not any(map(processes.is_process_alive, members)))

    def cleanup(self) -> None:
        """Kill the server if it is still running."""
        if self.process is not None and self.poll_exit_status() is None:
            self.kill()

    def ctl(self, method: str, *values: Any, **params: Any) -> Any:
        """Run a control command, assert that it succeeds, and return its result."""
        response = send_command(self.runtime_dir, method, list(values) or params)
        assert "error" not in response, response
        return response["result"]


class FastStartingSipherd(Sipherd):
    """A sipherd server that starts quickly, because it is forked from a process that has already
    imported its modules.
    """

    def __init__(self, fork_server: ForkServerClient, directory: Path, settings: str, port: int) -> None:
        super().__init__(directory, port=port, capacity=1_000, settings=settings)
        self._fork_server = fork_server
        self.forked_process: ForkServerProcess | None = None

    @property
    def pid(self) -> int:
        """The supervisor's PID, or 0 before the start."""
        return self.forked_process.pid if self.forked_process else 0

    @property
    def exit_status(self) -> int | None:
        """The exit status, or None if no exit has been detected yet."""
        return self.forked_process.returncode if self.forked_process else None

    def start_without_waiting(self, fault_target: str = "") -> None:
        """Start the server without waiting for it.

        `fault_target` selects where injected system call faults apply: "itself" for the supervisor,
        or "children" for the processes that it starts.
        """
        self.forked_process = self._fork_server.start(
            self.server_command_line()[1:], self.log_path, fault_target=fault_target
        )

    def has_ended(self, timeout_s: float = 0.0) -> bool:
        """Return True if the server has exited or exits within `timeout_s`."""
        with suppress(subprocess.TimeoutExpired):
            return self.forked_process is not None and self.forked_process.wait(timeout_s) is not None
        return False

    def wait_until_running(self, timeout_s: float) -> bool:
        """Wait until the server is running; return False if it exits or times out."""
        deadline = time.monotonic() + timeout_s
        while f"supervisor[{self.pid}]: running" not in self.log:
            if self.has_ended() or time.monotonic() > deadline:
                return False
            time.sleep(0.005)
        return True

    def signal(self, signal_number: int) -> None:
        """Send a signal to the supervisor."""
        if self.forked_process is not None:
            self.forked_process.send_signal(signal_number)

    def terminate_and_wait(self, timeout_s: float = 20.0) -> int:
        """Send SIGTERM and return the exit status; raise ServerFailed on timeout."""
        self.signal(signal.SIGTERM)
        if not self.has_ended(timeout_s):
            self.kill_supervisor()
            raise ServerFailed(f"still running {timeout_s:.0f} s after SIGTERM")
        assert self.exit_status is not None
        return self.exit_status

    def kill_supervisor(self) -> None:
        """Kill the supervisor with SIGKILL; the kernel then kills its children."""
        members = processes.process_tree_pids(self.pid)
        self.signal(signal.SIGKILL)
        self.has_ended(10)
        deadline = time.monotonic() + 5
        while any(processes.is_process_alive(member) for member in members) and time.monotonic() < deadline:
            time.sleep(0.002)


if __name__ == "__main__":
    main()
