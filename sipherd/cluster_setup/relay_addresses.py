"""Chooses the RTP and control addresses of the local rtpengine, and keeps those that the operator has set."""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Final

from proxy.errors import SipherdError
from sipherd.cluster_setup.host_files import may_be_cold_standby
from workers.settings.sections import Config
from workers.settings.service_warnings import find_local_relay
from workers.settings.value_types import Endpoint
from workers.system.kernel_addresses import is_assigned_address, read_local_addresses
from workers.system.relay_config import MAIN_SECTION, RELAY_CONFIG_FILE, RelayConfig

DEFAULT_CONTROL_ADDRESS: Final = "127.0.0.1:2223"
_PACKAGED_CONTROL_ADDRESS: Final = "localhost:2223"
_WILDCARDS: Final = ("", "0.0.0.0", "[::]")
_UNSET_ADDRESSES: Final = ("", "any")
_ADVERTISED_OPTION: Final = "advertised(?:[ _-]address)?"  # with its other spellings
# This comment tells a value that must follow a corrected `[listen]` from one that the operator has set or changed.
_DERIVED_PREFIX: Final = "# Derived by `sipherd setup` from [listen]: "


def set_rtp_address(relay: RelayConfig, config: Config, rtp_address: str) -> RelayConfig:
    """Return the file with `rtp_address`, or else with the operator's or a derived one.

    Raise SipherdError if the relay would use an address that this machine lacks.
    """
    sections = [] if relay.get("interface") else relay.interface_sections
    section = sections[0] if sections else MAIN_SECTION
    if rtp_address:
        if len(sections) > 1:
            raise SipherdError(f"/{RELAY_CONFIG_FILE} has several interface sections: change the addresses there")
        relay, remedy = _set_interface(relay, section, rtp_address, is_derived=False), "correct --rtp-address"
    elif len(sections) <= 1 and _must_derive(relay, config, section):
        relay, remedy = _set_interface(relay, section, _derive_rtp_address(config), is_derived=True), "correct [listen]"
    else:
        remedy = f"correct /{RELAY_CONFIG_FILE}, or add --rtp-address"
    if absent := relay.list_absent_addresses(_list_virtual_ips(config)):
        raise SipherdError(f"the media relay cannot use {absent[0]}, because this machine lacks it: {remedy}")
    return relay


def _must_derive(relay: RelayConfig, config: Config, section: str) -> bool:
    """Return True if the address is unset, or was derived and may be outdated."""
    option = "interface" if section == MAIN_SECTION else "address"
    if relay.get(option, section) in _UNSET_ADDRESSES:
        return True
    if not _is_derived(relay, section, option):
        return False
    # A virtual IP does not show which of the machine's addresses phones reach, so one that still works stays.
    is_usable = relay.local_hosts[0] not in (*_list_virtual_ips(config), *relay.list_absent_addresses(()))
    return not (is_usable and _has_shared_listener(config))


def _is_derived(relay: RelayConfig, section: str, option: str) -> bool:
    return f"{_DERIVED_PREFIX}{option} = {relay.get(option, section)}" in relay.text.splitlines()


def _set_interface(relay: RelayConfig, section: str, interface: str, is_derived: bool) -> RelayConfig:
    """Return the file with an interface, written as LOCAL or LOCAL!ADVERTISED."""
    values = {"interface": interface}
    if section != MAIN_SECTION:
        address, _, advertised = interface.partition("!")
        values = {"address": address}
        is_operators = relay.get(_ADVERTISED_OPTION, section) and not _is_derived(relay, section, "advertised")
        if not is_operators or (advertised and not is_derived):
            values["advertised"] = advertised
    for option, value in values.items():
        text = relay.with_option(option, value, section).text
        relay = RelayConfig(re.sub(rf"(?m)^{re.escape(_DERIVED_PREFIX)}{option} = .*\n", "", text))
    comments = "".join(f"{_DERIVED_PREFIX}{option} = {value}\n" for option, value in values.items() if value)
    return RelayConfig(comments + relay.text) if is_derived else relay


def _list_virtual_ips(config: Config) -> list[str]:
    return [tag.address for tag in config.cluster.tags.values() if tag.address]


def _find_listener(config: Config) -> Endpoint:
    listeners = [each for group in config.listen.by_transport.values() for each in group]
    return next((each for each in listeners if not ip_address(each.host).is_loopback), listeners[0])


def _has_shared_listener(config: Config) -> bool:
    """Return True if the listener's address is not this machine's alone. A cold standby's settings do not say so."""
    listener = _find_listener(config)
    if may_be_cold_standby(config):
        return not is_assigned_address(listener.host) or bool(_find_permanent_address(config, listener))
    return bool(config.cluster.anycast) or listener.host in _list_virtual_ips(config)


def _find_permanent_address(config: Config, listener: Endpoint) -> str:
    """Return another address of this machine in the network of a listener's shared address; "" if there is none."""
    table = read_local_addresses()
    for address in table.list_all_addresses():
        is_shared = str(address) in (*_list_virtual_ips(config), listener.host)
        if not is_shared and ip_address(listener.host) in (table.network_of_address(address) or ()):
            return str(address)
    return ""


def _derive_rtp_address(config: Config) -> str:
    """Return the machine's permanent address in the network of the SIP address, in rtpengine's notation."""
    listener = _find_listener(config)
    if not _has_shared_listener(config):
        return f"{listener.host}!{listener.advertised.host}" if listener.advertised else listener.host
    if not listener.advertised and (address := _find_permanent_address(config, listener)):
        return address
    raise SipherdError("cannot tell at which permanent address phones reach this machine: add --rtp-address")


def choose_control_address(relay: RelayConfig, config: Config) -> str:
    """Return the control address in `[media]`, or else the relay's present one, which other programs may use."""
    host, _, port = next(iter(relay.list_values("listen-ng")), DEFAULT_CONTROL_ADDRESS).rpartition(":")
    return find_local_relay(config) or f"{'127.0.0.1' if host in (*_WILDCARDS, 'localhost') else host}:{port}"


def set_control_address(relay: RelayConfig, config: Config) -> RelayConfig:
    """Return the file with the control address that sipherd uses.

    Raise SipherdError if that would close a port that the operator has opened. A second one is no way out, because
    rtpengine 10.5 has only one.
    """
    control, present = choose_control_address(relay, config), relay.list_values("listen-ng")
    port = control.rpartition(":")[2]
    if any(each in present for each in (control, port, *(f"{wildcard}:{port}" for wildcard in _WILDCARDS))):
        return relay
    if present in ([], [_PACKAGED_CONTROL_ADDRESS]):
        return relay.with_option("listen-ng", control)
    loopback = {f"localhost:{port}", f"127.0.0.1:{port}"}
    if control in loopback and loopback.intersection(present):  # localhost may resolve to ::1
        return relay.with_option("listen-ng", ";".join(control if each in loopback else each for each in present))
    raise SipherdError(
        f"[media] names the relay {control}, but rtpengine listens on {relay.get('listen-ng')}, where other programs "
        f"may use it: change [media] rtpengine, or listen-ng in /{RELAY_CONFIG_FILE}"
    )
