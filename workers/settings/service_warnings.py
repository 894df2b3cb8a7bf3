"""Warnings about the systemd services that the settings rely on."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import TYPE_CHECKING

from workers.settings.media import RELAY_SET_SEPARATOR
from workers.settings.sandbox import Sandbox
from workers.system.kernel_addresses import is_assigned_address
from workers.system.pair_services import RESET_UNIT, RTPENGINE_UNIT, list_missing_relay_drop_ins
from workers.system.systemd_units import SystemdUnits

if TYPE_CHECKING:
    from workers.settings.sections import Config


def find_local_relay(config: Config) -> str:
    """Return the control address of the relay in `[media]` that is on this machine; empty if there is none."""
    addresses = (relay.rpartition(RELAY_SET_SEPARATOR)[2].partition("=")[0] for relay in config.media.rtpengine)
    return next((relay for relay in addresses if _is_local(relay.rpartition(":")[0].strip("[]"))), "")


def _is_local(host: str) -> bool:
    try:
        return ip_address(host).is_loopback or is_assigned_address(host)
    except ValueError:  # a warning must not wait for DNS
        return host == "localhost"


def find_service_warnings(config: Config, units: SystemdUnits) -> Iterator[str]:
    """Yield what `sipherd setup` would add; nothing unless systemd runs this configuration."""
    if not (units.is_booted and Sandbox(units).runs(config.path)):
        return
    if (
        find_local_relay(config)
        and units.is_installed(RTPENGINE_UNIT)
        and (names := list_missing_relay_drop_ins(units))
    ):
        yield (
            f"rtpengine lacks the drop-in {' and '.join(names)}, so after a crash it may stay down, "
            "or connect a call to the wrong party: run `sipherd setup relay`"
        )
    if config.resets_lost_connections and not units.is_enabled(RESET_UNIT):
        yield f"without {RESET_UNIT}, TCP phones behind NAT notice a failover late: run `sipherd setup services`"
