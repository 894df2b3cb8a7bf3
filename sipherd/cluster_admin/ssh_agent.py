"""Runs the agent of another node through ssh. The cluster link is not used, so that its key cannot install code."""

from __future__ import annotations

import os
import select
import shlex
import subprocess
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import ValidationError

from proxy.releases import UPGRADE_PATH_ADVICE, describe_unsupported_version
from sipherd.cluster_admin.messages import HEARTBEAT_INTERVAL_S, OLD_PROTOCOL_VERSION, PROTOCOL, Request, Response
from workers.system.progress import hiding_progress

_STEP_TIMEOUT_S: Final = 300.0  # longer than a restart may take
_LOGIN_TIMEOUT_S: Final = 60.0  # ssh may ask for a password, or the node may be overloaded
_READ_CHUNK_BYTES: Final = 1 << 20
# What ssh, sudo or the shell has printed, what to do about it, and whether the node may simply be down.
_DIAGNOSES: Final = (
    (
        ("IDENTIFICATION HAS CHANGED",),
        "If that machine was replaced, remove its old host key with `ssh-keygen -R {host}`, and log in to it once",
        False,
    ),
    (("Host key verification failed",), "Log in once with `{ssh} {host}`, to check and accept its host key", False),
    (
        ("Permission denied (", "Too many authentication failures"),
        'Allow this user\'s ssh key there, or log in as another user: --ssh "ssh -l USER" --sudo',
        False,
    ),
    (("sudo:",), "Allow that user to run `sudo sipherd` without a password", False),
    (("command not found", "sipherd: not found"), "Install sipherd there, in the PATH of an ssh session", False),
    (("invalid choice",), f"Its sipherd is too old: {UPGRADE_PATH_ADVICE}", False),
    (
        ("Connection refused", "kex_exchange_identification", "banner exchange"),
        'The machine is up, but has no ssh server on that port. Start it, or name the port: --ssh "ssh -p PORT"',
        True,
    ),
)


class SshAgent:
    """One ssh session for all steps, so that the operator logs in once. It is opened again after a failure.

    `is_replicating` says that the node is up according to the cluster link.
    """

    def __init__(self, ssh_command: str, host: str, config: Path, uses_sudo: bool, is_replicating: bool) -> None:
        remote = [*(["sudo", "-n"] if uses_sudo else []), "sipherd", "cluster", "agent", "-c", str(config)]
        self._command = [*shlex.split(ssh_command), host, *map(shlex.quote, remote)]
        self._ssh_command = ssh_command
        self._host = host
        self._is_replicating = is_replicating
        self._process: subprocess.Popen[bytes] | None = None
        self._error_output = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
        self._session_lock = threading.Lock()
        self._is_closed = threading.Event()
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`."""
        with self._session_lock:
            try:
                if self._process is None and (response := self._log_in(request)).errors:
                    self._disconnect()
                else:
                    response = self._exchange(request, _STEP_TIMEOUT_S)
            except (OSError, EOFError) as error:
                self._disconnect()
                return self._explain_failure(error)
        if response.is_denied:
            response.advice = "The user that ssh logs in as is not root: add --sudo"
        return response

    def _explain_failure(self, error: Exception) -> Response:
        self._error_output.seek(0)
        output = self._error_output.read().decode(errors="replace").strip()
        reason = "".join(output.splitlines()[-1:]) or str(error)
        response = Response(errors=[f"`{shlex.join(self._command)}` has failed: {reason}"])
        if isinstance(error, FileNotFoundError | PermissionError):
            response.advice = "Install an ssh client, or correct --ssh"
            return response
        for signs, advice, may_be_down in _DIAGNOSES:
            if any(sign in output for sign in signs):
                response.advice = advice.format(host=self._host, ssh=self._ssh_command)
                response.is_unreachable = may_be_down
                return response
        response.is_unreachable = True
        if self._is_replicating:
            response.advice = 'The node is up and replicates. Check the firewall, or name the port: --ssh "ssh -p PORT"'
        else:
            response.advice = "If that node is down, add --skip-unreachable to go on without it"
        return response

    def _log_in(self, request: Request) -> Response:
        """Start the agent, and have it take its node's lock."""
        self._error_output.seek(0)
        self._error_output.truncate()
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(self._command, stdin=pipe, stdout=pipe, stderr=self._error_output, bufsize=0)
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        with hiding_progress():
            greeting = self._exchange(Request(step="greet"), _LOGIN_TIMEOUT_S)
        if greeting.protocol < PROTOCOL:
            return Response(errors=[f"it {describe_unsupported_version(OLD_PROTOCOL_VERSION)}"])
        return self._exchange(Request(step="lock", operator=request.operator, origin=request.origin), _STEP_TIMEOUT_S)

    def _send_heartbeats(self) -> None:
        """Keep the agent from releasing its lock while other nodes are at work."""
        while not self._is_closed.wait(HEARTBEAT_INTERVAL_S):
            with self._session_lock, suppress(OSError):
                if self._process is not None and self._process.stdin is not None:
                    os.write(self._process.stdin.fileno(), b"\n")

    def _exchange(self, request: Request, timeout_s: float) -> Response:
        process, deadline = self._process, time.monotonic() + timeout_s
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        unsent, received = memoryview(f"{request.model_dump_json()}\n".encode()), bytearray()
        while (remaining_s := deadline - time.monotonic()) > 0:
            readable, writable, _ = select.select([process.stdout], [process.stdin] if unsent else [], [], remaining_s)
            if writable:
                unsent = unsent[os.write(process.stdin.fileno(), unsent) :]
            if not readable:
                continue
            if not (chunk := os.read(process.stdout.fileno(), _READ_CHUNK_BYTES)):
                raise EOFError("the connection was closed")
            received += chunk
            if received.endswith(b"}\n"):
                with suppress(ValidationError):  # a login script may print something first
                    return Response.model_validate_json(received[:-1].rpartition(b"\n")[2])
        raise TimeoutError(f"no response within {timeout_s:.0f} s")

    def _disconnect(self) -> None:
        if (process := self._process) is not None:
            self._process = None
            with process:  # closes the pipes, which ends the agent after its current step
                assert process.stdin is not None
                process.stdin.close()
                try:
                    process.wait(1)
                except subprocess.TimeoutExpired:
                    process.kill()

    def close(self) -> None:
        """End the session."""
        self._is_closed.set()
        with self._session_lock:
            self._disconnect()
        self._error_output.close()
