"""systemd integration: sd_notify messages and the file descriptor store.

The supervisor tells systemd when it is ready, reloading or stopping, and sends watchdog pings. It
also stores its UDP sockets in systemd. If the supervisor is killed, the next one gets these sockets
back, with the datagrams that have arrived meanwhile.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import time
from collections.abc import Mapping, MutableMapping
from typing import Final

SD_LISTEN_FDS_START: Final = 3
_PINGS_PER_WATCHDOG_TIMEOUT: Final = 2
MAX_FDS_PER_MESSAGE: Final = 253  # in one message: the kernel's SCM_MAX_FD


class SystemdNotifier:
    """Client for systemd's sd_notify socket; does nothing when not run under systemd."""

    def __init__(self, address: str = "", watchdog_ping_interval_s: float = 0.0) -> None:
        self.environment = (
            {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": str(round(watchdog_ping_interval_s * 1e6))} if address else {}
        )
        self.watchdog_ping_interval_s = watchdog_ping_interval_s / _PINGS_PER_WATCHDOG_TIMEOUT
        self._socket: socket.socket | None = None
        if address:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
            sock.setblocking(False)
            try:
                sock.connect("\0" + address[1:] if address.startswith("@") else address)
            except OSError:
                sock.close()
            else:
                self._socket = sock

    @classmethod
    def from_environment(cls, environment: MutableMapping[str, str]) -> SystemdNotifier:
        """Create the client from systemd's environment variables, and hide them from children."""
        address = environment.pop("NOTIFY_SOCKET", "")
        is_watched = environment.pop("WATCHDOG_PID", "") in ("", str(os.getpid()))
        period = environment.pop("WATCHDOG_USEC", "0")
        return cls(address, int(period) / 1e6 if is_watched and period.isdigit() else 0.0)

    def notify_ready(self, status: str) -> None:
        """Send READY=1 with a status text, after start-up or after a reload."""
        self._notify(f"READY=1\nSTATUS={status}")

    def notify_reloading(self) -> None:
        """Notify systemd that a reload has started."""
        self._notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1_000}")

    def notify_stopping(self) -> None:
        """Notify systemd that shutdown has started."""
        self._notify("STOPPING=1")

    def notify_watchdog(self) -> None:
        """Ping the systemd watchdog."""
        self._notify("WATCHDOG=1")

    def store_fds(self, name: str, fds: list[int]) -> None:
        """Put descriptors into systemd's descriptor store, so the next supervisor inherits them."""
        for start in range(0, len(fds), MAX_FDS_PER_MESSAGE):
            rights = array.array("i", fds[start : start + MAX_FDS_PER_MESSAGE])
            self._notify(f"FDSTORE=1\nFDNAME={name}", [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)])

    def remove_stored_fds(self, name: str) -> None:
        """Remove the descriptors with this name from systemd's descriptor store."""
        self._notify(f"FDSTOREREMOVE=1\nFDNAME={name}")

    def _notify(self, text: str, ancillary: list[tuple[int, int, array.array[int]]] = []) -> None:  # noqa: B006
        if self._socket is not None:
            with contextlib.suppress(OSError):  # systemd is busy or gone; nothing can be done
                self._socket.sendmsg([text.encode()], ancillary)


def take_systemd_fds(environment: MutableMapping[str, str]) -> dict[str, list[int]]:
    """Take ownership of the descriptors passed by systemd and return them by name."""
    pid, count = environment.pop("LISTEN_PID", ""), environment.pop("LISTEN_FDS", "")
    names = environment.pop("LISTEN_FDNAMES", "").split(":")
    fds_by_name: dict[str, list[int]] = {}
    if pid != str(os.getpid()) or not count.isdigit():
        return fds_by_name
    for index in range(int(count)):
        fd = SD_LISTEN_FDS_START + index
        os.set_inheritable(fd, False)
        fds_by_name.setdefault(names[index] if index < len(names) else "", []).append(fd)
    return fds_by_name


def close_unused_fds(fds: Mapping[str, list[int]]) -> None:
    """Close the descriptors passed by systemd that are not needed."""
    for fd_list in fds.values():
        for fd in fd_list:
            os.close(fd)
