"""IP address groups: the `address` table, as used by the OpenSIPS permissions module.

Entries match by longest prefix, so a single host can be excluded from a group's network. OpenSIPS
depends on row order alone; here the longer prefix wins, then the earlier row.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, ip_address, ip_network
from typing import NamedTuple

from proxy.constants import TRANSPORT_NAMES
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.sip.address import Address
from proxy.sip.browsers import is_browser

ANY_GROUP = 0
_ANY_PORT = 0
_ANY_PROTO = "any"
_VALID_PROTO_VALUES = frozenset({"any", "udp", "tcp", "tls", "sctp", "ws", "wss"})
_TRANSPORT_NAMES = tuple(name.decode() for name in TRANSPORT_NAMES)
IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"  # the prefix of RFC 4291 §2.5.5.2
ROWS_PER_LOAD_BATCH = 200  # takes a few milliseconds
MAX_REPORTED_BAD_ROWS = 20  # at most this many invalid rows are reported individually

DatabaseRow = Sequence[bytes | None]


class AddressRow(NamedTuple):
    """One row of the `address` database table, which assigns a trusted IP network to a group."""

    group: int
    ip: str
    mask: int
    port: int
    proto: str
    pattern: str
    context_info: str


class AddressGroups(Feature):
    """The trusted IP addresses and networks of the `address` table, indexed for prefix matching."""

    def __init__(self) -> None:
        self.entries: list[AddressRow] = []
        self.bad_row_count = 0
        self.bad_row_errors: list[str] = []  # error messages for the first invalid rows
        # (version, prefix length) -> network number -> entries; longest prefixes first
        self._networks_by_prefix_length: list[tuple[int, int, dict[int, list[AddressRow]]]] = []

    def is_in_trust_domain(self, address: Address) -> bool:
        """Return True if an address is trusted, because the `address` table lists it in any group."""
        return self.group_id_for_address(address) >= 0

    def replace_entries(self, rows: Iterable[DatabaseRow]) -> None:
        """Replace all entries with `rows` from the `address` table. Invalid rows are skipped, and
        their number is stored in `bad_row_count`.

        The columns are grp, ip, mask, port, proto, pattern and context_info.
        """
        for _ in self.load_rows_incrementally(rows):
            pass

    def load_rows_incrementally(self, rows: Iterable[DatabaseRow]) -> Iterator[None]:
        """Replace all entries with `rows`, as a generator that yields after each batch of rows.

        The old entries apply until the generator ends.
        """
        prefixes: dict[tuple[int, int], dict[int, list[AddressRow]]] = {}
        entries: list[AddressRow] = []
        invalid_count = 0
        errors: list[str] = []
        for row_index, row in enumerate(rows):
            if row_index % ROWS_PER_LOAD_BATCH == ROWS_PER_LOAD_BATCH - 1:
                yield
            try:
                entry, version, number = parse_address_row(row)
            except ValueError as error:
                invalid_count += 1
                if len(errors) < MAX_REPORTED_BAD_ROWS:
                    errors.append(str(error))
                continue
            entries.append(entry)
            networks = prefixes.setdefault((entry.mask, version), {})
            networks.setdefault(number, []).append(entry)
        self.entries[:], self.bad_row_count, self.bad_row_errors = entries, invalid_count, errors
        self._networks_by_prefix_length = [
            (version, mask, networks) for (mask, version), networks in sorted(prefixes.items(), reverse=True)
        ]

    def find_matching_entry(
        self, group: int, ip: str, port: int = _ANY_PORT, proto: str = _ANY_PROTO, pattern: str = ""
    ) -> AddressRow | None:
        """Return the `address` table entry in `group` that matches an IP address, port, transport
        (`proto`) and pattern, or None. A `group` or `port` of 0 matches any.
        """
        return _first_matching_entry(self._entries_for_ip_string(ip), group, port, proto, pattern)

    def find_source_entry(self, group: int, source: Address, pattern: str) -> AddressRow | None:
        """Return the group's entry that matches a source's host, port and transport, or None."""
        entries, proto = self.entries_for_host(source), _TRANSPORT_NAMES[source.transport]
        return _first_matching_entry(entries, group, source.port, proto, pattern)

    def group_id_for_address(self, address: Address) -> int:
        """Return the group ID of the most specific entry that matches an address's host and port;
        -1 if no entry matches.
        """
        return _first_group_id_for_port(self.entries_for_host(address), address.port)

    def entries_for_host(self, address: Address) -> list[AddressRow]:
        """Return the entries whose network contains an address's host, longest prefix first; none for a browser."""
        if not self._networks_by_prefix_length or is_browser(address):
            return []
        raw, offset = address.sockaddr, 4
        if address.is_v6:
            if raw[8:20] != IPV4_MAPPED_PREFIX:
                return self._entries_for_ip_integer(6, int.from_bytes(raw[8:24], "big"), 128)
            offset = 20
        number = 0
        for index in range(offset, offset + 4):
            number = number << 8 | raw[index]
        return self._entries_for_ip_integer(4, number, 32)

    def _entries_for_ip_string(self, ip: str) -> list[AddressRow]:
        if not self._networks_by_prefix_length:
            return []
        try:
            version, number, bits = _parse_ip(ip)
        except ValueError:
            return []
        return self._entries_for_ip_integer(version, number, bits)

    def _entries_for_ip_integer(self, ip_version: int, ip_integer: int, address_bits: int) -> list[AddressRow]:
        rows: list[AddressRow] = []
        for version, mask, networks in self._networks_by_prefix_length:
            if version == ip_version:
                found = networks.get(ip_integer if mask == address_bits else ip_integer >> (address_bits - mask))
                if found is not None:
                    rows.extend(found)
        return rows


def _first_matching_entry(
    entries: list[AddressRow], group: int, port: int, proto: str, pattern: str
) -> AddressRow | None:
    """Return the first entry that matches a group, port, transport and pattern, or None."""
    for entry in entries:
        if (
            (group in (ANY_GROUP, entry.group) or entry.group == ANY_GROUP)
            and (port == _ANY_PORT or entry.port in (_ANY_PORT, port))
            and (proto == _ANY_PROTO or entry.proto in (_ANY_PROTO, proto))
            and (not pattern or not entry.pattern or fnmatchcase(pattern, entry.pattern))
        ):
            return entry
    return None


def _first_group_id_for_port(entries: list[AddressRow], port: int) -> int:
    """Return the group ID of the first `address` table entry that matches a port; -1 if none does."""
    for entry in entries:
        if entry.port in (_ANY_PORT, port):
            return entry.group
    return -1


def _parse_ip(text: str) -> tuple[int, int, int]:
    """Parse an IP address into its IP version, its integer value and its length in bits. An
    IPv4-mapped IPv6 address counts as IPv4.
    """
    address = ip_address(text)
    if not isinstance(address, IPv4Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return address.version, int(address), address.max_prefixlen


def parse_address_row(row: DatabaseRow) -> tuple[AddressRow, int, int]:
    """Parse a table row into (entry, IP version, network number without the host bits).

    Raises ValueError with a description if the row is invalid.
    """
    texts = [(value or b"").decode("utf-8", "backslashreplace").strip() for value in row]
    ip, slash, _ = texts[1].partition("/")
    try:
        version, number, bits = _parse_ip(ip)
        if slash:  # CIDR notation in `ip`: the mask column may just hold the OpenSIPS default
            prefix = ip_network(texts[1], strict=False).prefixlen
            if prefix > bits:  # IPv4-mapped IPv6: the prefix includes 96 leading bits
                prefix = ip_network(f"0.0.0.0/{prefix - 96}").prefixlen
    except ValueError:
        raise ValueError(f"{texts[1]!r} is not an IP address: write 192.0.2.0 and a mask") from None
    mask = _parse_int_column(texts[2], bits, "mask", 128)
    if mask > bits:
        if mask != 128:
            raise ValueError(f"{ip} has an invalid mask {mask}: use 0 to {bits}")
        mask = bits
    if slash:
        if mask not in (32, bits, prefix):
            raise ValueError(f"{texts[1]!r} conflicts with the mask column, {mask}")
        mask = prefix
    group = _parse_int_column(texts[0], 0, "grp", 0xFFFFFFFF)
    port = _parse_int_column(texts[3], 0, "port", 65_535)
    proto = texts[4].lower() or _ANY_PROTO
    if proto not in _VALID_PROTO_VALUES:
        raise ValueError(f"{ip} has an invalid proto {texts[4]!r}: use {', '.join(sorted(_VALID_PROTO_VALUES))}")
    entry = AddressRow(group, ip, mask, port, proto, texts[5], texts[6])
    return entry, version, number >> (bits - mask)


def _parse_int_column(text: str, default: int, column: str, maximum: int) -> int:
    if not text:
        return default
    if text.isdecimal() and int(text) <= maximum:
        return int(text)
    raise ValueError(f"{column} {text!r} is not a number from 0 to {maximum}")


def source_group(request: ServerRequest) -> int:
    """Return the ID of the group in the `address` table that contains a request's source address.

    The result is -1 if there is no such group, or if the request is a call that a user has
    forwarded.
    """
    if request.forwarded_by is not None:
        return -1
    groups: AddressGroups = request.worker.features[AddressGroups]
    return groups.group_id_for_address(request.source)
