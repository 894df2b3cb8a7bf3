"""Runs the agent of another node through ssh. The cluster link is not used, so that its key cannot install code."""

from __future__ import annotations

import os
import select
import shlex
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from pydantic import ValidationError

from workers.cluster_admin.messages import Request, Response

_STEP_TIMEOUT_S: Final = 300.0  # longer than a restart may take
_LOGIN_TIMEOUT_S: Final = 60.0  # ssh may ask for a password, or the node may be overloaded
_READ_CHUNK_BYTES: Final = 1 << 20


class SshAgent:
    """One ssh session for all steps, so that the operator logs in once. It is opened again after a failure."""

    def __init__(self, ssh_command: str, host: str, config: Path, uses_sudo: bool) -> None:
        remote = [*(["sudo", "-n"] if uses_sudo else []), "sipherd", "cluster", "agent", "-c", str(config)]
        self._command = [*shlex.split(ssh_command), host, *map(shlex.quote, remote)]
        self._process: subprocess.Popen[bytes] | None = None
        self._error_output = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`."""
        try:
            if self._process is None:
                self._log_in()
            return self._exchange(request, _STEP_TIMEOUT_S)
        except (OSError, EOFError) as error:
            self._disconnect()
            self._error_output.seek(0)
            last_lines = self._error_output.read().decode(errors="replace").strip().splitlines()[-1:]
            reason = "".join(last_lines) or str(error)
            if "invalid choice" in reason:
                reason = "its version of sipherd is older than 1.2"
            return Response(errors=[f"`{shlex.join(self._command)}` has failed: {reason}"])

    def _log_in(self) -> None:
        self._error_output.seek(0)
        self._error_output.truncate()
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(self._command, stdin=pipe, stdout=pipe, stderr=self._error_output, bufsize=0)
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        self._exchange(Request(step="greet"), _LOGIN_TIMEOUT_S)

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
        self._disconnect()
        self._error_output.close()
