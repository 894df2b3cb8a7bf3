"""The state of keepalived, as far as an unprivileged process can see it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from workers.system.kernel_sockets import read_proc_file

CONFIG_FILE: Final = Path("/etc/keepalived/keepalived.conf")
TRACK_FILE: Final = Path("/run/sipherd-health")  # see conf/failover/tell-keepalived
_RAW_SOCKET_TABLES: Final = (Path("/proc/net/raw"), Path("/proc/net/raw6"))
_VRRP_PROTOCOL: Final = ":0070 "  # a raw socket's protocol is listed as its port
_ELIGIBLE_PRIORITIES: Final = ("20", "10", "0", "-50", "-255")  # the last: healthy, but without a lease
_COMMENT: Final = re.compile(r"[#!].*")
_INDIRECTION: Final = re.compile(r"\binclude|[$~]")  # other files, parameters and sequences
_MASTER_SCRIPT: Final = re.compile(r"""(?m)^\s*notify(?:_master\w*)?[ \t]+"?(/[^\s"$~]+)(?=[\s"])""")
_HIDDEN_DIRECTORIES: Final = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # by the sandbox of the unit
_ADDRESS_LIKE: Final = re.compile(r"[0-9A-Fa-f:.]+")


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


def list_unmanaged_addresses(addresses: Iterable[str], config_file: Path = CONFIG_FILE) -> list[str]:
    """Return the virtual IPs that keepalived's configuration lacks.

    The result is empty unless that file is readable, tracks sipherd's health, and is complete in itself. It is also
    empty if the file assigns no address, as where a script moves a cloud's floating IP.
    """
    text = _read_own_config(config_file)
    if "virtual_ipaddress" not in text or _INDIRECTION.search(text):
        return []
    configured = set()
    for word in _ADDRESS_LIKE.findall(text):
        with suppress(ValueError):
            configured.add(ip_address(word))
    return [each for each in addresses if ip_address(each) not in configured]


def list_unusable_scripts(config_file: Path = CONFIG_FILE) -> list[str]:
    """Return the scripts for the transition to master that are missing or not executable.

    Only a takeover runs them, as to claim a cloud's floating IP. A script that this process cannot see is left out.
    """
    scripts = dict.fromkeys(_MASTER_SCRIPT.findall(_read_own_config(config_file)))
    return [script for script in scripts if not script.startswith(_HIDDEN_DIRECTORIES) and _is_unusable(Path(script))]


def _is_unusable(script: Path) -> bool:
    try:
        return not script.stat().st_mode & 0o111
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def uses_virtual_mac(config_file: Path = CONFIG_FILE) -> bool:
    """Return True if the VRRP instance that tracks sipherd's health has `use_vmac`.

    A node that is cut off tests its connection by taking the address, and would then get the working node's traffic.
    """
    instances = re.split(r"\bvrrp_instance\b", _read_own_config(config_file))[1:]
    return any(re.search(r"\buse_vmac\b", each) and re.search(r"\btrack_file\b", each) for each in instances)


def _read_own_config(config_file: Path) -> str:
    """Return keepalived's configuration without comments; empty if it is unreadable or does not track sipherd."""
    try:
        text = _COMMENT.sub("", config_file.read_text(errors="replace"))
    except OSError:
        return ""
    return text if str(TRACK_FILE) in text else ""
