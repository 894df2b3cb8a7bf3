"""Versions and checksums for replicating provisioned rows, such as users and gateways.

Each cluster node has its own database, and any of these may be written to. A record is the set of
rows that share a key. Row ids are not part of a record, because each database assigns its own. For
each record, a node stores a checksum of its contents and when it was last written on any node.
Nodes compare the checksums of 4,096 buckets and request the records of the buckets that differ, so
they converge regardless of lost messages or how long a node was down.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

BUCKETS: Final = 4_096
MAX_BIGINT: Final = 2**63 - 1  # the largest integer that every supported database can store
_BUCKET_SHIFT: Final = 51  # right shift from a record id to its bucket number
_HASH_MULTIPLIER: Final = 0x9E3779B97F4A7C15
NODE_BITS: Final = 16  # low bits of a version; the higher bits are milliseconds
MAX_NODE_ID: Final = 2**NODE_BITS - 1
# this many records may always be deleted at once, whatever the table size
MASS_DELETE_THRESHOLD: Final = 20

# Columns that identify a record, for tables that have no unique constraint.
RECORD_KEY_COLUMNS: Final[dict[str, tuple[str, ...]]] = {
    "address": ("ip", "grp", "mask", "port", "proto"),
    "dispatcher": ("destination", "setid"),
    "load_balancer": ("dst_uri", "group_id"),
    "dr_rules": ("prefix", "groupid"),
    "dr_groups": ("username", "domain"),
    "rtpengine": ("socket", "set_id"),
}
DEFAULT_SHARED_TABLES: Final = (
    "subscriber",
    "uri",
    "dbaliases",
    "domain",
    "address",
    "dispatcher",
    "load_balancer",
    "dr_gateways",
    "dr_carriers",
    "dr_rules",
    "dr_groups",
    "registrant",
)


class ProvisionedRecordState(NamedTuple):
    """The version and checksums that a node stores for one provisioned record."""

    version: int  # when the writing node detected the change, and that node's id
    told: int  # checksum of the rows on the writing node; 0 if the record was deleted
    here: int  # checksum in the local database, which may lack a column or truncate text


def record_id_for_key(table: str, key: Sequence[object]) -> int:
    """Return the id of a record: a hash of its table name and key."""
    return _hash_text("\x1f".join([table, *map(str, key)]))


def row_checksum(names: Sequence[str], row: Sequence[Any]) -> int:
    """Return a row's checksum, ignoring empty columns because newer schemas have more."""
    said = [f"{n}={v}" for n, v in zip(names, row, strict=True) if v is not None and v != ""]
    return _hash_text("\x1f".join(said))


def combine_checksums(total: int, more: int) -> int:
    """Combine row checksums in an order-independent way. 0 means no rows."""
    return (total + more) % MAX_BIGINT


def _hash_text(text: str) -> int:
    digest = blake2b(text.encode("utf-8", "surrogateescape"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1 or 1


def initial_record_version(node: int) -> int:
    """Return the version for records that existed before replication started.

    Any later change wins over it. Between two initial versions, the lowest node id wins.
    """
    return MAX_NODE_ID - node


def next_record_version(now_ms: int, node: int, former: int) -> int:
    """Return the version for a change detected now, above `former` despite clock skew."""
    return max(now_ms, (former >> NODE_BITS) + 1) << NODE_BITS | node


class ProvisionedRecordIndex:
    """All provisioned records known to a node, with the bucket checksums that peers compare."""

    def __init__(self, tables: Sequence[str]) -> None:
        self.tables: dict[str, dict[int, ProvisionedRecordState]] = {table: {} for table in tables}
        self.bucket_checksums = array("Q", bytes(8 * BUCKETS))

    def set_record_state(self, table: str, number: int, state: ProvisionedRecordState) -> None:
        """Store the new state of a record and update its bucket's checksum."""
        former = self.tables[table].get(number)
        if former is not None:
            self._toggle_in_bucket(number, former.told)
        self._toggle_in_bucket(number, state.told)
        self.tables[table][number] = state

    def _toggle_in_bucket(self, number: int, checksum: int) -> None:
        """XOR a record into its bucket's checksum. A second call removes it again."""
        if checksum:  # a deleted record counts as if it had never existed
            mixed = (number ^ checksum * _HASH_MULTIPLIER) & 0xFFFF_FFFF_FFFF_FFFF
            self.bucket_checksums[number >> _BUCKET_SHIFT] ^= mixed

    @property
    def root_hash(self) -> int:
        """A hash of all bucket checksums, equal on nodes that hold the same records."""
        return int.from_bytes(
            blake2b(self.bucket_checksums.tobytes(), digest_size=8).digest(), "little"
        )

    def needs_update(self, table: str, number: int, version: int, checksum: int) -> bool:
        """Return True if a peer's record is unknown here, or is newer and has other contents."""
        state = self.tables[table].get(number)
        return state is None or (checksum != state.told and version > state.version)

    def differing_buckets(self, theirs: Sequence[int], first: int) -> Iterator[int]:
        """Iterate over the buckets, starting at `first`, whose checksums differ from a peer's."""
        return (n for n in range(first, BUCKETS) if self.bucket_checksums[n] != theirs[n])

    def changed_record_ids(
        self, table: str, numbers: Iterable[int], sums: Mapping[int, int]
    ) -> list[int]:
        """Return the ids among `numbers` whose rows have changed in the local database.

        `sums` holds the current checksums of the records that exist.
        """
        states = self.tables[table]
        return [
            number
            for number in numbers
            if sums.get(number, 0) != (states[number].here if number in states else 0)
        ]


def is_mass_deletion(gone: int, left: int) -> bool:
    """Return True if so many records vanished at once that a re-import may be under way."""
    return gone > MASS_DELETE_THRESHOLD and gone > left


def record_bucket_index(number: int) -> int:
    """Return the bucket number for a record id."""
    return number >> _BUCKET_SHIFT


def bucket_id_range(bucket: int) -> tuple[int, int]:
    """Return the lowest and highest record id of a bucket."""
    return bucket << _BUCKET_SHIFT, (bucket + 1 << _BUCKET_SHIFT) - 1
