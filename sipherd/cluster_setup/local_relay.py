"""Configures the rtpengine on this machine: its addresses, and the drop-ins that restart it with other ports."""

from __future__ import annotations

import re
import stat
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_setup.host_files import HostFiles
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.sections import Config
from workers.settings.service_warnings import find_local_relay
from workers.settings.toml_file import read_config_text
from workers.system.kernel_addresses import is_assigned_address, read_local_addresses
from workers.system.pair_services import RELAY_CONFIG_FILE, RTPENGINE_UNIT, list_missing_relay_drop_ins
from workers.system.systemd_units import SystemdUnits

_DEFAULT_CONTROL_ADDRESS: Final = "127.0.0.1:2223"
_ADDRESS_OPTIONS: Final = ("interface", "listen-ng")
_LOG_LEVEL: Final = "5"  # at the default of 6, rtpengine logs each ping
_SECTION_PATTERN: Final = re.compile(r"(?ms)^\[rtpengine\][ \t]*$.*?(?=^\[|\Z)")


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
        raise SipherdError("rtpengine is not installed: run `apt-get install rtpengine-daemon`")
    if not needs_local_relay(config, units):
        raise SipherdError(f'[media] rtpengine names no relay on this machine, such as "{_DEFAULT_CONTROL_ADDRESS}"')
    original = _read_relay_file(units)
    text = _set_interface(original, config, rtp_address)
    control = _choose_control_address(config, text)
    if control not in map(_reach_control_address, _list_values(text, "listen-ng")):
        text = _set_option(text, "listen-ng", control)
    has_new_address = any(_read_option(text, name) != _read_option(original, name) for name in _ADDRESS_OPTIONS)
    if not _read_option(text, "log-level"):
        text = _set_option(text, "log-level", _LOG_LEVEL)
    status = path.stat()  # the file may have the password of Redis
    files.write(path, text.encode(errors="surrogateescape"), stat.S_IMODE(status.st_mode), status.st_gid)
    written_count = len(files.messages)
    for name in list_missing_relay_drop_ins(units):
        files.install_drop_in(units, RTPENGINE_UNIT, name)
    return has_new_address or len(files.messages) > written_count


def add_relay_to_config(files: HostFiles, config: Config, units: SystemdUnits) -> None:
    """Name the local relay in `[media]`, unless that section has relays."""
    if not (config.media.rtpengine or config.media.table):
        control = _choose_control_address(config, _read_relay_file(units))
        text = set_setting(read_config_text(config.path), "media", "rtpengine", f'["{control}"]')
        files.write(config.path, text.encode())


def _read_relay_file(units: SystemdUnits) -> str:
    return (units.root / RELAY_CONFIG_FILE).read_bytes().decode(errors="surrogateescape").replace("\r\n", "\n")


def _choose_control_address(config: Config, text: str) -> str:
    """Return the control address in `[media]`, or else the relay's present one, which other programs may use."""
    present = (_reach_control_address(value) for value in _list_values(text, "listen-ng"))
    return find_local_relay(config) or next(present, _DEFAULT_CONTROL_ADDRESS).replace("localhost", "127.0.0.1")


def _reach_control_address(value: str) -> str:
    """Return the address at which a `listen-ng` is reached on this machine."""
    host, _, port = value.rpartition(":")
    return f"127.0.0.1:{port}" if host in ("", "0.0.0.0", "[::]") else value


def _set_interface(text: str, config: Config, rtp_address: str) -> str:
    """Return the relay's file with an interface whose addresses this machine has, or raise SipherdError."""
    interface = _read_option(text, "interface")
    if not interface and (prefix := _read_option(text, "interfaces-config")):  # since 13.3; `interface` would win
        if rtp_address:
            raise SipherdError(f"/{RELAY_CONFIG_FILE} has its addresses in [{prefix}-…]: change them there")
        return text
    remedy = "correct --rtp-address" if rtp_address else f"correct /{RELAY_CONFIG_FILE}, or add --rtp-address"
    if rtp_address or interface in ("", "any"):
        text = _set_option(text, "interface", rtp_address or _choose_rtp_address(config))
        remedy = remedy if rtp_address else "correct [listen]"
    virtual_ips = {tag.address for tag in config.cluster.tags.values()}
    for value in _list_values(text, "interface"):
        host = value.rpartition("/")[2].partition("!")[0]
        with suppress(ValueError):  # the name of a network interface
            if host not in virtual_ips and not is_assigned_address(host):
                raise SipherdError(f"the media relay cannot use {host}, because this machine lacks it: {remedy}")
    return text


def _choose_rtp_address(config: Config) -> str:
    """Return the machine's permanent address in the network of the SIP address, in rtpengine's notation."""
    listeners = [each for group in config.listen.by_transport.values() for each in group]
    listener = next((each for each in listeners if not ip_address(each.host).is_loopback), listeners[0])
    virtual_ips = {tag.address for tag in config.cluster.tags.values()}
    if listener.host not in virtual_ips and not config.cluster.anycast:
        return f"{listener.host}!{listener.advertised.host}" if listener.advertised else listener.host
    table = read_local_addresses()
    for address in () if listener.advertised else table.list_all_addresses():
        is_shared = str(address) in (*virtual_ips, listener.host)
        if not is_shared and ip_address(listener.host) in (table.network_of_address(address) or ()):
            return str(address)
    raise SipherdError("cannot tell at which permanent address phones reach this machine: add --rtp-address")


def _find_section(text: str) -> re.Match[str]:
    if (section := _SECTION_PATTERN.search(text)) is None:
        raise SipherdError(f"/{RELAY_CONFIG_FILE} has no section [rtpengine]")
    return section


def _read_option(text: str, name: str) -> str:
    values = re.findall(rf"(?m)^[ \t]*{name}[ \t]*=(.*)", _find_section(text)[0])
    return str(values[-1].strip()) if values else ""


def _list_values(text: str, name: str) -> list[str]:
    return re.findall(r"[^;\s]+", _read_option(text, name))


def _set_option(text: str, name: str, value: str) -> str:
    section, line = _find_section(text), f"{name} = {value}"
    body, count = re.subn(rf"(?m)^[ \t]*{name}[ \t]*=.*", lambda _: line, section[0])
    if not count:
        header, _, rest = body.partition("\n")
        body = f"{header}\n{line}\n{rest}"
    return text[: section.start()] + body + text[section.end() :]
