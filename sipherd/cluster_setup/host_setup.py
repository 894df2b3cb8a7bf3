"""`sipherd setup`: adds what a machine lacks to run its configuration. A repeated run changes nothing."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_admin.node_files import NodeFiles
from sipherd.cluster_setup.host_files import HostFiles, changing_files, may_be_cold_standby
from sipherd.cluster_setup.joining import create_tables
from sipherd.cluster_setup.local_relay import add_relay_to_config, needs_local_relay, write_relay_files
from sipherd.cluster_setup.new_keys import replace_example_secret, write_missing_certificate
from workers.control.client import send_command
from workers.control.reload import reload_server
from workers.policy.policy_check import check_policy
from workers.runtime.peer_commands import RUNNING_SETTINGS_METHOD
from workers.settings.config_warnings import find_config_warnings, find_policy_warnings, without_ignored
from workers.settings.file import load_config, load_server_config
from workers.settings.reloadable import list_restart_settings
from workers.settings.sandbox import Sandbox
from workers.settings.sections import Config
from workers.settings.toml_file import parse_config_toml, read_config_text, runtime_dir
from workers.system import pair_services as services
from workers.system.durable_files import sync_new_entry
from workers.system.kernel_addresses import is_assigned_address
from workers.system.systemd_units import UNIT_DIRECTORY, SystemdUnits

_PARTS_WITHOUT_SYSTEMD: Final = ("keys", "database")
_BACKUP_TIMER: Final = "sipherd-backup.timer"
_BACKUP_UNITS: Final = ("sipherd-backup.service", _BACKUP_TIMER)
_LOGROTATE_FILE: Final = "etc/logrotate.d/sipherd"


class HostSetup:
    """One run of the command. `say` gets a line for each change, and `warn` each warning."""

    def __init__(
        self, path: Path, units: SystemdUnits, say: Callable[[str], None], warn: Callable[[str], None], rtp_address: str
    ) -> None:
        self._path, self._units, self._say, self._warn = path.absolute(), units, say, warn
        self._rtp_address = rtp_address
        self._steps: dict[str, Callable[[], None]] = {
            "keys": self._create_keys,
            "database": self._create_database,
            "relay": self._set_up_relay,
            "rotation": self._install_rotation,
            "backup": self._schedule_backups,
            "services": self._start_services,
        }

    def run(self, parts: Collection[str]) -> None:
        """Set up these parts, or without any all that apply."""
        if unknown := sorted(set(parts) - self._steps.keys()):
            raise SipherdError(f"{unknown[0]} is not a part of the set-up: choose from {', '.join(self._steps)}")
        skipped = self._list_skipped(parts)
        for name, step in self._steps.items():
            if name in (parts or self._steps) and name not in skipped and (parts or self._applies(name)):
                step()
        if not parts:
            config = load_server_config(self._path)
            warnings = [*find_config_warnings(config, time.time()), *find_policy_warnings(config, check_policy(config))]
            for text in without_ignored(config, warnings):
                self._warn(text)

    def _list_skipped(self, parts: Collection[str]) -> list[str]:
        """Return the parts that would change a machine whose systemd does not run this configuration."""
        skipped = [name for name in parts or self._steps if name not in _PARTS_WITHOUT_SYSTEMD]
        if not skipped or (self._units.is_booted and Sandbox(self._units).runs(self._path)):
            if skipped and not os.access(self._units.root / UNIT_DIRECTORY, os.W_OK):
                raise SipherdError("run this command as root")
            return []
        reason = f"{services.SIPHERD_UNIT} does not run {self._path} here"
        if parts:
            raise SipherdError(f"cannot set up {skipped[0]}, because {reason}")
        self._warn(f"{reason}, so these are left out: {', '.join(skipped)}")
        return skipped

    def _applies(self, name: str) -> bool:
        return name != "relay" or needs_local_relay(load_config(self._path), self._units)

    @contextmanager
    def _changing_files(self) -> Iterator[HostFiles]:
        directory = runtime_dir(self._path)
        with changing_files(directory, NodeFiles(self._path.parent, directory).create_copy_directory) as files:
            yield files
        for line in files.messages:
            self._say(line)

    # -- the parts -----------------------------------------------------------------------------------------------------

    def _create_keys(self) -> None:
        """Create the files without which the configuration cannot be loaded, and replace a published secret."""
        text = read_config_text(self._path)
        settings = parse_config_toml(self._path, text)
        is_secret_shared = "cluster" in settings  # all nodes must change it together
        with self._changing_files() as files:
            write_missing_certificate(files, self._path.parent, settings)
            if not is_secret_shared and (edited := replace_example_secret(files, self._path.parent, text)) != text:
                files.write(self._path, edited.encode())

    def _create_database(self) -> None:
        config = load_config(self._path)
        if config.storage.sql_urls and create_tables(config):
            self._say("Created the database tables.")

    def _set_up_relay(self) -> None:
        config = load_config(self._path)
        with self._changing_files() as files:
            needs_restart = write_relay_files(files, config, self._units, self._rtp_address)
            add_relay_to_config(files, config, self._units)
        if needs_restart:
            self._units.control("daemon-reload")
            self._restart(services.RTPENGINE_UNIT)
        self._enable(services.RTPENGINE_UNIT)

    def _install_rotation(self) -> None:
        config, path = load_config(self._path), self._units.root / _LOGROTATE_FILE
        if not path.exists():
            text = services.find_shipped_file("sipherd.logrotate").read_text()
            for default, file in (("sipherd.log", config.log.file), ("cdr.jsonl", config.dialog.cdr_file)):
                text = text.replace(f"/var/lib/sipherd/{default} {{", f'"{file}" {{') if file else text
            with self._changing_files() as files:
                files.write(path, text.encode(), 0o644)
        if not self._units.is_installed("logrotate.timer"):
            self._warn("no file is rotated until you run `apt-get install logrotate`")

    def _schedule_backups(self) -> None:
        with self._changing_files() as files:
            for name in _BACKUP_UNITS:
                if not self._units.is_installed(name):
                    content = services.find_shipped_file(name).read_bytes()
                    files.write(self._units.root / UNIT_DIRECTORY / name, content, 0o644)
        if files.messages:
            self._units.control("daemon-reload")
        self._enable(_BACKUP_TIMER)

    def _start_services(self) -> None:
        config, units = load_server_config(self._path), self._units
        check_policy(config)  # an error must not stop a running server
        _require_listener_addresses(config, units)
        needed = [services.RESET_UNIT] * config.resets_lost_connections + [services.SIPHERD_UNIT]
        if services.has_keepalived_config(units):
            if not units.is_installed(services.KEEPALIVED_UNIT):
                raise SipherdError("keepalived is not installed: run `apt-get install keepalived`")
            needed += [services.HEALTH_UNIT, services.KEEPALIVED_UNIT]
        if units.is_running(services.SIPHERD_UNIT) and not _is_running_in_cluster(config):
            self._apply_to_single_node(config)
        for unit in needed:
            self._enable(unit)

    def _apply_to_single_node(self, config: Config) -> None:
        """Reload or restart the server. In a cluster, that is left to `cluster apply`, which goes node by node."""
        running = send_command(config.node.runtime_dir, RUNNING_SETTINGS_METHOD, {}).get("result")
        # A reload would log an error for each setting that needs a restart.
        needs_restart = running and list_restart_settings(running, config)
        if needs_restart or (outcome := reload_server(config.node.runtime_dir)).refused:
            self._restart(services.SIPHERD_UNIT)
        elif outcome.changed != "nothing":
            self._say(f"Reloaded sipherd: {outcome.changed}.")

    def _restart(self, unit: str) -> None:
        self._units.control("restart", unit)
        self._say(f"Restarted {unit}.")

    def _enable(self, unit: str) -> None:
        is_started = unit == _BACKUP_TIMER or self._units.is_running(unit)  # a timer's state is in no file
        if not (self._units.is_enabled(unit) and is_started):
            self._units.control("enable", "--now", "--quiet", self._units.resolve_alias(unit))
            for directory in (self._units.root / UNIT_DIRECTORY).glob("*.wants"):
                sync_new_entry(directory)  # systemctl does not, and a power failure would disable the unit
            self._say(f"Enabled and started {unit}.")


def _require_listener_addresses(config: Config, units: SystemdUnits) -> None:
    """Raise SipherdError if a single server lacks a listener's address, which would not prevent its start."""
    if config.cluster.is_clustering_enabled or config.cluster.tags or services.has_keepalived_config(units):
        return
    if may_be_cold_standby(config):
        return
    for host in config.listen.hosts:
        if not is_assigned_address(host):
            raise SipherdError(f"the server cannot receive at {host}, because this machine lacks it: correct [listen]")


def _is_running_in_cluster(config: Config) -> bool:
    return bool(send_command(config.node.runtime_dir, "cluster_status", []).get("result", {}).get("Clusters"))
