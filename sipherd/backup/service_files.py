"""The files with which systemd, keepalived and rtpengine run a node. A new machine needs them too."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_setup.host_files import changing_files
from workers.settings.sandbox import Sandbox
from workers.settings.sections import Config
from workers.system import keepalived
from workers.system.pair_services import HEALTH_UNIT, KEEPALIVED_UNIT, RTPENGINE_UNIT, SIPHERD_UNIT
from workers.system.systemd_units import UNIT_DIRECTORY, SystemdUnits

_KEEPALIVED_FILE: Final = keepalived.CONFIG_FILE.relative_to("/")


def find_service_files(config: Config, units: SystemdUnits) -> list[Path]:
    """Return the readable files; none unless systemd's unit runs the server with this configuration."""
    if not Sandbox(units).runs(config.path):
        return []
    patterns = ["etc/logrotate.d/sipherd", "etc/fail2ban/jail.d/sipherd.conf", f"{UNIT_DIRECTORY}/sipherd*.d/*.conf"]
    if _has_virtual_ip(config):
        patterns += str(_KEEPALIVED_FILE), f"{UNIT_DIRECTORY}/{KEEPALIVED_UNIT}.d/*.conf"
    if config.media.rtpengine or config.media.table:
        patterns += "etc/rtpengine/rtpengine.conf", f"{UNIT_DIRECTORY}/{RTPENGINE_UNIT}.d/*.conf"
    return [file for pattern in patterns for file in sorted(units.root.glob(pattern)) if os.access(file, os.R_OK)]


def complete_service_files(config: Config, units: SystemdUnits) -> list[str]:
    """Write the files of `sipherd cluster join` that a restored node still lacks; return the lines to print."""
    if not (units.is_booted and Sandbox(units).runs(config.path) and os.access(units.root / "etc", os.W_OK)):
        return []
    lines, needed_units = [], [SIPHERD_UNIT]
    if _has_virtual_ip(config):
        needed_units += HEALTH_UNIT, KEEPALIVED_UNIT
        try:
            with changing_files(config.node.runtime_dir) as files:
                if not (units.root / _KEEPALIVED_FILE).exists():
                    files.write_keepalived_config(config, units.root / _KEEPALIVED_FILE)
                files.write_drop_ins(config, units)
            lines += files.messages
        except SipherdError as error:
            lines.append(f"{keepalived.CONFIG_FILE} is MISSING and cannot be written: {error}.")
    if disabled := [unit.removesuffix(".service") for unit in needed_units if not units.is_enabled(unit)]:
        lines.append(f"Unless Pacemaker starts this node, run: systemctl enable --now {' '.join(disabled)}")
    return lines


def _has_virtual_ip(config: Config) -> bool:
    return any(tag.address for tag in config.cluster.tags.values())
