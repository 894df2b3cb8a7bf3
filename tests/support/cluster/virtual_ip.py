"""A fake kernel address watch for tests with a virtual IP."""

from __future__ import annotations

import ipaddress
from typing import Any

VIP = ipaddress.ip_address("192.0.2.10")


class FakeAddressWatcher:
    """Fake address watch whose local addresses are set by the test."""

    def __init__(self) -> None:
        self.local_addresses: set[Any] = set()
        self.is_initial_netlink_dump_complete = True
        self.fd = 99
        self.table = self

    def has_address(self, address: object) -> bool:
        return address in self.local_addresses

    def read_pending_messages(self) -> None:
        pass
