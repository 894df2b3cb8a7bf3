"""The way to the archiver: a datagram socket in `runtime_dir`. A datagram is a `u16` node ID and a message."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

ALL_PEERS: Final = 0  # as a destination
THIS_NODE: Final = 0  # as a sender: the command line or the timekeeper
READ_COMMAND: Final = b"read"  # the CDR file has grown
SAVE_COMMAND: Final = b"save"  # write the state file now
FORGET_GAP_COMMAND: Final = b"forget "  # followed by the gap's key
VERIFY_COMMAND: Final = b"verify "  # followed by the name of a segment
NO_CDRS_MESSAGE: Final = b""  # the response of a node that has no CDR file
CDR_STATUS_ADVICE: Final = "run `sipherd cdr status`"  # in each warning about the copies
_SOCKET_FILE: Final = "archiver.sock"


@contextmanager
def _socket_path(runtime_dir: Path) -> Iterator[str]:
    """Yield a path that fits into a socket address, however long that of the directory is."""
    directory_fd = os.open(runtime_dir, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory_fd}/{_SOCKET_FILE}"
    finally:
        os.close(directory_fd)


def bind_archiver_socket(runtime_dir: Path) -> socket.socket:
    """Return the archiver's non-blocking socket, to which only the server's user may send."""
    (runtime_dir / _SOCKET_FILE).unlink(missing_ok=True)
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    os.fchmod(receiver.fileno(), 0o600)
    with _socket_path(runtime_dir) as path:
        receiver.bind(path)
    return receiver


def send_to_archiver(runtime_dir: Path, sender: int, message: bytes) -> None:
    """Send a message without blocking. Raise OSError if the archiver is not running, or its queue is full."""
    with _socket_path(runtime_dir) as path, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as link:
        link.sendto(sender.to_bytes(2, "little") + message, socket.MSG_DONTWAIT, path)
