"""The systemd services that a node of a pair depends on, and what would keep them from running unattended."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from workers.system.pure_python import SOURCE_ROOT_DIRECTORY
from workers.system.relay_config import RelayConfig
from workers.system.systemd_units import UNIT_DIRECTORY, SystemdUnits

SIPHERD_UNIT: Final = "sipherd.service"
HEALTH_UNIT: Final = "sipherd-health.service"
RESET_UNIT: Final = "sipherd-reset.service"
KEEPALIVED_UNIT: Final = "keepalived.service"
RTPENGINE_UNIT: Final = "rtpengine-daemon.service"
RESTART_DROP_IN_BY_UNIT: Final = {KEEPALIVED_UNIT: "keepalived-restart.conf", RTPENGINE_UNIT: "rtpengine-restart.conf"}
PORTS_DROP_IN: Final = "rtp-ports.conf"
_KEEPALIVED_CONFIG_FILE: Final = "etc/keepalived/keepalived.conf"
# in a checkout, and in an installation
_SHIPPED_DIRECTORIES: Final = (
    SOURCE_ROOT_DIRECTORY / "conf/failover",
    SOURCE_ROOT_DIRECTORY / "conf",
    Path(sys.prefix, "share/sipherd"),
)
_CURRENT_SHIPPED_DIRECTORY: Final = "/opt/sipherd/share/sipherd"
_POLICIES_THAT_RESTART: Final = (["always"], ["on-failure"])


def find_shipped_file(name: str) -> Path:
    """Return the path of one of the files of conf/failover or conf."""
    return next(filter(Path.exists, (directory / name for directory in _SHIPPED_DIRECTORIES)))


def list_missing_relay_drop_ins(units: SystemdUnits) -> list[str]:
    """Return the names of the shipped drop-ins whose effect rtpengine's unit lacks."""
    is_restarted = units.read_setting(RTPENGINE_UNIT, "Restart")[-1:] in _POLICIES_THAT_RESTART
    rotates_ports = any("rotate-rtp-ports" in command for command in units.read_setting(RTPENGINE_UNIT, "ExecStart"))
    relay = RelayConfig.read(units.root)
    # Sessions that are restored from Redis need their former ports, and the drop-in cannot change those of a section.
    has_fixed_ports = relay.get("redis") or relay.sections_with_own_ports
    names = [] if rotates_ports or has_fixed_ports else [PORTS_DROP_IN]
    return names if is_restarted else [*names, RESTART_DROP_IN_BY_UNIT[RTPENGINE_UNIT]]


def has_keepalived_config(units: SystemdUnits) -> bool:
    """Return True if keepalived follows sipherd's health, as `sipherd cluster init` configures it."""
    with suppress(OSError):
        return "sipherd-health" in (units.root / _KEEPALIVED_CONFIG_FILE).read_text(errors="replace")
    return False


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
