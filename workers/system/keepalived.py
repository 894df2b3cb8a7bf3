"""The state of keepalived, as far as an unprivileged process can see it."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from workers.system.kernel_sockets import read_proc_file

_RAW_SOCKET_TABLES: Final = (Path("/proc/net/raw"), Path("/proc/net/raw6"))
_VRRP_PROTOCOL: Final = ":0070 "  # a raw socket's protocol is listed as its port
_TRACK_FILE: Final = Path("/run/sipherd-health")  # see conf/failover/tell-keepalived
_FAULT_PRIORITY: Final = "-254"


def is_vrrp_running() -> bool:
    """Return True if a process on this host has a VRRP socket."""
    return any(_VRRP_PROTOCOL in read_proc_file(table) for table in _RAW_SOCKET_TABLES)


def is_marked_as_failed() -> bool:
    """Return True if keepalived's track file forbids this node to take the virtual IP."""
    return read_proc_file(_TRACK_FILE).strip() == _FAULT_PRIORITY
