"""Writes a node's files: all of them, or none if the resulting configuration is invalid."""

from __future__ import annotations

import os
import pwd
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.settings.sections import Config
from workers.system.kernel_addresses import read_local_addresses
from workers.system.pure_python import SOURCE_ROOT_DIRECTORY

NODE_ID_FILE: Final = "node.id"
_KEEPALIVED_TEMPLATE_DIRECTORIES: Final = (SOURCE_ROOT_DIRECTORY / "conf/failover", Path(sys.prefix, "share/sipherd"))
_KEEPALIVED_MARKER: Final = b"sipherd_health"


class HostFiles:
    """A set of file changes that can be undone."""

    def __init__(self, undo: ExitStack, owner: tuple[int, int]) -> None:
        self.messages: list[str] = []
        self._undo, self._owner = undo, owner

    def write(self, path: Path, content: bytes) -> None:
        """Write a file that the server may read and other users may not. Keep the former one as NAME.old."""
        path = path.resolve()
        if path.exists() and path.read_bytes() == content:
            return
        for directory in reversed(path.parents):
            if not directory.exists():
                directory.mkdir()
                directory.chmod(0o755)
        with tempfile.NamedTemporaryFile(dir=path.parent) as draft:
            draft.write(content)
            draft.flush()
            os.fsync(draft.fileno())
            os.fchown(draft.fileno(), -1, self._owner[1])
            os.fchmod(draft.fileno(), 0o640)
            if has_former := path.exists():
                self._undo.callback(path.replace(f"{path}.old").replace, path)
            os.link(draft.name, path)
        self._undo.callback(path.unlink)
        self.messages.append(f"Wrote {path}" + f"; the former file is {path.name}.old" * has_former + ".")

    def write_keepalived_config(self, config: Config, path: Path) -> None:
        """Write keepalived's file, if the cluster has one virtual IP and no such file is in use."""
        addresses = [tag.address for tag in config.cluster.tags.values() if tag.address]
        if len(addresses) != 1 or config.cluster.bind is None:
            return
        existing = path.read_bytes() if path.exists() else b""
        if _KEEPALIVED_MARKER in existing and f"{addresses[0]}/".encode() in existing:
            return
        if existing.strip():
            raise SipherdError(f"{path} has other settings: name a new file with --keepalived, and merge the two")
        self.write(path, _build_keepalived_config(addresses[0], config.cluster.bind.host).encode())


@contextmanager
def changing_files(runtime_dir: Path) -> Iterator[HostFiles]:
    """Yield a `HostFiles`, whose changes an exception undoes."""
    with ExitStack() as undo:
        yield HostFiles(undo, find_server_owner(runtime_dir))
        undo.pop_all()


def find_server_owner(runtime_dir: Path) -> tuple[int, int]:
    """Return the user and group IDs under which the server runs."""
    if os.geteuid() == 0:
        with suppress(OSError):
            return runtime_dir.stat().st_uid, runtime_dir.stat().st_gid
        with suppress(KeyError):
            return pwd.getpwnam("sipherd")[2:4]
    return os.geteuid(), os.getegid()


def _build_keepalived_config(virtual_ip: str, own_ip: str) -> str:
    """Return the shipped file, for the interface in the virtual IP's network, or else the one that has `own_ip`."""
    table, address = read_local_addresses(), ip_address(virtual_ip)
    networks = [
        (name, network)
        for index, name in socket.if_nameindex()
        for network in map(table.network_of_address, table.list_addresses(index))
        if network
    ]
    choices = [(name, network.prefixlen) for name, network in networks if address in network]
    choices += [(name, address.max_prefixlen) for name, network in networks if ip_address(own_ip) in network]
    if not choices:
        raise SipherdError(f"no interface of this host is in the network of {virtual_ip} or {own_ip}")
    interface, prefix = choices[0]
    template = next(filter(Path.is_dir, _KEEPALIVED_TEMPLATE_DIRECTORIES)) / "keepalived.conf"
    text = template.read_text().replace("/24", f"/{prefix}").replace("10.0.0.10", virtual_ip).replace("eth0", interface)
    # two pairs in one network need different IDs
    return text.replace("virtual_router_id 77", f"virtual_router_id {address.packed[-1] or 255}")
