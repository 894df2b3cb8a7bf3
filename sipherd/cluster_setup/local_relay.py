"""Configures the rtpengine on this machine: its addresses, and the drop-ins that restart it with other ports."""

from __future__ import annotations

import re
import stat
from ipaddress import ip_address
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_setup.host_files import HostFiles
from sipherd.cluster_setup.toml_edit import set_setting
from workers.settings.sections import Config
from workers.settings.service_warnings import find_local_relay
from workers.settings.toml_file import read_config_text
from workers.system.kernel_addresses import read_local_addresses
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
    text = original = path.read_bytes().decode(errors="surrogateescape").replace("\r\n", "\n")
    control = find_local_relay(config) or _DEFAULT_CONTROL_ADDRESS
    if rtp_address or _read_option(text, "interface") in ("", "any"):
        text = _set_option(text, "interface", rtp_address or _choose_rtp_address(config))
    if control not in re.split(r"[;\s]+", _read_option(text, "listen-ng")):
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


def add_relay_to_config(files: HostFiles, config: Config) -> None:
    """Name the local relay in `[media]`, unless that section has relays."""
    if not (config.media.rtpengine or config.media.table):
        text = set_setting(read_config_text(config.path), "media", "rtpengine", f'["{_DEFAULT_CONTROL_ADDRESS}"]')
        files.write(config.path, text.encode())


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


def _set_option(text: str, name: str, value: str) -> str:
    section, line = _find_section(text), f"{name} = {value}"
    body, count = re.subn(rf"(?m)^[ \t]*{name}[ \t]*=.*", lambda _: line, section[0])
    if not count:
        header, _, rest = body.partition("\n")
        body = f"{header}\n{line}\n{rest}"
    return text[: section.start()] + body + text[section.end() :]
