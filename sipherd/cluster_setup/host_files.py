"""Writes a node's files: all of them, or none if the resulting configuration is invalid."""

from __future__ import annotations

import os
import pwd
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from workers.settings.sandbox import Sandbox
from workers.settings.sections import Config
from workers.system.durable_files import STAGING_SUFFIX, create_staging_file, install_durably, sync_new_entry
from workers.system.kernel_addresses import read_local_addresses
from workers.system.pair_services import (
    KEEPALIVED_UNIT,
    RESET_UNIT,
    RESTART_DROP_IN_BY_UNIT,
    RTPENGINE_UNIT,
    find_shipped_file,
)
from workers.system.systemd_units import UNIT_DIRECTORY, SystemdUnits

NODE_ID_FILE: Final = "node.id"
_KEEPALIVED_MARKER: Final = b"sipherd_health"


class HostFiles:
    """A set of file changes that can be undone.

    A replaced file is kept as NAME.old or, with `create_copy_directory`, in the directory that this returns.
    """

    def __init__(
        self, undo: ExitStack, owner: tuple[int, int], create_copy_directory: Callable[[], Path] | None
    ) -> None:
        self._create_copy_directory = create_copy_directory
        self.formers_to_remove: list[Path] = []
        self.messages: list[str] = []
        self._undo, self._owner = undo, owner

    def write(self, path: Path, content: bytes, mode: int = 0o640, group: int | None = None) -> None:
        """Write a file that by default the server's group may read, and other users may not.

        A power failure leaves either the former file or the new one.
        """
        path = path.resolve()
        if path.exists() and path.read_bytes() == content:
            return
        for directory in reversed(path.parents):
            if not directory.exists():
                directory.mkdir()
                directory.chmod(0o755)
                sync_new_entry(directory)
        staged = create_staging_file(path)
        former = path.with_name(
            f".{path.name}.former{STAGING_SUFFIX}" if self._create_copy_directory else f"{path.name}.old"
        )
        kept = former.name
        self._undo.callback(staged.unlink, missing_ok=True)
        staged.write_bytes(content)
        os.chown(staged, -1, self._owner[1] if group is None else group)
        staged.chmod(mode)
        if has_former := path.exists():
            former.unlink(missing_ok=True)
            os.link(path, former)
        if has_former and self._create_copy_directory:
            kept = str(shutil.copy(path, self._create_copy_directory() / path.name))
            self.formers_to_remove.append(former)
        install_durably(staged, path)
        self._undo.callback(partial(install_durably, former) if has_former else Path.unlink, path)
        self.messages.append(f"Wrote {path}" + f"; the former file is {kept}" * has_former + ".")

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

    def write_drop_ins(self, config: Config, units: SystemdUnits) -> None:
        """Install the restart drop-ins and enable the reset helper, if systemd runs this configuration."""
        if not (units.is_booted and Sandbox(units).runs(config.path)):
            return
        is_needed = {
            KEEPALIVED_UNIT: any(tag.address for tag in config.cluster.tags.values()),
            RTPENGINE_UNIT: bool(config.media.rtpengine or config.media.table),
        }
        count = len(self.messages)
        for unit, name in RESTART_DROP_IN_BY_UNIT.items():
            if is_needed[unit] and os.access(units.root / UNIT_DIRECTORY, os.W_OK):
                self.install_drop_in(units, unit, name, find_shipped_file(name).read_text())
        needs_helper = config.resets_lost_connections and not units.is_enabled(RESET_UNIT)
        if needs_helper and units.is_installed(RESET_UNIT) and os.access(units.root / UNIT_DIRECTORY, os.W_OK):
            units.control("enable", "--quiet", RESET_UNIT)
            self.messages.append(f"Enabled {RESET_UNIT}, which starts with sipherd.")
        if len(self.messages) > count and not units.reload():
            self.messages.append("Run `systemctl daemon-reload`, which has failed here.")

    def install_drop_in(self, units: SystemdUnits, unit: str, name: str, text: str) -> None:
        """Install a drop-in, unless the unit has one of that name, which the operator may have edited."""
        path = units.root / UNIT_DIRECTORY / f"{unit}.d" / name
        if not path.exists():
            self.write(path, text.encode(), 0o644)


@contextmanager
def changing_files(runtime_dir: Path, create_copy_directory: Callable[[], Path] | None = None) -> Iterator[HostFiles]:
    """Yield a `HostFiles`, whose changes an exception undoes."""
    with ExitStack() as undo:
        files = HostFiles(undo, find_server_owner(runtime_dir), create_copy_directory)
        yield files
        undo.pop_all()
    for former in files.formers_to_remove:
        former.unlink()


def find_server_owner(runtime_dir: Path) -> tuple[int, int]:
    """Return the user and group IDs under which the server runs."""
    if os.geteuid() == 0:
        with suppress(OSError):
            return runtime_dir.stat().st_uid, runtime_dir.stat().st_gid
        with suppress(KeyError):
            return pwd.getpwnam("sipherd")[2:4]
    return os.geteuid(), os.getegid()


def _build_keepalived_config(virtual_ip: str, own_ip: str) -> str:
    """Return the shipped keepalived.conf with this host's values.

    The virtual IP goes on the interface that is in its network. If there is none, it goes on that of `own_ip`.
    """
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
    template = find_shipped_file("keepalived.conf")
    text = template.read_text().replace("/24", f"/{prefix}").replace("10.0.0.10", virtual_ip).replace("eth0", interface)
    # two pairs in one network need different IDs
    return text.replace("virtual_router_id 77", f"virtual_router_id {address.packed[-1] or 255}")


def may_be_cold_standby(config: Config) -> bool:
    """Return True if `cluster init` or `cluster join` has set up a node that has no cluster link."""
    has_link = config.cluster.is_clustering_enabled or bool(config.cluster.tags)
    return not has_link and (config.path.parent / NODE_ID_FILE).exists()
