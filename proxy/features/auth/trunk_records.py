"""The directory's records of the users' source addresses, fixed contacts and number blocks.

Only the storage process writes them (workers/storage/trunk_loader.py). Each key follows `TRUNK_KEY_PREFIX`, and each
value is the only member of a JSON object, like any record of the directory:

    u + AoR       the user's source addresses, and the fixed contacts unless the user is suspended
    n + network   a tech prefix and an AoR for each user who has this network
    b + block     the owner's AoR, by the domain of the block
    t + domain    true for a suspended tenant
    @summary      a `TrunkSummary`
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

import orjson

from proxy.features.auth.address_groups import IPV4_MAPPED_PREFIX
from proxy.features.auth.trunk_values import SourceAddress
from proxy.shm.directory_table import DirectoryTable
from proxy.sip.address import parse_address

TRUNK_KEY_PREFIX: Final = b"T"
USER_KEY_PREFIX: Final = b"u"
NETWORK_KEY_PREFIX: Final = b"n"
BLOCK_KEY_PREFIX: Final = b"b"
TENANT_KEY_PREFIX: Final = b"t"
SUMMARY_KEY: Final = b"@summary"
_NUMBER: Final = re.compile(r"\+?[0-9]{1,32}")


class TrunkSummary(NamedTuple):
    """Which keys are worth a lookup. A removal takes effect in it only with the next full read."""

    read_at: float = 0.0  # the Unix time at which the last complete read of the database began
    masks: tuple[tuple[int, int], ...] = ()  # the address length and the prefix length of the networks, in bits
    block_lengths: tuple[int, ...] = ()  # without the *
    has_contacts: bool = False
    has_suspended_tenants: bool = False

    @property
    def is_empty(self) -> bool:
        """True if no user has a source address, a fixed contact or a block, and no tenant is suspended."""
        return not (self.masks or self.block_lengths or self.has_contacts or self.has_suspended_tenants)

    def merge(self, other: TrunkSummary) -> TrunkSummary:
        """Return a summary that covers the records of both, with the longest prefixes first."""
        return self._replace(
            masks=tuple(sorted({*self.masks, *other.masks}, reverse=True)),
            block_lengths=tuple(sorted({*self.block_lengths, *other.block_lengths}, reverse=True)),
            has_contacts=self.has_contacts or other.has_contacts,
            has_suspended_tenants=self.has_suspended_tenants or other.has_suspended_tenants,
        )


class TrunkRecords:
    """One process's view of the trunk records. `use_domain` is the setting in `[auth]`.

    `released_table` is release 1.4's own file for them. After an upgrade, it serves until the directory has them.
    """

    def __init__(self, table: DirectoryTable, use_domain: bool, released_table: DirectoryTable | None = None) -> None:
        self.table = table
        self.use_domain = use_domain
        self._released_table = released_table

    def read(self, key: bytes) -> Any:
        """Return a record, or None."""
        if self._released_table is not None:
            if is_released_table_current(self.table, self._released_table):
                return orjson.loads(self._released_table.read(key) or b"null")
            self._released_table = None
        return _read_record(self.table, key)

    def read_summary(self) -> TrunkSummary:
        """Return the summary, which is empty until the database has been read."""
        read_at, masks, lengths, *flags = self.read(SUMMARY_KEY) or TrunkSummary()
        return TrunkSummary(read_at, tuple((bits, mask) for bits, mask in masks), tuple(lengths), *flags[:2])

    def build_user_key(self, aor: bytes) -> bytes:
        """Return the key of a user's record. Without `use_domain`, all domains share their users."""
        return USER_KEY_PREFIX + (aor if self.use_domain else aor.rpartition(b"@")[0])

    def get_addresses(self, aor: bytes) -> list[str]:
        """Return a user's source addresses as they are written."""
        record = self.read(self.build_user_key(aor))
        return record[0] if record else []

    def get_contacts(self, aor: bytes) -> list[str]:
        """Return a user's fixed contacts, the main one first."""
        record = self.read(self.build_user_key(aor))
        return record[1] if record else []

    def list_address_owners(self, host: bytes, summary: TrunkSummary) -> list[tuple[str, str]]:
        """Return a tech prefix and an AoR for each source address that contains an IP address."""
        if not summary.masks:
            return []
        try:
            address = parse_address(host, 0)
        except ValueError:
            return []
        packed = address.sockaddr[8:24].removeprefix(IPV4_MAPPED_PREFIX) if address.is_v6 else address.sockaddr[4:8]
        number, bits = int.from_bytes(packed, "big"), 8 * len(packed)
        keys = (_build_key(bits, mask, number) for length, mask in summary.masks if length == bits)
        return [(prefix, aor) for key in keys for prefix, aor in self.read(key) or ()]

    def list_blocks(self, number: str, summary: TrunkSummary) -> list[dict[str, str]]:
        """Return the owners by domain of each block that contains a number, the smallest block first."""
        if not summary.block_lengths or not _NUMBER.fullmatch(number):
            return []
        keys = (build_block_key(number[:length] + "*") for length in summary.block_lengths if length <= len(number))
        return [owners for key in keys if (owners := self.read(key))]


def _read_record(table: DirectoryTable, key: bytes) -> Any:
    payload = table.read(TRUNK_KEY_PREFIX + key)
    return None if payload is None else orjson.loads(payload)[""]


def is_released_table_current(directory: DirectoryTable, released_table: DirectoryTable) -> bool:
    """Return True if release 1.4's file of trunks has a later full read of the database than the directory."""
    summaries = orjson.loads(released_table.read(SUMMARY_KEY) or b"null"), _read_record(directory, SUMMARY_KEY)
    released_at, read_at = (float(summary[0]) if summary else 0.0 for summary in summaries)
    return released_at > read_at


def build_user_record(aor: str, addresses: list[SourceAddress], contacts: list[str]) -> list[Any] | None:
    """Return a user's record, or None if the user needs none."""
    return [[*map(str, addresses)], contacts, aor] if addresses or contacts else None


def build_network_entry(address: SourceAddress, aor: str) -> list[str]:
    """Return the item that lists a user in the record of a network."""
    return [address.prefix, aor]


def summarize_user(addresses: list[SourceAddress], contacts: list[str]) -> TrunkSummary:
    """Return the summary that makes workers look for a user's records."""
    masks = tuple((each.network.max_prefixlen, each.network.prefixlen) for each in addresses)
    return TrunkSummary(masks=masks, has_contacts=bool(contacts))


def summarize_block(block: str) -> TrunkSummary:
    """Return the summary that makes workers look for a block such as `+49305552*`."""
    return TrunkSummary(block_lengths=(len(block) - 1,))


def build_network_key(address: SourceAddress) -> bytes:
    """Return the key of the record that lists the users who have a network."""
    network = address.network
    return _build_key(network.max_prefixlen, network.prefixlen, int(network.network_address))


def _build_key(bits: int, mask: int, number: int) -> bytes:
    return b"%b%d/%d/%x" % (NETWORK_KEY_PREFIX, bits, mask, number >> (bits - mask))


def build_block_key(block: str) -> bytes:
    """Return the key of a block such as `+49305552*`."""
    return BLOCK_KEY_PREFIX + block.encode()
