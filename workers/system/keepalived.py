"""The state of keepalived, as far as an unprivileged process can see it."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from workers.system.kernel_sockets import read_proc_file

CONFIG_FILE: Final = Path("/etc/keepalived/keepalived.conf")
TRACK_FILE: Final = Path("/run/sipherd-health")  # see conf/failover/tell-keepalived
_RAW_SOCKET_TABLES: Final = (Path("/proc/net/raw"), Path("/proc/net/raw6"))
_VRRP_PROTOCOL: Final = ":0070 "  # a raw socket's protocol is listed as its port
_ELIGIBLE_PRIORITIES: Final = ("20", "10", "0", "-50", "-255")  # the last: healthy, but without a lease


def is_vrrp_running() -> bool:
    """Return True if a process on this host has a VRRP socket."""
    return any(_VRRP_PROTOCOL in read_proc_file(table) for table in _RAW_SOCKET_TABLES)


def is_marked_as_failed(track_file: Path = TRACK_FILE) -> bool:
    """Return True unless keepalived's track file is known to let this node take the virtual IP, or is not in use.

    keepalived creates the file, readable only by root, if it starts before anything has reported the health.
    """
    try:
        return track_file.read_text(errors="replace").strip() not in _ELIGIBLE_PRIORITIES
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
