"""Warnings about the systemd services that the settings rely on."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import TYPE_CHECKING

from workers.settings.media import RELAY_SET_SEPARATOR
from workers.settings.sandbox import Sandbox
from workers.system.kernel_addresses import is_assigned_address
from workers.system.pair_services import RESET_UNIT, RTPENGINE_UNIT, list_missing_relay_drop_ins
from workers.system.relay_config import RELAY_CONFIG_FILE, RelayConfig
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
    if find_local_relay(config) and units.is_installed(RTPENGINE_UNIT):
        yield from _find_relay_warnings(config, units)
    if config.resets_lost_connections and not units.is_enabled(RESET_UNIT):
        yield f"without {RESET_UNIT}, TCP phones behind NAT notice a failover late: run `sipherd setup services`"


def _find_relay_warnings(config: Config, units: SystemdUnits) -> Iterator[str]:
    yield from find_relay_address_faults(config, units)
    if names := list_missing_relay_drop_ins(units):
        yield (
            f"rtpengine lacks the drop-in {' and '.join(names)}, so after a crash it may stay down, "
            "or connect a call to the wrong party: run `sipherd setup relay`"
        )
    relay = RelayConfig.read(units.root)
    for section in () if relay.get("redis") else relay.sections_with_own_ports:
        yield (
            f"[{section}] in /{RELAY_CONFIG_FILE} has its own ports, so a restarted rtpengine may connect a call to "
            "the wrong party: move port-min and port-max to [rtpengine], and run `sipherd setup relay`"
        )


def find_relay_address_faults(config: Config, units: SystemdUnits) -> Iterator[str]:
    """Yield a fault for each address in the file of a running local rtpengine that this machine lacks."""
    if units.is_running(RTPENGINE_UNIT) and find_local_relay(config):
        virtual_ips = [tag.address for tag in config.cluster.tags.values()]
        for host in RelayConfig.read(units.root).list_absent_addresses(virtual_ips):
            yield f"/{RELAY_CONFIG_FILE} has the address {host}, which this machine lacks: run `sipherd setup relay`"
