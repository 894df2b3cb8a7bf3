"""The syntax of what makes a user a SIP trunk: source addresses, fixed contacts and number blocks."""

from __future__ import annotations

import re
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import Final, NamedTuple

from proxy.errors import BadMessage
from proxy.sip.uri import parse_uri

_TECH_PREFIX: Final = re.compile(r"[0-9A-Za-z*#]{1,16}")
_NUMBER_BLOCK: Final = re.compile(r"(?:\+[0-9]{3,31}|[0-9]{4,32})\*")
_CONTACT: Final = re.compile(r"[\x21-\x7e]{1,255}")
_CONTACT_TRANSPORTS: Final = (b"udp", b"tcp", b"tls")
# A larger network is a typing error, which would let a part of the internet call at the customer's cost.
_MIN_MASK_BY_VERSION: Final = {4: 16, 6: 32}


class SourceAddress(NamedTuple):
    """A network whose requests are a user's, if the dialled number starts with the tech prefix."""

    prefix: str
    network: IPv4Network | IPv6Network

    def __str__(self) -> str:
        network = self.network.network_address if self.network.num_addresses == 1 else self.network
        return f"{self.prefix}@{network}" if self.prefix else str(network)

    def overlaps(self, other: SourceAddress) -> bool:
        """Return True if some request matches both equally well."""
        first, second = self.network, other.network
        if self.prefix != other.prefix or first.version != second.version:
            return False
        return first.network_address in second or second.network_address in first


def parse_source_address(text: str) -> SourceAddress:
    """Parse `[PREFIX@]IP[/MASK]`. Raise ValueError with the remedy if it is invalid."""
    prefix, at_sign, address = text.strip().rpartition("@")
    if at_sign and not _TECH_PREFIX.fullmatch(prefix):
        raise ValueError(f"{text!r} has an invalid tech prefix: use 1 to 16 digits, letters, * and #")
    try:
        interface = ip_interface(address.replace("[", "", 1).replace("]", "", 1))
    except ValueError:
        raise ValueError(
            f"{text!r} is not an IP address: write 192.0.2.7 or 192.0.2.0/28, without a port or a host name"
        ) from None
    network = interface.network
    if interface.ip != network.network_address:
        raise ValueError(f"{text!r} is neither one address nor a network: write {interface.ip} or {network}")
    if network.prefixlen < (shortest := _MIN_MASK_BY_VERSION[network.version]):
        raise ValueError(f"{text!r} is too large a network: use at least /{shortest}")
    is_mapped = isinstance(network, IPv6Network) and network.network_address.ipv4_mapped is not None
    if is_mapped or "%" in address or interface.ip.is_multicast or interface.ip.is_unspecified:
        raise ValueError(f"{text!r} cannot be a source address")
    return SourceAddress(prefix, network)


def parse_fixed_contact(text: str) -> str:
    """Return a SIP URI, with `sip:` added if it is missing. Raise ValueError with the remedy if it is invalid."""
    value = text.strip().removeprefix("<").removesuffix(">")
    value = value if value.lower().startswith(("sip:", "sips:")) else f"sip:{value}"
    try:
        uri = parse_uri(value.encode()) if _CONTACT.fullmatch(value) and not {*value} & {*',?<>"'} else None
    except BadMessage:
        uri = None
    if uri is None:
        raise ValueError(f"{text!r} is not a SIP URI: write sip:192.0.2.7:5060")
    transport = re.search(rb";transport=([^;]*)", b";" + uri.params.lower())
    if transport and transport[1] not in _CONTACT_TRANSPORTS:
        raise ValueError(f"{text!r} has a transport that the server cannot connect by: use udp, tcp or tls")
    return value


def split_list(text: str) -> list[str]:
    """Return the items of a database column or CSV cell, which are separated by white space or commas."""
    return text.replace(",", " ").split()


def is_number_block(name: str) -> bool:
    """Return True for an alias such as `+49305552*`, which stands for every number that starts with its digits."""
    return _NUMBER_BLOCK.fullmatch(name) is not None
