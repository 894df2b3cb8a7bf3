"""The other end of the control socket: what `sipherd ctl` asks with.

Scripts ask often, so nothing is imported here that takes long to load.
"""

from __future__ import annotations

import json
import os
import socket
import time
from pathlib import Path
from typing import Any, Final

from proxy.errors import ExitStatus, SipherdError
from workers.tables.runtime_dir import CONTROL_SOCKET, is_in_use

TIMEOUT_S: Final = 60.0
LOOK_S: Final = 0.5  # between two looks at whether a server that gives no answer lives
STARTS_S: Final = 10.0  # from the first phone that is served, or an upgrade, to the first command
AGAIN_S: Final = 0.02
READ_BYTES: Final = 1 << 20


class NotRunning(SipherdError):
    """There is no server to ask."""

    exit_status = ExitStatus.NOT_RUNNING


class NotAllowed(SipherdError):
    """The server is another user's."""

    exit_status = ExitStatus.NOT_ALLOWED


class NoAnswer(SipherdError):
    """There is a server, and it says nothing."""

    exit_status = ExitStatus.NO_ANSWER


def ask(
    folder: Path,
    method: str,
    params: list[Any] | dict[str, Any],
    timeout_s: float = TIMEOUT_S,
) -> dict[str, Any]:
    """The JSON-RPC answer of the server whose runtime folder is `folder`."""
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    path = folder / CONTROL_SOCKET
    deadline = time.monotonic() + timeout_s
    try:
        with _asked(folder, json.dumps(request).encode() + b"\n", deadline) as server:
            line = _read_line(server, folder, deadline)
    except (BrokenPipeError, ConnectionResetError):
        line = b""
    except (TimeoutError, BlockingIOError):  # the latter where nobody takes connections any more
        raise NoAnswer(_silence(folder, timeout_s)) from None
    except PermissionError:
        raise NotAllowed(f"{path} is another user's: ask as root, or as that user.") from None
    except OSError as error:
        raise NotRunning(
            f"no server answers at {path}: {error.strerror}. "
            "Start it, or name its configuration with -c."
        ) from None
    if not line.endswith(b"\n"):  # no memory for it, say: its log knows
        raise SipherdError("the server ended the connection without a whole answer.")
    answer: dict[str, Any] = json.loads(line)
    return answer


def _asked(folder: Path, request: bytes, deadline: float) -> socket.socket:
    """A connection to a process that takes `request`; one that ends leaves it to the next."""
    while True:
        server = _connect(folder, min(deadline, time.monotonic() + STARTS_S))
        try:
            server.sendall(request)
            return server
        except BrokenPipeError:
            server.close()
            if time.monotonic() >= deadline:
                raise
        except BaseException:
            server.close()
            raise


def _read_line(server: socket.socket, folder: Path, deadline: float) -> bytes:
    """One line, which may take long; TimeoutError when nobody is going to send it."""
    found = bytearray()
    while not found.endswith(b"\n"):
        try:
            piece = server.recv(READ_BYTES)
        except TimeoutError:
            if time.monotonic() >= deadline or _is_frozen(folder):
                raise
            continue
        if not piece:
            break
        found += piece
    return bytes(found)


def _is_frozen(folder: Path) -> bool:
    from workers.control.health import is_frozen  # only where there is a reason to ask

    return is_frozen(folder)


def _silence(folder: Path, timeout_s: float) -> str:
    if _is_frozen(folder):
        return "the server is frozen: no process of it gives a sign of life."
    return f"no answer within {timeout_s:.0f} s."


def _connect(folder: Path, until: float) -> socket.socket:
    """A connection; a server that starts serves phones before it takes commands."""
    while True:
        try:
            return _connect_now(folder)
        except (FileNotFoundError, ConnectionRefusedError):
            if time.monotonic() >= until or not is_in_use(folder):
                raise
        time.sleep(AGAIN_S)


def _connect_now(folder: Path) -> socket.socket:
    directory = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        server.settimeout(LOOK_S)
        server.connect(f"/proc/self/fd/{directory}/{CONTROL_SOCKET}")
    except OSError:
        server.close()
        raise
    finally:
        os.close(directory)
    return server
