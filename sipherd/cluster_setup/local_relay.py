"""Configures the rtpengine on this machine: its file, and the drop-ins that restart it with other ports."""

from __future__ import annotations

import re
import stat
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_setup import relay_addresses
from sipherd.cluster_setup.host_files import HostFiles
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.sections import Config
from workers.settings.service_warnings import find_local_relay
from workers.settings.toml_file import read_config_text
from workers.system.pair_services import (
    PORTS_DROP_IN,
    RTPENGINE_UNIT,
    find_shipped_file,
    list_missing_relay_drop_ins,
)
from workers.system.relay_config import RELAY_CONFIG_FILE, RelayConfig
from workers.system.systemd_units import SystemdUnits

_LOG_LEVEL: Final = "5"  # at the default of 6, rtpengine logs each ping
_PACKAGED_PORT_RANGES: Final = (("30000", "39999"), ("30000", "40000"))
_PORT_RANGE_COUNT: Final = 3


def needs_local_relay(config: Config, units: SystemdUnits) -> bool:
    """Return True if `[media]` names a relay on this machine, or names none although one is installed."""
    if config.media.rtpengine or config.media.table:
        return bool(find_local_relay(config))
    return units.is_installed(RTPENGINE_UNIT)


def write_relay_files(files: HostFiles, config: Config, units: SystemdUnits, rtp_address: str) -> bool:
    """Write rtpengine's file and drop-ins. `rtp_address` is its `interface`, or empty to keep or derive that.

    Return True if rtpengine must be restarted. That interrupts the audio of its calls, so a new log level waits for the
    next restart.
    """
    path = units.root / RELAY_CONFIG_FILE
    if not (units.is_installed(RTPENGINE_UNIT) and path.exists()):
        raise SipherdError("rtpengine is not installed: run `apt-get install --no-install-recommends rtpengine-daemon`")
    if not needs_local_relay(config, units):
        example = relay_addresses.DEFAULT_CONTROL_ADDRESS
        raise SipherdError(f'[media] rtpengine names no relay on this machine, such as "{example}"')
    original = RelayConfig.read(units.root)
    relay = relay_addresses.set_control_address(relay_addresses.set_rtp_address(original, config, rtp_address), config)
    if not relay.get("log-level"):
        relay = relay.with_option("log-level", _LOG_LEVEL)
    status = path.stat()  # the file may have the password of Redis
    files.write(path, relay.text.encode(errors="surrogateescape"), stat.S_IMODE(status.st_mode), status.st_gid)
    written_count = len(files.messages)
    for name in list_missing_relay_drop_ins(units):
        text = find_shipped_file(name).read_text()
        files.install_drop_in(units, RTPENGINE_UNIT, name, _fit_ports(text, relay) if name == PORTS_DROP_IN else text)
    return _list_addresses(relay) != _list_addresses(original) or len(files.messages) > written_count


def _list_addresses(relay: RelayConfig) -> list[str]:
    in_sections = (relay.get(name, each) for each in relay.interface_sections for name in ("address", "advertised"))
    return [relay.get("interface"), relay.get("listen-ng"), *in_sections]


def _fit_ports(drop_in: str, relay: RelayConfig) -> str:
    """Return the drop-in with its ranges inside the operator's, because a firewall may admit no other ports."""
    first, last = relay.get("port-min") or "30000", relay.get("port-max") or "39999"
    if (first, last) in _PACKAGED_PORT_RANGES:
        return drop_in
    count = int(last) + 1 - int(first) if first.isdecimal() and last.isdecimal() else 0
    if (size := count // _PORT_RANGE_COUNT // 2 * 2) < 4:  # a call takes two pairs of ports
        raise SipherdError(f"/{RELAY_CONFIG_FILE} has no usable port range: correct port-min and port-max")
    starts = (int(first) + size * index for index in range(_PORT_RANGE_COUNT))
    return re.sub(r'(?<=RTP_PORT_RANGES=)[^"]*', " ".join(f"{each}-{each + size - 1}" for each in starts), drop_in)


def add_relay_to_config(files: HostFiles, config: Config, units: SystemdUnits) -> None:
    """Name the local relay in `[media]`, unless that section has relays."""
    if not (config.media.rtpengine or config.media.table):
        control = relay_addresses.choose_control_address(RelayConfig.read(units.root), config)
        text = set_setting(read_config_text(config.path), "media", "rtpengine", f'["{control}"]')
        files.write(config.path, text.encode())
