"""Carries out the steps of `sipherd cluster apply` on one node. Each step can be repeated."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from proxy.errors import ConfigError, SipherdError
from proxy.releases import describe_unsupported_version
from sipherd.cluster_admin.file_sets import (
    compute_file_digests,
    list_external_files,
    list_secret_files,
    list_shared_files,
    list_used_files,
)
from sipherd.cluster_admin.messages import (
    HEARTBEAT_INTERVAL_S,
    OLD_PROTOCOL_VERSION,
    PROTOCOL,
    NodeDescription,
    Request,
    Response,
)
from sipherd.cluster_admin.node_files import InstallRejected, NodeFiles
from sipherd.cluster_admin.staged_check import check_files
from sipherd.cluster_admin.switchover import call_server, wait_for
from sipherd.cluster_admin.versions import list_digests
from workers.control.client import send_command, send_notification
from workers.control.health import HealthStatus, check_health
from workers.control.reload import reload_server
from workers.runtime.peer_commands import RUNNING_SETTINGS_METHOD
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.toml_file import runtime_dir
from workers.tables.runtime_dir import supervisor_pid

_UNIT: Final = "sipherd"
_RESTART_TIMEOUT_S: Final = 180
LOCK_TIMEOUT_S: Final = 60.0
_SILENCE_TIMEOUT_S: Final = 6 * HEARTBEAT_INTERVAL_S  # ssh takes hours to notice that the other machine has lost power
_START_DURATION_S: Final = 10.0  # a server reads its files at most this long before it records its start
_READ_CHUNK_BYTES: Final = 1 << 20


class LocalServer:
    """The server of the node on which this runs."""

    def __init__(self, config: Path) -> None:
        self._config = config
        self._runtime_dir = runtime_dir(config)

    @property
    def is_running(self) -> bool:
        """True if the supervisor runs."""
        return bool(supervisor_pid(self._runtime_dir))

    def is_active(self) -> bool:
        """Return True if a sharing tag is active here. A cold standby has none."""
        tags = send_command(self._runtime_dir, "clusterer_list_shtags", []).get("result", ())
        return any(tag["State"] == "active" for tag in tags)

    def read_start_time(self) -> float:
        """Return a Unix time before which the server cannot have read its files."""
        return float(call_server(self._runtime_dir, "ps")["Processes"][0]["Started"]) - _START_DURATION_S

    def check(self, files: NodeFiles, request: Request) -> Response:
        """Check the files of a change, and find the settings that need a restart."""
        assert request.change is not None
        pid = supervisor_pid(self._runtime_dir)
        running: dict[str, Any] = {}
        if pid:
            running = send_command(self._runtime_dir, RUNNING_SETTINGS_METHOD, {}).get("result", {})
        contents = files.read_contents(list_digests([request.change.after])) | request.contents
        response = check_files(self._config, self._runtime_dir, request.change, contents, running)
        if response.restart_settings:
            with suppress(OSError):
                response.can_restart = _systemctl("show", "--property=MainPID", "--value").stdout.strip() == str(pid)
        return response

    def reload(self) -> Response:
        """Reload, and wait for the result."""
        outcome = reload_server(self._runtime_dir)
        if outcome.refused:
            return Response(errors=list(outcome.refused), is_rejected=True)
        response = self._report("reloaded")
        response.changes = [] if outcome.changed == "nothing" else outcome.changed.split(",")
        return response

    def restart(self) -> Response:
        """Restart systemd's unit, and wait until it serves."""
        began_at = time.time()
        if (result := _systemctl("restart")).returncode:
            reason = " ".join(_read_logged_errors(began_at)) or result.stderr.strip()
            return Response(errors=[f"`systemctl restart {_UNIT}` has failed: {reason}"])
        wait_for(lambda: check_health(self._runtime_dir).status == HealthStatus.SERVING, _RESTART_TIMEOUT_S / 2)
        return self._report("restarted")

    def write_audit_note(self, text: str, outcome: str) -> None:
        """Write a line to the audit log."""
        send_notification(self._runtime_dir, "audit_note", [text, outcome])

    def _report(self, summary: str) -> Response:
        health = check_health(self._runtime_dir)
        if health.status == HealthStatus.NOT_SERVING:
            return Response(errors=[health.reason])
        warnings = call_server(self._runtime_dir, "warnings")["Warnings"]
        # The nodes differ until the last one has the files.
        return Response(summary=summary, warnings=[x for x in warnings if not x.startswith("not ready for a failover")])


class NodeAgent:
    """The steps for the node on which this runs. It holds the node's lock from the first step until `close`."""

    def __init__(self, config: Path, create_server: Callable[[Path], LocalServer] = LocalServer) -> None:
        self._config = config.absolute()
        self._create_server = create_server
        self._handlers: dict[str, Callable[[Request], Response]] = {
            "lock": lambda _: Response(),
            "describe": self._describe,
            "fetch": lambda request: Response(contents=self._files.read_contents(request.names)),
            "check": lambda request: self._server.check(self._files, request),
            "install": self._install,
            "reload": self._load,
            "restart": self._load,
            "finish": self._finish,
        }

    @cached_property
    def _files(self) -> NodeFiles:
        os.stat(self._config)  # raises PermissionError, which tells a missing --sudo from a broken file
        return NodeFiles(self._config.parent, runtime_dir(self._config))

    @cached_property
    def _server(self) -> LocalServer:
        return self._create_server(self._config)

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`."""
        if request.step == "greet":
            return Response(protocol=PROTOCOL)
        try:
            holder = f"`sipherd cluster apply` of {request.operator} on node {request.origin}"
            if not wait_for(lambda: self._files.try_lock(holder), LOCK_TIMEOUT_S):
                raise SipherdError(f"the files are locked by {self._files.describe_lock_holder()}: try again later")
            response = self._handlers[request.step](request)
        except ConfigError as error:
            return Response(errors=list(error.errors))
        except InstallRejected as error:
            return Response(errors=[str(error)], is_rejected=True)
        except subprocess.TimeoutExpired as error:
            return Response(errors=[f"the {request.step} has not finished within {error.timeout:.0f} s"])
        except (SipherdError, OSError) as error:
            return Response(errors=[str(error)], is_denied=isinstance(error, PermissionError) and os.geteuid() != 0)
        response.warnings += self._files.notes
        self._files.notes.clear()
        return response

    def close(self) -> None:
        """Release the lock."""
        if "_files" in vars(self):
            self._files.unlock()

    def _describe(self, request: Request) -> Response:
        state = self._files.state
        description = NodeDescription(log=state.log, is_unfinished=state.is_unfinished)
        used_files = []
        with suppress(SipherdError):  # the configuration may be half edited
            config = load_config(self._config, NeededSecrets.NONE)
            description.node_id = config.node.id
            description.shared = list_shared_files(config)
            used_files = list_used_files(config)
            description.secret_names = list_secret_files(config)
            description.external_names = list_external_files(config, used_files, description.shared)
            if (key_file := config.cluster.key_file) and not config.cluster.shared_key:
                description.own_key_digest = compute_file_digests([str(key_file)]).get(str(key_file), "")
        names = {*request.names, *description.shared}.union(*(each.files for each in state.log))
        snapshot = self._files.take_snapshot(names)
        self._files.sync_files([*snapshot.files, *description.external_names])
        description.files = snapshot.files
        description.foreign_links = snapshot.foreign_links
        description.external_digests = compute_file_digests({*description.external_names, *request.external_names})
        description.stored_digests = self._files.list_stored_digests()
        description.is_running = self._server.is_running
        if description.is_running:
            description.is_active = self._server.is_active()
            loaded_at = max(state.reloaded_at, self._server.read_start_time())
            description.is_up_to_date = bool(used_files) and max(map(_read_change_time, used_files)) < loaded_at
        return Response(description=description)

    def _install(self, request: Request) -> Response:
        assert request.change is not None
        self._files.install(request.change, request.contents)
        return Response()

    def _load(self, request: Request) -> Response:
        """Reload or restart the server."""
        if not self._server.is_running and request.step == "reload":
            return Response(summary="the server is not running, and will use the files when it starts")
        load = self._server.reload if request.step == "reload" else self._server.restart
        began_at = time.time()
        if request.change is None:
            response = load()
        else:
            with _deferring_signals(), self._files.lend(request.change.before, request.change.after, request.contents):
                response = load()
        if response.summary and (changes := [*response.changes, *request.names]):
            response.summary += f", changed: {', '.join(changes)}"
        self._files.state.reloaded_at = 0 if response.errors or request.change else began_at
        self._files.save_state()
        log = self._files.state.log
        what = "a rollback" if request.change or not log else f"version {log[-1].number}"
        note = f"sipherd cluster apply: {request.step} for {what}, by {request.operator} on node {request.origin}"
        self._server.write_audit_note(note, "failed" if response.errors else "OK")
        return response

    def _finish(self, _request: Request) -> Response:
        self._files.finish()
        return Response()


def _read_change_time(path: Path) -> float:
    """Return when a file, the link to it or its directory last changed. No tool can set this, unlike the mtime."""
    return max(path.stat().st_ctime, path.lstat().st_ctime, path.parent.stat().st_ctime)


@contextmanager
def _deferring_signals() -> Iterator[None]:
    former = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *arguments, _UNIT]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_RESTART_TIMEOUT_S)


def _read_logged_errors(since: float) -> list[str]:
    """Return the distinct errors in the server's journal since a Unix time. systemctl only says that it has failed."""
    command = ["journalctl", "--quiet", "--output=cat", "--priority=err", f"--since=@{since:.6f}"]
    command.append(f"_SYSTEMD_UNIT={_UNIT}.service")
    with suppress(OSError, subprocess.TimeoutExpired):
        output = subprocess.run(command, capture_output=True, text=True, timeout=_RESTART_TIMEOUT_S).stdout
        return list(dict.fromkeys(line.removeprefix("sipherd: ") for line in output.splitlines()))
    return []


def serve_agent(config: Path) -> None:
    """Respond to the requests on standard input. A lost connection does not interrupt a step."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with closing(NodeAgent(config)) as agent:
        is_locked = False
        for line in read_request_lines(sys.stdin.fileno(), _SILENCE_TIMEOUT_S):
            try:
                request = Request.model_validate_json(line)
            except ValidationError:
                response = Response(errors=["the request is not understood: install the same sipherd on all nodes"])
            else:
                is_locked |= request.step == "lock"
                if is_locked or request.step == "greet":
                    response = agent.run_step(request)
                else:
                    response = Response(
                        errors=[f"the requesting node {describe_unsupported_version(OLD_PROTOCOL_VERSION)}"]
                    )
            print(f"\n{response.model_dump_json()}", flush=True)


def read_request_lines(fd: int, timeout_s: float) -> Iterator[bytes]:
    """Yield the lines that are not heartbeats, until the input ends or is silent for `timeout_s`."""
    received = bytearray()
    while select.select([fd], [], [], timeout_s)[0] and (chunk := os.read(fd, _READ_CHUNK_BYTES)):
        received += chunk
        if b"\n" in chunk:
            *lines, received = received.split(b"\n")
            yield from (bytes(line) for line in lines if line)
