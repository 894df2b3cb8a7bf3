"""The control socket client that `sipherd ctl` uses.

Scripts run it often, so this module avoids slow imports.
"""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from proxy.errors import ExitStatus, SipherdError
from workers.system.login_names import find_sudo_user
from workers.tables.runtime_dir import CONTROL_SOCKET, is_runtime_dir_in_use

COMMAND_TIMEOUT_S: Final = 60.0
# interval between liveness checks while waiting for a response
LIVENESS_CHECK_INTERVAL_S: Final = 0.5
# time allowed from the start of SIP service, or an upgrade, until commands are accepted
_SERVER_STARTUP_GRACE_S: Final = 10.0
CONNECT_RETRY_DELAY_S: Final = 0.02
READ_CHUNK_BYTES: Final = 1 << 20
SUDO_USER_MEMBER: Final = "sudo_user"  # of a JSON-RPC request
CONSOLE_LINK_METHOD: Final = "console_link"  # only on the control socket; returns a URL that logs its caller in

ResultT = TypeVar("ResultT")


class ServerNotRunning(SipherdError):
    """No server is listening on the control socket."""

    exit_status = ExitStatus.NOT_RUNNING


class ControlAccessDenied(SipherdError):
    """Access to the control socket was denied because the server runs as another user."""

    exit_status = ExitStatus.PERMISSION_DENIED


class ServerNotResponding(SipherdError):
    """The server is running but did not respond in time."""

    exit_status = ExitStatus.SERVER_UNRESPONSIVE


def send_command(
    directory: Path, method: str, params: list[Any] | dict[str, Any], timeout_s: float = COMMAND_TIMEOUT_S
) -> dict[str, Any]:
    """Send a JSON-RPC request to the server in a runtime directory and return the response."""
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params, **_describe_sudo_user()}
    path = directory / CONTROL_SOCKET
    deadline = time.monotonic() + timeout_s
    try:
        with _connect_and_send(directory, json.dumps(request).encode() + b"\n", deadline) as server:
            line = _read_line(server, directory, deadline)
    except (BrokenPipeError, ConnectionResetError):
        line = b""
    # BlockingIOError: the server has stopped accepting connections
    except (TimeoutError, BlockingIOError):
        raise ServerNotResponding(_timeout_message(directory, timeout_s)) from None
    except PermissionError:
        raise ControlAccessDenied(
            f"{path} belongs to another user: run this command as root or as that user."
        ) from None
    except OSError as error:
        raise ServerNotRunning(
            f"cannot connect to the server at {path}: {error.strerror}. Start it, or specify its configuration with -c."
        ) from None
    # for example, the server ran out of memory; its log has the reason
    if not line.endswith(b"\n"):
        raise SipherdError("the server closed the connection before the response was complete.")
    response: dict[str, Any] = json.loads(line)
    return response


def send_notification(directory: Path, method: str, params: list[Any]) -> None:
    """Send a JSON-RPC notification if a server accepts it at once. Do not wait for its execution."""
    with suppress(OSError, SipherdError), _connect(directory, time.monotonic()) as server:
        request = {"jsonrpc": "2.0", "method": method, "params": params, **_describe_sudo_user()}
        server.send(json.dumps(request).encode() + b"\n")


def _describe_sudo_user() -> dict[str, str]:
    """Return the member for the audit log. The server can see only the user that sudo has switched to."""
    name = find_sudo_user()
    return {SUDO_USER_MEMBER: name} if name else {}


def _connect_and_send(directory: Path, request: bytes, deadline: float) -> socket.socket:
    """Connect to the control socket and send `request`. Retry if the control process exits before
    it has received the request.
    """
    while True:
        server = _connect(directory, min(deadline, time.monotonic() + _SERVER_STARTUP_GRACE_S))
        try:
            _send_request(server, request, directory, deadline)
            return server
        except BrokenPipeError:
            server.close()
            if time.monotonic() >= deadline:
                raise
        except BaseException:
            server.close()
            raise


def _send_request(server: socket.socket, request: bytes, directory: Path, deadline: float) -> None:
    """Send all of `request` on the control socket `server`.

    Raise TimeoutError once `deadline` has passed, or if the heartbeats in the runtime directory
    `directory` show that the whole server hangs.
    """
    unsent = memoryview(request)
    while unsent:
        unsent = unsent[_retry_on_timeout(partial(server.send, unsent), directory, deadline) :]


def _read_line(server: socket.socket, directory: Path, deadline: float) -> bytes:
    """Read one line from the control socket `server`.

    Raise TimeoutError once `deadline` has passed, or if the heartbeats in the runtime directory
    `directory` show that the whole server hangs.
    """
    line = bytearray()
    while not line.endswith(b"\n"):
        chunk = _retry_on_timeout(partial(server.recv, READ_CHUNK_BYTES), directory, deadline)
        if not chunk:
            break
        line += chunk
    return bytes(line)


def _retry_on_timeout(call: Callable[[], ResultT], directory: Path, deadline: float) -> ResultT:
    """Call the socket operation `call`, and repeat it whenever it times out.

    Raise TimeoutError once the monotonic time `deadline` has passed, or as soon as the heartbeats
    in the runtime directory `directory` show that the whole server hangs.
    """
    while True:
        try:
            return call()
        except TimeoutError:
            if time.monotonic() >= deadline or _is_server_frozen(directory):
                raise


def _is_server_frozen(directory: Path) -> bool:
    from workers.control.health import is_server_frozen  # imported lazily to keep startup fast

    return is_server_frozen(directory)


def _timeout_message(directory: Path, timeout_s: float) -> str:
    if _is_server_frozen(directory):
        return "the server is frozen: no process is sending heartbeats."
    return f"no response within {timeout_s:.0f} s."


def _connect(directory: Path, deadline: float) -> socket.socket:
    """Connect to the control socket, retrying while the server is starting.

    A starting server handles SIP before it accepts commands.
    """
    while True:
        try:
            return _connect_once(directory)
        except (FileNotFoundError, ConnectionRefusedError):
            if time.monotonic() >= deadline or not is_runtime_dir_in_use(directory):
                raise
        time.sleep(CONNECT_RETRY_DELAY_S)


def _connect_once(directory: Path) -> socket.socket:
    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        server.settimeout(LIVENESS_CHECK_INTERVAL_S)
        server.connect(f"/proc/self/fd/{directory_fd}/{CONTROL_SOCKET}")
    except OSError:
        server.close()
        raise
    finally:
        os.close(directory_fd)
    return server
