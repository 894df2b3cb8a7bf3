"""The names of hosts(5): what the system knows without the DNS."""

from __future__ import annotations

from pathlib import Path

from proxy.constants import SIP_PORT
from proxy.core.next_hop.locate import literal

HOSTS_FILE = "/etc/hosts"


def read_hosts(path: str) -> dict[bytes, tuple[bytes, ...]]:
    """The names of a hosts(5) file; an unreadable file has none."""
    names: dict[bytes, tuple[bytes, ...]] = {}
    try:
        lines = Path(path).read_bytes().splitlines()
    except OSError:
        return names
    for line in lines:
        words = line.partition(b"#")[0].split()
        if len(words) < 2 or literal(words[0], SIP_PORT) is None:
            continue
        for name in words[1:]:
            names[name.lower()] = (*names.get(name.lower(), ()), words[0])
    return names
