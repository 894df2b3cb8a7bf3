"""Converts listeners, advertised addresses and aliases."""

from __future__ import annotations

import ipaddress
import re
from typing import TYPE_CHECKING, Final

from sipherd.converter.script.grammar import format_expression
from sipherd.converter.script.statements import nested_statements
from sipherd.converter.tables.mappings import SEVERITY_MINOR, SEVERITY_ROUTING, split_words

if TYPE_CHECKING:
    from sipherd.converter.settings.builder import SettingsBuilder

LOOPBACK_ADDRESS: Final = "127.0.0.1"
TRANSPORTS: Final = split_words("udp tcp tls ws wss")
_TRANSPORT_PREFIX_REGEX: Final = f"(?:{'|'.join(TRANSPORTS)}):"
_ADVERTISED_ADDRESS_PATTERN: Final = re.compile(
    rf"\s(?:as|advertise)\s+[\"']?(?:{_TRANSPORT_PREFIX_REGEX})?(\[[^\]]+\]|[\w.-]+)(?::(\w+))?", re.IGNORECASE
)
_LISTENER_PATTERN: Final = re.compile(r"(?:([a-zA-Z_]+):+(?!\d+(?:\s|$)))?(\[[^\]]+\]|[^:\s\"']*)(?::(\w+))?")
_LISTENER_OPTION_PATTERN: Final = re.compile(
    rf"{_ADVERTISED_ADDRESS_PATTERN.pattern}|\s(?:name|tag|use_(?:workers|children))\s+\S+", re.I
)
_DOMAIN_PATTERN: Final = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")
_LISTENER_SEPARATOR: Final = re.compile(rf"(?i)(?<!\sas)(?<!\sadvertise)(?<!\s)\s+[\"']?(?={_TRANSPORT_PREFIX_REGEX})")


def convert_listeners(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a `listen` or `socket` line, which may have several listeners."""
    for part in _LISTENER_SEPARATOR.split(value):
        match = _LISTENER_PATTERN.match(part)
        assert match is not None
        if rest := _LISTENER_OPTION_PATTERN.sub("", part[match.end() :]).strip(" \t\"';"):
            builder.report_setting_needs_review(f"{rest} is not converted")
        for transport in [match[1].lower()] if match[1] else _default_transports(builder, name):
            port = match[3] or ""
            if transport == "tls" and not match[1] and port.isdecimal():
                port = str(int(port) + 1)
            if transport not in TRANSPORTS:
                builder.report_setting_needs_review(f"{transport} is not a supported transport")
            elif not _is_transport_disabled(builder, transport):
                for index, host in enumerate(_listener_hosts(builder, match[2])):
                    _convert_listener(builder, transport, host, port, "" if index else part)
            elif match[1]:
                builder.report_setting_has_no_effect(f"the script disables {transport}")


def _is_transport_disabled(builder: SettingsBuilder, transport: str) -> bool:
    return builder.script_setting_values.get(f"disable_{transport}") == "1" or (
        transport == "tls" and builder.script_setting_values.get("enable_tls") == "0"
    )


def _default_transports(builder: SettingsBuilder, name: str) -> list[str]:
    """Return the transports of a `listen` or `socket` line that names none."""
    values = builder.script_setting_values
    # Since OpenSIPS 2.1, address transport is a module, and a listener has only one.
    if not builder.is_kamailio and (name == "socket" or "proto_udp.so" in values):
        return ["udp"]
    has_tls = values.get("enable_tls") == "1" or values.get("disable_tls") == "0"
    return ["udp", "tcp", "tls"][: 2 + has_tls]


def apply_listener_defaults(builder: SettingsBuilder) -> None:
    """Add default listeners, and apply the global `advertised_address` and `advertised_port`. A
    loopback UDP listener is added if there is no UDP listener. A Kamailio script without any
    listener gets one for each default transport.

    Both settings apply to each listener of the same IP version without its own advertised address.
    Only one listener of a transport can advertise each address and port.
    """
    advertised = []
    is_implied = builder.is_kamailio and not builder.listeners
    # sipherd needs a UDP listener, but must not expose it
    for transport in reversed(_default_transports(builder, "listen") if is_implied else ["udp"]):
        if not (builder.get_setting("listen", transport) or _is_transport_disabled(builder, transport)):
            _convert_listener(builder, transport, LOOPBACK_ADDRESS, "", "")
    hosts = filter(is_unicast_ip, builder.script.parameter_values("advertised_address"))
    host_by_family = {":" in host: f"[{host.strip('[]')}]" if ":" in host else host for host in hosts}
    port = builder.script_setting_values.get("advertised_port", "")
    for listed in (builder.get_list_setting("listen", transport) for transport in TRANSPORTS):
        for index, listener in enumerate(listed):
            host, _, own_port = listener.rpartition(":")
            address = f"{host_by_family.get('[' in host, host)}:{port if is_port(port) else own_port}"
            is_taken = any(other.rpartition("=")[2] == address for other in listed)
            if "=" not in listener and not is_taken:
                listed[index] = f"{listener}={address}"
            advertised.append(listed[index].rpartition("=")[2])
    builder.constants_for_route_translation["advertised addresses"] = " ".join(advertised)


def _listener_hosts(builder: SettingsBuilder, host: str) -> list[str]:
    """Expand a listener's wildcard host or interface name to this machine's addresses, on which
    OpenSIPS or Kamailio would listen. An ordinary host is returned as the only item.
    """
    is_any = host in ("*", "0.0.0.0", "[::]")
    names = sorted(builder.addresses_by_interface, key=lambda name: name == "lo") if is_any else [host]
    addresses = [
        f"[{address}]" if ":" in address else address
        for name in names
        for address in builder.addresses_by_interface.get(name, ())
        if (":" in address) == (host == "[::]")
    ]
    if addresses:
        text = f"{host} became this machine's {', '.join(addresses)}"
        builder.report_setting_needs_review(f"{text}: change [listen] for another one", SEVERITY_MINOR)
    return addresses or [LOOPBACK_ADDRESS if host == "localhost" else host]


def is_port(text: str) -> bool:
    """Return True if the text is a valid port number."""
    return text.isdecimal() and 0 < int(text) < 65_536


def _valid_port_or_default(builder: SettingsBuilder, text: str, default: str) -> str:
    """Return a port, or `default` if there is none; report one that is invalid."""
    if is_port(text):
        return text
    if text:
        builder.report_setting_needs_review(f"{text} is not a port")
    return default


def check_port(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report the value of a port setting if it is invalid. Nothing is converted here, because
    `_default_port` reads the setting when a listener needs it.
    """
    _valid_port_or_default(builder, value, "")


def _default_port(builder: SettingsBuilder, transport: str) -> str:
    names = f"proto_{transport}.{transport}_port", "tls_port_no" if transport == "tls" else "port"
    ports = (builder.script_setting_values.get(name, "") for name in names)
    default = {"tls": "5061", "ws": "80", "wss": "443"}.get(transport, "5060")
    return next(filter(is_port, ports), default)


def _convert_listener(builder: SettingsBuilder, transport: str, host: str, port: str, value: str) -> None:
    """Convert one listener, such as `udp:10.0.0.5:5060 as 203.0.113.5`."""
    if not is_unicast_ip(host):
        builder.report_setting_needs_review(f"replace {host or '*'} with an IP address")
        host = LOOPBACK_ADDRESS
    port = _valid_port_or_default(builder, port, _default_port(builder, transport))
    address = f"{host}:{port}"
    known = builder.get_list_setting("listen", transport)
    if any(listener.endswith(f"={address}") for listener in known):
        builder.report_setting_needs_review(f"{address} is left out, because another listener advertises it")
    if any(address in listener.split("=") for listener in known):
        return
    if match := re.search(r"\s(?:name|tag)\s+[\"']?([\w.-]+)", value):
        builder.constants_for_route_translation[f"listener {match[1]}"] = f"{transport}:{address}"
    advertised = _ADVERTISED_ADDRESS_PATTERN.search(value)
    if advertised and re.search(rf"(?i)\b(?!{transport}:){_TRANSPORT_PREFIX_REGEX}", advertised[0]):
        builder.report_setting_needs_review("a listener cannot advertise another transport")
    if advertised and is_unicast_ip(advertised[1]) and (":" in host) == (":" in advertised[1]):
        suffix = f"={advertised[1]}:{_valid_port_or_default(builder, advertised[2] or '', port)}"
        if any(f"={listener}".endswith(suffix) for listener in known):
            builder.report_setting_needs_review(f"only one {transport} listener can advertise {suffix[1:]}")
        else:
            address += suffix
    elif advertised:
        builder.report_setting_needs_review(f"advertise an address of {host}'s family, not {advertised[1]}")
        if _DOMAIN_PATTERN.fullmatch(advertised[1].lower()) and not is_unicast_ip(advertised[1]):
            builder.append_to_list_setting("node", "domains", advertised[1].lower())
    builder.append_to_list_setting("listen", transport, address)


def convert_websocket_listeners(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert the Kamailio TCP and TLS listeners that accept WebSocket into WS and WSS listeners,
    because sipherd cannot serve both protocols on one port.

    The WebSocket ports are taken from the `$Rp != PORT` tests in the route with the handshake.
    Without such a test, the listeners are converted only if they all have the same port.
    """
    route = next((call.route for call in builder.script.find_function_calls("ws_handle_handshake")), None)
    statements = nested_statements(route.body if route else [])
    conditions = (format_expression(each.test) for each in statements if hasattr(each, "test"))
    tests = re.findall(r'\$Rp != "?(\w+)', " ".join(conditions).partition("ws_handle_handshake")[0])
    ports = {builder.script.resolve_defines(port) for port in tests}
    port_by_listener = {
        (transport, address): address.partition("=")[0].rpartition(":")[2]
        for transport in ("tcp", "tls")
        for address in builder.get_list_setting("listen", transport)
    }
    listened = {*port_by_listener.values()}
    if not ports and route and route.name == "xhttp:request" and len(listened) == 1:
        ports = listened
    ports &= listened
    moved = [listener for listener, port in port_by_listener.items() if port in ports]
    for transport, address in moved:
        builder.get_list_setting("listen", transport).remove(address)
        builder.append_to_list_setting("listen", "ws" if transport == "tcp" else "wss", address)
    if moved:
        text = f"port {' and '.join(sorted(ports))} now accepts only WebSocket, and no plain SIP"
        is_sip_port = bool(ports & {"5060", "5061"})
        builder.report_setting_needs_review(text, SEVERITY_ROUTING if is_sip_port else SEVERITY_MINOR)
    else:
        text = "move the listeners that browsers use from tcp and tls to [listen] ws and wss"
        builder.report_setting_needs_review(text)


def is_unicast_ip(host: str) -> bool:
    """Return True if a host is an IP address that a listener or a peer can have."""
    try:
        address = ipaddress.ip_address(host.strip("[]"))
        return not (address.is_unspecified or address.is_multicast)
    except ValueError:
        return False


def convert_alias(builder: SettingsBuilder, name: str, value: str) -> None:
    """Add the hosts of an `alias` line to `[node] domains`."""
    for part in re.split(r"[\s,]+", value.replace('"', " ")):
        host = re.sub(r"^(?:udp|tcp|tls|ws|wss|sctp):", "", part.strip("\"'"))
        host = re.sub(r":\w+$", "", host).lower()
        if _DOMAIN_PATTERN.fullmatch(host):
            builder.append_to_list_setting("node", "domains", host)
        elif host:
            builder.report_setting_needs_review(f"{host} is not a valid domain")


def check_advertised_address(builder: SettingsBuilder, name: str, value: str) -> None:
    """Report an invalid `advertised_address` or `advertised_port`; see `apply_listener_defaults`."""
    if name == "advertised_port":
        check_port(builder, name, value)
    elif not is_unicast_ip(value):
        builder.report_setting_needs_review(f"replace {value} with an IP address")
        if not builder.is_kamailio and _DOMAIN_PATTERN.fullmatch(value.lower()):  # it is `myself`
            builder.append_to_list_setting("node", "domains", value.lower())
    elif value == builder.script_setting_values[name] and not any(
        listener.partition("=")[2].lstrip("[").startswith(value.strip("[]"))
        for transport in TRANSPORTS
        for listener in builder.get_list_setting("listen", transport)
    ):
        text = f"no listener needs to advertise {value}: add it if you change [listen]"
        builder.report_setting_needs_review(text, SEVERITY_MINOR)
