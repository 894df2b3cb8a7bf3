"""Carries out the steps of `sipherd cluster apply` on one node. Each step can be repeated."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from proxy.errors import ConfigError, SipherdError
from workers.backup.directory_scan import STAGING_PREFIX
from workers.cluster_admin.file_sets import list_shared_files, read_files
from workers.cluster_admin.messages import ApplyRecord, Request, Response
from workers.cluster_admin.staged_check import check_files
from workers.cluster_admin.switchover import call_server, wait_for
from workers.cluster_setup.host_files import changing_files
from workers.control.client import send_command, send_notification
from workers.control.health import HealthStatus, check_health
from workers.control.reload import reload_server
from workers.runtime.peer_commands import RUNNING_SETTINGS_METHOD
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.toml_file import runtime_dir
from workers.system.durable_files import create_staging_file, install_durably
from workers.tables.runtime_dir import supervisor_pid

# It is not in `runtime_dir`, where the server's user could plant code for `--undo`. Backups and exports skip this name.
RECORD_FILE: Final = f"{STAGING_PREFIX}apply.json"
_UNIT: Final = "sipherd"
_RESTART_TIMEOUT_S: Final = 180


class NodeAgent:
    """The steps for the node on which this runs."""

    def __init__(self, config: Path) -> None:
        self._config = config.absolute()
        self._directory, self._record_path = self._config.parent, self._config.with_name(RECORD_FILE)
        self._runtime_dir = runtime_dir(config)
        self._handlers: dict[str, Callable[[Request], Response]] = {
            "describe": self._describe,
            "check": self._check,
            "begin": self._begin,
            "install": self._install,
            "reload": self._reload,
            "restart": self._restart,
        }

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`. The steps of two runs do not overlap."""
        if request.step == "greet":
            return Response()
        lock_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(lock_fd, fcntl.LOCK_EX)
            if request.step not in ("describe", "check", "begin") and request.run_id != self._read_record().run_id:
                return Response(errors=["another `sipherd cluster apply` has taken over"], is_superseded=True)
            response = self._handlers[request.step](request)
        except ConfigError as error:
            return Response(errors=list(error.errors))
        except subprocess.TimeoutExpired as error:
            return Response(errors=[f"the {request.step} has not finished within {error.timeout:.0f} s"])
        except (SipherdError, OSError) as error:
            return Response(errors=[str(error)])
        finally:
            os.close(lock_fd)
        return response

    def _read_record(self) -> ApplyRecord:
        with suppress(FileNotFoundError, ValidationError):
            return ApplyRecord.model_validate_json(self._record_path.read_bytes())
        return ApplyRecord()

    def _describe(self, request: Request) -> Response:
        names, is_active = list(request.names), False
        with suppress(SipherdError):  # an interrupted run may have left files that do not fit together
            names += list_shared_files(load_config(self._config, NeededSecrets.NONE))
        if is_running := bool(supervisor_pid(self._runtime_dir)):
            tags = call_server(self._runtime_dir, "clusterer_list_shtags")
            is_active = any(tag["State"] == "active" for tag in tags)
        files = read_files(self._directory, names)
        return Response(is_running=is_running, is_active=is_active, files=files, record=self._read_record())

    def _check(self, request: Request) -> Response:
        pid, running = supervisor_pid(self._runtime_dir), dict[str, Any]()
        if pid:  # a server before version 1.2 cannot tell, but rejects the reload
            running = send_command(self._runtime_dir, RUNNING_SETTINGS_METHOD, {}).get("result", {})
        response = check_files(self._config, self._runtime_dir, request.files, running)
        if response.restart_settings:
            with suppress(OSError):
                response.can_restart = _systemctl("show", "--property=MainPID", "--value").stdout.strip() == str(pid)
        return response

    def _begin(self, request: Request) -> Response:
        staged = create_staging_file(self._record_path)
        staged.write_text(request.record.model_dump_json())
        install_durably(staged, self._record_path)
        return Response()

    def _install(self, request: Request) -> Response:
        with changing_files(self._runtime_dir) as files:
            # The configuration comes last, because it names the other files.
            for name in sorted(request.files, key=lambda name: name == self._config.name):
                files.write(self._directory / name, request.files[name])
        return Response()

    def _reload(self, _request: Request) -> Response:
        if not supervisor_pid(self._runtime_dir):
            return Response(summary="the server is not running, and will use the files when it starts")
        outcome = reload_server(self._runtime_dir)
        send_notification(
            self._runtime_dir, "audit_note", ["sipherd cluster apply", "failed" if outcome.refused else "OK"]
        )
        if outcome.refused:
            return Response(errors=list(outcome.refused), is_rejected=True)
        return self._report(f"reloaded, changed: {outcome.changed.replace(',', ', ')}")

    def _restart(self, _request: Request) -> Response:
        if (result := _systemctl("restart")).returncode:
            return Response(errors=[f"`systemctl restart {_UNIT}` has failed: {result.stderr.strip()}"])
        wait_for(lambda: check_health(self._runtime_dir).status == HealthStatus.SERVING, _RESTART_TIMEOUT_S / 2)
        return self._report("restarted")

    def _report(self, summary: str) -> Response:
        health = check_health(self._runtime_dir)
        if health.status == HealthStatus.NOT_SERVING:
            return Response(errors=[health.reason])
        warnings = call_server(self._runtime_dir, "warnings")["Warnings"]
        # The nodes differ until the last one has the files.
        return Response(summary=summary, warnings=[x for x in warnings if not x.startswith("not ready for a failover")])


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["systemctl", *arguments, _UNIT]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_RESTART_TIMEOUT_S)


def serve_agent(config: Path) -> None:
    """Respond to the requests on standard input. A lost connection does not interrupt a step."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    agent = NodeAgent(config)
    for line in sys.stdin.buffer:
        try:
            response = agent.run_step(Request.model_validate_json(line))
        except ValidationError:
            response = Response(errors=["the request is not understood: upgrade sipherd on this node"])
        print(f"\n{response.model_dump_json()}", flush=True)
