"""A parser for the hosts(5) file, which resolves names without DNS."""

from __future__ import annotations

from pathlib import Path

from proxy.constants import SIP_PORT
from proxy.core.next_hop.locate import address_if_ip_literal

HOSTS_FILE = "/etc/hosts"


def read_hosts_file(path: str) -> dict[bytes, tuple[bytes, ...]]:
    """Return the addresses of each name in a hosts(5) file, or {} if it is unreadable."""
    names: dict[bytes, tuple[bytes, ...]] = {}
    try:
        lines = Path(path).read_bytes().splitlines()
    except OSError:
        return names
    for line in lines:
        words = line.partition(b"#")[0].split()
        if len(words) < 2 or address_if_ip_literal(words[0], SIP_PORT) is None:
            continue
        for name in words[1:]:
            names[name.lower()] = (*names.get(name.lower(), ()), words[0])
    return names
