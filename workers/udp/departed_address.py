"""Recognises the sends that fail because a virtual IP has just left this machine.

keepalived removes the address some milliseconds before the clusterer closes the listener, and Pacemaker removes it
before it stops a cold standby's server. An error in that time says nothing about the destination, and must not fail a
call that the other node is about to continue.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from workers.system.kernel_addresses import read_local_addresses
from workers.system.kernel_routes import is_local_by_route

# IPv4 reports a source address that the machine lacks like a missing route.
_ERRORS_WITHOUT_ADDRESS: Final = (errno.ENETUNREACH, errno.EINVAL, errno.EADDRNOTAVAIL)


def has_address_departed(listener_host: bytes, send_errno: int) -> bool:
    """Return True if a send has failed because its listener's address is no longer on this machine."""
    if send_errno not in _ERRORS_WITHOUT_ADDRESS:
        return False
    with suppress(OSError, ValueError):
        address = ip_address(listener_host.decode().strip("[]"))
        is_always_local = address.is_unspecified or address.is_loopback
        return not (is_always_local or read_local_addresses().has_address(address) or is_local_by_route(address))
    return False
