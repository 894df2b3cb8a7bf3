"""Allocates UDP and TCP ports between 21000 and 29999 for tests and load tests.

To run several tests at once, give each its own range, as in SIPHERD_PORTS=21000-21999. The workers of
pytest-xdist divide the range among themselves.
"""

from __future__ import annotations

import itertools
import os
import random
import socket
from collections.abc import Mapping


def select_port_range(environment: Mapping[str, str]) -> tuple[int, int]:
    """Return the first and the last port of this process."""
    first, last = map(int, environment.get("SIPHERD_PORTS", "21000-29999").split("-"))
    size = (last + 1 - first) // int(environment.get("PYTEST_XDIST_WORKER_COUNT", 1))
    first += size * int(environment.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    return first, first + size - 1


FIRST_PORT, LAST_PORT = select_port_range(os.environ)
_allocated_ports: dict[int, None] = {}  # in allocation order


def _is_free(port: int) -> bool:
    """Return True if `port` is free for UDP and TCP on both loopback addresses."""
    for family, host in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            try:
                with socket.socket(family, kind) as probe:
                    probe.bind((host, port))
            except OSError as error:
                if error.errno in (97, 99):  # no IPv6 on this machine
                    continue
                return False
    return True


def find_free_port(consecutive_count: int = 1) -> int:
    """Return the first of `consecutive_count` consecutive free ports that were not allocated recently."""
    while True:
        for _ in itertools.repeat(None, 5_000):
            port = random.randrange(FIRST_PORT, LAST_PORT - consecutive_count + 2)
            ports = range(port, port + consecutive_count)
            if _allocated_ports.keys().isdisjoint(ports) and all(_is_free(p) for p in ports):
                _allocated_ports.update(dict.fromkeys(ports))
                return port
        if not _allocated_ports:
            raise RuntimeError(f"no free port between {FIRST_PORT} and {LAST_PORT}")
        # the oldest allocations are probably no longer in use
        for port in list(_allocated_ports)[: len(_allocated_ports) // 2 + 1]:
            del _allocated_ports[port]


def unique_loopback_address(index: int) -> str:
    """Return a 127.x.x.x address that no concurrent test run uses. It is derived from this run's
    port range and from `index`, which selects one of several addresses.
    """
    return f"127.{index}.{FIRST_PORT >> 8}.{FIRST_PORT & 0xFF}"


def release_port(port: int) -> None:
    """Release a port that is no longer in use."""
    _allocated_ports.pop(port, None)
