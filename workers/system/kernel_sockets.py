"""Socket helpers: binding to non-local addresses, bind errors and receive queue sizes."""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from workers.settings.value_types import Endpoint

# Options that allow an address which this node does not hold yet (linux/in.h, in6.h).
IP_FREEBIND: Final = 15
IPV6_FREEBIND: Final = 78
PROC_NET_UDP_FILES: Final = (Path("/proc/net/udp"), Path("/proc/net/udp6"))


def create_freebind_socket(endpoint: Endpoint, kind: int) -> socket.socket:
    """Create a socket that can bind to an address this node does not have yet (IP_FREEBIND)."""
    is_v6 = ":" in endpoint.host
    sock = socket.socket(socket.AF_INET6 if is_v6 else socket.AF_INET, kind | socket.SOCK_CLOEXEC)
    if is_v6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
    return sock


def is_local_address(host: str) -> bool:
    """Return True if the IP address `host` is on this machine or can be bound anyway (`ip_nonlocal_bind`)."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
    return True


def describe_bind_error(listener_name: str, error: OSError) -> str:
    """Return the error message for a failure to bind a listening address."""
    if error.errno == errno.EADDRINUSE:
        return f"{listener_name} is already in use by another program."
    if error.errno == errno.EACCES:
        return f"{listener_name} is a privileged port: grant CAP_NET_BIND_SERVICE or use a port above 1023."
    return f"{listener_name} cannot be bound: {os.strerror(error.errno or 0)}."


def format_proc_net_address(address: Endpoint) -> str:
    """Format an address as /proc/net/udp does: 32-bit words in host byte order."""
    packed = ipaddress.ip_address(address.host).packed
    words = (packed[offset : offset + 4][::-1].hex() for offset in range(0, len(packed), 4))
    return f"{''.join(words)}:{address.port:04x}".upper()


def sum_udp_receive_queue_bytes(proc_net_text: str, hex_addresses: Iterable[str]) -> int:
    """Return the total bytes in the receive queues of the UDP sockets bound to `hex_addresses`,
    given the text of /proc/net/udp.
    """
    name_set = set(hex_addresses)
    total = 0
    for line in proc_net_text.splitlines()[1:]:
        fields = line.split()
        if len(fields) > 4 and fields[1] in name_set:
            total += int(fields[4].partition(":")[2], 16)
    return total


def read_proc_file(path: Path) -> str:
    """Read a /proc file; return "" if it cannot be read."""
    try:
        # runs five times a second, so skip the text layer
        with path.open("rb", buffering=0) as file:
            return file.read().decode("ascii")
    except OSError:  # no IPv6 or no /proc: queue size unknown, so nothing is rejected
        return ""
