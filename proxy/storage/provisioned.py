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

SYNC_BUCKET_COUNT: Final = 4_096
MAX_BIGINT: Final = 2**63 - 1  # the largest integer that every supported database can store
_RECORD_ID_TO_BUCKET_SHIFT: Final = 51  # right shift from a record id to its bucket number
_HASH_MULTIPLIER: Final = 0x9E3779B97F4A7C15
NODE_ID_BITS_IN_VERSION: Final = 16  # low bits of a version; the higher bits are milliseconds
MAX_NODE_ID: Final = 2**NODE_ID_BITS_IN_VERSION - 1
# this many records may always be deleted at once, whatever the table size
_MASS_DELETE_THRESHOLD: Final = 20
_REMEMBERED_CHANGES_PER_BUCKET: Final = 32

# Columns that identify a record, for tables that have no unique constraint.
RECORD_KEY_COLUMNS: Final[dict[str, tuple[str, ...]]] = {
    "address": ("ip", "grp", "mask", "port", "proto"),
    "dispatcher": ("destination", "setid"),
    "load_balancer": ("dst_uri", "group_id"),
    "dr_rules": ("prefix", "groupid"),
    "dr_groups": ("username", "domain"),
    "rtpengine": ("socket", "set_id"),
}
DEFAULT_REPLICATED_TABLES: Final = (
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
DIALPLAN_TABLE: Final = "dialplan"  # a default too, but older versions lack it in the list above
# The order of the rows decides between rules with the same priority, so they form one record. A list without any +
# that names the table keeps the key of older versions, which is the row ID.
ADDED_DIALPLAN_KEY_COLUMNS: Final = ("dpid", "pr")
ADDED_TABLE_MARK: Final = "+"
TENANTS_TABLE: Final = "sipherd_tenants"  # replicated whenever the users are
RATE_DECKS_TABLE: Final = "sipherd_rate_decks"  # replicated whenever any table is
GATEWAY_ACCOUNTS_TABLE: Final = "sipherd_gateways"  # replicated together with the rate decks
OWN_REPLICATED_TABLES: Final = (TENANTS_TABLE, RATE_DECKS_TABLE, GATEWAY_ACCOUNTS_TABLE)
# In place of the key in an erased user's tombstone. No record has it, so the tombstone is no longer sent.
ERASED_RECORD_KEY: Final = '["",""]'


class TableGroups(NamedTuple):
    """The groups of tables that are replicated separately. Nodes exchange a group only if its tables are the same.

    So users are still replicated while a table is added to one node after the other, or a peer knows no tenants.
    """

    main: tuple[str, ...]
    added: tuple[str, ...]
    tenants: tuple[str, ...]
    carriers: tuple[str, ...]


def group_replicated_tables(setting: Sequence[str]) -> TableGroups:
    """Split `[cluster] provisioned` into its groups."""
    setting = [name for name in setting if name.removeprefix(ADDED_TABLE_MARK) not in OWN_REPLICATED_TABLES]
    main = tuple(name for name in setting if not name.startswith(ADDED_TABLE_MARK))
    added = [name.removeprefix(ADDED_TABLE_MARK) for name in setting if name.startswith(ADDED_TABLE_MARK)]
    if added:
        main, added = DEFAULT_REPLICATED_TABLES, [*main, *added]
    if set(main) == set(DEFAULT_REPLICATED_TABLES):
        added.append(DIALPLAN_TABLE)
    tenants = (TENANTS_TABLE,) if "subscriber" in main else ()
    carriers = (RATE_DECKS_TABLE, GATEWAY_ACCOUNTS_TABLE) if main else ()
    return TableGroups(main, tuple(sorted(set(added) - set(main))), tenants, carriers)


def list_replicated_tables(setting: Sequence[str]) -> list[str]:
    """Return all tables that `[cluster] provisioned` selects."""
    return [name for group in group_replicated_tables(setting) for name in group]


class ProvisionedRecordVersionAndChecksums(NamedTuple):
    """The replication state of one provisioned record, such as a subscriber or a gateway.

    A record is the set of database rows that share a key. Its version and checksums tell the nodes
    whether their copies differ and which one is newer.
    """

    version: int  # when the writing node detected the change, and that node's id
    # checksum of the rows on the writing node; 0 if the record was deleted
    origin_node_checksum: int
    # checksum in the local database, which may lack a column or truncate text
    local_database_checksum: int


def record_id_for_key(table: str, key: Sequence[object]) -> int:
    """Return the numeric ID of a provisioned record, which is a hash of its table name and key."""
    return _hash_text("\x1f".join([table, *map(str, key)]))


def row_checksum(column_names: Sequence[str], row: Sequence[Any]) -> int:
    """Return the checksum of a database row. Empty columns are ignored, so that it is the same
    under a newer schema with additional columns.
    """
    assignments = [
        f"{name}={value}" for name, value in zip(column_names, row, strict=True) if value is not None and value != ""
    ]
    return _hash_text("\x1f".join(assignments))


def combine_checksums(total: int, row_checksum: int) -> int:
    """Add a row's checksum to the checksum of a set of rows, regardless of their order.

    The checksum of an empty set is 0.
    """
    return (total + row_checksum) % MAX_BIGINT


def append_checksum(total: int, row_checksum: int) -> int:
    """Add a row's checksum to the checksum of a list of rows, whose order matters."""
    return combine_checksums(total * _HASH_MULTIPLIER, row_checksum)


def _hash_text(text: str) -> int:
    digest = blake2b(text.encode("utf-8", "surrogateescape"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1 or 1


def initial_record_version(node: int) -> int:
    """Return the version assigned to provisioned records that existed before replication was enabled.

    Any later change wins over it. Between two initial versions, the lowest node id wins.
    """
    return MAX_NODE_ID - node


def next_record_version(now_ms: int, node: int, previous_version: int) -> int:
    """Return the version to assign to a provisioned record whose rows have just changed.

    It is built from the time and the node ID, and is always higher than the record's previous
    version `previous_version`, even with clock skew.
    """
    return max(now_ms, (previous_version >> NODE_ID_BITS_IN_VERSION) + 1) << NODE_ID_BITS_IN_VERSION | node


class ProvisioningChecksumIndex:
    """Index of the provisioned records, such as subscribers, that the nodes replicate.

    It stores each record's version and checksums. Records are grouped into buckets, whose checksums
    the nodes compare to find differences.
    """

    def __init__(self, record_states_by_table: Sequence[str]) -> None:
        self.record_states_by_table: dict[str, dict[int, ProvisionedRecordVersionAndChecksums]] = {
            table: {} for table in record_states_by_table
        }
        self.bucket_checksums = array("Q", bytes(8 * SYNC_BUCKET_COUNT))
        # each bucket's latest changes, as pairs of the previous checksum and the record ID
        self._changes_by_bucket = [array("Q") for _ in range(SYNC_BUCKET_COUNT)]

    def set_record_version_and_checksums(
        self, table: str, record_id: int, state: ProvisionedRecordVersionAndChecksums
    ) -> None:
        """Store a provisioned record's version and checksums, and update the checksum of its bucket."""
        bucket = record_bucket_index(record_id)
        self._changes_by_bucket[bucket].extend((self.bucket_checksums[bucket], record_id))
        del self._changes_by_bucket[bucket][: -2 * _REMEMBERED_CHANGES_PER_BUCKET]
        previous = self.record_states_by_table[table].get(record_id)
        if previous is not None:
            self._xor_into_bucket_checksum(record_id, previous.origin_node_checksum)
        self._xor_into_bucket_checksum(record_id, state.origin_node_checksum)
        self.record_states_by_table[table][record_id] = state

    def _xor_into_bucket_checksum(self, record_id: int, checksum: int) -> None:
        """Add a record's checksum to the checksum of its bucket, or remove it if already included.

        Both are the same XOR operation.
        """
        if checksum:  # a deleted record counts as if it had never existed
            mixed = (record_id ^ checksum * _HASH_MULTIPLIER) & 0xFFFF_FFFF_FFFF_FFFF
            self.bucket_checksums[record_id >> _RECORD_ID_TO_BUCKET_SHIFT] ^= mixed

    @property
    def overall_checksum(self) -> int:
        """A hash over the checksums of all provisioned records, equal on nodes that hold the same data."""
        return int.from_bytes(blake2b(self.bucket_checksums.tobytes(), digest_size=8).digest(), "little")

    def should_accept_peer_record(self, table: str, record_id: int, peer_version: int, peer_checksum: int) -> bool:
        """Return True if a peer's copy of a provisioned record should replace the local one.

        That is the case if the record is unknown here, or if the peer's copy is newer and has
        different contents.
        """
        state = self.record_states_by_table[table].get(record_id)
        return state is None or (peer_checksum != state.origin_node_checksum and peer_version > state.version)

    def differing_buckets(self, peer_checksums: Sequence[int], first_bucket: int) -> Iterator[int]:
        """Yield the indexes of the record buckets whose checksums differ from a peer's.

        The comparison starts at the bucket `first_bucket`.
        """
        return (
            bucket
            for bucket in range(first_bucket, SYNC_BUCKET_COUNT)
            if self.bucket_checksums[bucket] != peer_checksums[bucket]
        )

    def records_changed_since(self, bucket: int, checksum: int) -> list[int]:
        """Return the IDs of the records that have changed since a bucket had `checksum`; [] if that is not known.

        A peer with that checksum differs in no other record of the bucket.
        """
        changes = self._changes_by_bucket[bucket]
        for position in range(len(changes) - 2, -1, -2):
            if changes[position] == checksum:
                return list(changes[position + 1 :: 2])
        return []

    def changed_record_ids(self, table: str, record_ids: Iterable[int], checksums: Mapping[int, int]) -> list[int]:
        """Return the IDs of the provisioned records whose rows have changed in the local database.

        Only the IDs in `record_ids` are checked. `checksums` holds the current checksums of the
        records that still exist.
        """
        states = self.record_states_by_table[table]
        return [
            record_id
            for record_id in record_ids
            if checksums.get(record_id, 0) != (states[record_id].local_database_checksum if record_id in states else 0)
        ]


def is_mass_deletion(deleted_count: int, remaining_count: int) -> bool:
    """Return True if a deletion is so large that the table is probably being re-imported.

    `deleted_count` is the number of provisioned records that disappeared from the table at once,
    and `remaining_count` is the number that remain.
    """
    return deleted_count > _MASS_DELETE_THRESHOLD and deleted_count > remaining_count


def record_bucket_index(record_id: int) -> int:
    """Return the index of the checksum bucket to which a provisioned record's ID belongs."""
    return record_id >> _RECORD_ID_TO_BUCKET_SHIFT


def record_id_range_of_bucket(bucket: int) -> tuple[int, int]:
    """Return the lowest and the highest provisioned record ID that belong to a checksum bucket."""
    return bucket << _RECORD_ID_TO_BUCKET_SHIFT, (bucket + 1 << _RECORD_ID_TO_BUCKET_SHIFT) - 1
