"""Follows the addresses of configured host names, for processes whose loop must not wait for DNS."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from workers.settings.host_values import is_host_name, look_up_host

REFRESH_INTERVAL_S: Final = 2.0  # the system's resolver does not report TTLs


class WatchedNames:
    """The last known address of each name. Lookups run in threads, at most one per name."""

    def __init__(self, family: int = socket.AF_UNSPEC, look_up: Callable[[str, int], list[str]] = look_up_host) -> None:
        self._family, self._look_up = family, look_up
        self._addresses: dict[str, str] = {}
        self._lookups: dict[str, tuple[threading.Thread, float]] = {}  # the latest, with its start time

    def find_address(self, host: str, now_s: float) -> str:
        """Return the IP address of a host, or "" if it has never resolved. Start a lookup if one is due."""
        if not is_host_name(host):
            return host
        thread, started_at = self._lookups.get(host, (None, 0.0))
        if thread is None or (now_s - started_at >= REFRESH_INTERVAL_S and not thread.is_alive()):
            thread = threading.Thread(target=self._refresh, args=(host,), daemon=True)
            self._lookups[host] = thread, now_s
            with suppress(RuntimeError):  # no thread is available until the next attempt
                thread.start()
        return self._addresses.get(host, "")

    def _refresh(self, name: str) -> None:
        addresses = self._look_up(name, self._family)
        if addresses and self._addresses.get(name) not in addresses:
            self._addresses[name] = addresses[0]
