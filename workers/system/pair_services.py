"""The systemd services that a node of a pair depends on, and what would keep them from running unattended."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.system.systemd_units import UNIT_DIRECTORY, SystemdUnits

SIPHERD_UNIT: Final = "sipherd.service"
HEALTH_UNIT: Final = "sipherd-health.service"
KEEPALIVED_UNIT: Final = "keepalived.service"
RTPENGINE_UNIT: Final = "rtpengine-daemon.service"
RESTART_DROP_IN_BY_UNIT: Final = {KEEPALIVED_UNIT: "keepalived-restart.conf", RTPENGINE_UNIT: "rtpengine-restart.conf"}
# in a checkout, and in an installation
_SHIPPED_DIRECTORIES: Final = (SOURCE_ROOT_DIRECTORY / "conf/failover", Path(sys.prefix, "share/sipherd"))
_CURRENT_SHIPPED_DIRECTORY: Final = "/opt/sipherd/share/sipherd"
_POLICIES_THAT_RESTART: Final = (["always"], ["on-failure"])


def find_shipped_file(name: str) -> Path:
    """Return the path of one of the files of conf/failover."""
    return next(filter(Path.is_dir, _SHIPPED_DIRECTORIES)) / name


def find_service_faults(units: SystemdUnits, uses_relay: bool, uses_health_file: bool) -> Iterator[str]:
    """Yield why a crash or a reboot of this node would need an operator; nothing unless systemd runs sipherd.

    Pacemaker starts sipherd itself, so units must be enabled only beside keepalived.
    """
    if not units.is_running(SIPHERD_UNIT):
        return
    has_keepalived = units.is_running(KEEPALIVED_UNIT)
    needed = [SIPHERD_UNIT, KEEPALIVED_UNIT] if has_keepalived else []
    if has_keepalived and uses_health_file:
        needed.append(HEALTH_UNIT)
        if not units.is_running(HEALTH_UNIT):
            yield f"{HEALTH_UNIT} is not running, so keepalived does not know sipherd's health: start it"
    if uses_relay and units.is_running(RTPENGINE_UNIT):
        needed.append(RTPENGINE_UNIT)
    for unit in needed:
        if has_keepalived and not units.is_enabled(unit):
            yield f"{unit} does not start at boot: run `systemctl enable {unit}`"
        if unit in RESTART_DROP_IN_BY_UNIT and units.read_setting(unit, "Restart")[-1:] not in _POLICIES_THAT_RESTART:
            drop_in = f"{_CURRENT_SHIPPED_DIRECTORY}/{RESTART_DROP_IN_BY_UNIT[unit]}"
            command = f"install -Dm644 -t /{UNIT_DIRECTORY}/{unit}.d {drop_in} && systemctl daemon-reload"
            yield f"{unit} lacks the drop-in that restarts it after a crash: run `{command}`"
