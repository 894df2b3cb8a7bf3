"""Messages with which nodes replicate provisioned rows. Lost data is requested again. The rows are
divided into buckets, each with a checksum, so that nodes exchange only the buckets that differ.

The first byte is the message type. It is followed by a `u64` hash of the names of the
shared tables. Nodes that share different tables do not synchronize.

`ALL_ROWS_HASH_ANNOUNCEMENT` (1): `u64` hash of all checksums. Sent every two seconds and after a
change.

`ROW_SYNC_REQUEST` (2): `u16` first bucket, then the 4,096 `u64` bucket checksums. Sent to a node
whose announced hash differs.

`ROW_SYNC_RESPONSE` (3): the response, in JSON. It holds the records of the differing buckets,
starting at the requested bucket, each as [table, key, version, checksum, rows]. A record without
rows was deleted. `next` is the bucket to continue with, or 0 at the end. `columns` lists the column
names of each table. `fields` has the field versions of users by record ID (`user_fields.py`). Without
them, as from version 1.4, all fields have the version of the record.

`WRITTEN_ROWS` (6): records that the sender has just written, in the format of a response. Sent to all nodes without a
request. Version 1.4 ignores it, and requests the records after the next announcement.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from struct import Struct, error
from typing import Any, Final, NamedTuple

import orjson

from proxy.storage.provisioned import MAX_BIGINT, SYNC_BUCKET_COUNT
from proxy.storage.user_fields import CREATION, FieldVersions

ALL_ROWS_HASH_ANNOUNCEMENT: Final = 1
ROW_SYNC_REQUEST: Final = 2
ROW_SYNC_RESPONSE: Final = 3
ADDED_TABLES_PREFIX: Final = b"\x04"  # precedes any of these about the added tables
TENANTS_PREFIX: Final = b"\x05"  # and this one, about the tenants
WRITTEN_ROWS: Final = 6
RATE_DECKS_PREFIX: Final = b"\x07"
GROUP_PREFIXES: Final = (b"", ADDED_TABLES_PREFIX, TENANTS_PREFIX, RATE_DECKS_PREFIX)  # in the order of `TableGroups`
CHANGE_LOG_PREFIX: Final = b"\x08"  # precedes the messages of workers/storage/change_log_batches.py
LOCAL_CHANGE_NOTICE: Final = 0  # in place of a peer's ID, for a message from this node
# record bytes after which a response is sent; a single record may exceed this
SYNC_RESPONSE_TARGET_BYTES: Final = 65_536
_MESSAGE_HEADER_STRUCT: Final = Struct("<BQ")
_ALL_ROWS_HASH_STRUCT: Final = Struct("<Q")
_SYNC_BUCKET_INDEX_STRUCT: Final = Struct("<H")

Row = list[Any]


class ProvisionedRecord(NamedTuple):
    """One replicated unit of provisioning data, such as a subscriber: all rows that share a key.

    The rows are as stored in the database of the node that wrote them last. A record without rows
    was deleted.
    """

    table: str
    key: list[str]
    version: int
    checksum: int
    rows: list[Row]


class DatabaseSyncResponse(NamedTuple):
    """A node's response to a peer's request to synchronize provisioned database rows.

    Records are compared in groups (buckets). The response holds those of the buckets that differ.
    `next_bucket_index` is where the next request should continue, or 0 at the end.
    """

    columns: dict[str, list[str]]
    records: list[ProvisionedRecord]
    next_bucket_index: int
    field_versions: Mapping[int, FieldVersions] = {}  # by record ID


def table_names_hash(tables: Sequence[str]) -> int:
    """Return a hash of the names of the provisioning tables that a node replicates."""
    digest = blake2b("\n".join(sorted(tables)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little")


def encode_checksum_announcement(table_names_hash: int, data_checksum: int) -> bytes:
    """Serialize the message that tells peers the checksum over all of this node's provisioned rows.

    A peer whose own checksum differs then requests the differing rows.
    """
    return _MESSAGE_HEADER_STRUCT.pack(ALL_ROWS_HASH_ANNOUNCEMENT, table_names_hash) + _ALL_ROWS_HASH_STRUCT.pack(
        data_checksum
    )


def encode_sync_request(tables_hash: int, first_bucket: int, bucket_checksums: array[int]) -> bytes:
    """Serialize a request that asks a peer for its provisioned rows, from the buckets whose
    checksums differ from this node's.

    `bucket_checksums` holds this node's checksum for each bucket of records, and `first_bucket` is
    the bucket at which the peer starts comparing.
    """
    return (
        _MESSAGE_HEADER_STRUCT.pack(ROW_SYNC_REQUEST, tables_hash)
        + _SYNC_BUCKET_INDEX_STRUCT.pack(first_bucket)
        + _swap_if_big_endian(bucket_checksums).tobytes()
    )


def encode_database_sync_response(
    tables_hash: int, response: DatabaseSyncResponse, kind: int = ROW_SYNC_RESPONSE
) -> bytes:
    """Serialize the response to a sync request. It carries this node's provisioned rows from the
    buckets whose checksums differ from the peer's.
    """
    records = [tuple(record) for record in response.records]
    document = {"columns": response.columns, "rows": records, "next": response.next_bucket_index}
    if response.field_versions:
        document["fields"] = {str(record_id): each for record_id, each in response.field_versions.items()}
    return _MESSAGE_HEADER_STRUCT.pack(kind, tables_hash) + _encode_json(document)


def provisioned_record_size(record: ProvisionedRecord) -> int:
    """Return the size in bytes that a provisioned record occupies in a replication response."""
    return len(_encode_json(tuple(record)))


def _encode_json(value: object) -> bytes:
    return orjson.dumps(value, default=_json_default, option=orjson.OPT_PASSTHROUGH_DATETIME)


def decode_database_sync_message(data: bytes) -> tuple[int, int, int | tuple[int, array[int]] | DatabaseSyncResponse]:
    """Parse a provisioning replication message; raise ValueError if it is malformed.

    Return the message type, the hash of the names of the sender's replicated tables, and the
    payload.
    """
    try:
        kind, root_digest = _MESSAGE_HEADER_STRUCT.unpack_from(data)
        if kind == ALL_ROWS_HASH_ANNOUNCEMENT:
            return (kind, root_digest, _ALL_ROWS_HASH_STRUCT.unpack_from(data, _MESSAGE_HEADER_STRUCT.size)[0])
        if kind == ROW_SYNC_REQUEST:
            (first_bucket,) = _SYNC_BUCKET_INDEX_STRUCT.unpack_from(data, _MESSAGE_HEADER_STRUCT.size)
            offset = _MESSAGE_HEADER_STRUCT.size + _SYNC_BUCKET_INDEX_STRUCT.size
            checksums = array("Q", data[offset : offset + 8 * SYNC_BUCKET_COUNT])
            if len(checksums) != SYNC_BUCKET_COUNT:
                raise ValueError("truncated query")
            return kind, root_digest, (first_bucket, _swap_if_big_endian(checksums))
        if kind in (ROW_SYNC_RESPONSE, WRITTEN_ROWS):
            return (kind, root_digest, _parse_sync_response(orjson.loads(data[_MESSAGE_HEADER_STRUCT.size :])))
    except (error, AttributeError, KeyError, TypeError) as exception:
        raise ValueError(f"invalid table replication message: {exception}") from None
    raise ValueError(f"unknown table replication message type {kind}")


def _parse_sync_response(document: dict[str, Any]) -> DatabaseSyncResponse:
    columns = {str(table): [str(name) for name in names] for table, names in document["columns"].items()}
    records = []
    for table, key, version, checksum, rows in document["rows"]:
        width = len(columns[table])
        has_valid_numbers = all(isinstance(item, int) and 0 <= item <= MAX_BIGINT for item in (version, checksum))
        if not has_valid_numbers or any(len(row) != width for row in rows) or bool(checksum) != bool(rows):
            raise ValueError("inconsistent record")
        records.append(ProvisionedRecord(table, [str(item) for item in key], version, checksum, rows))
    fields = {int(record_id): each for record_id, each in document.get("fields", {}).items()}
    if not all(isinstance(version, int) for each in fields.values() for version in (each[CREATION], *each.values())):
        raise ValueError("inconsistent field versions")
    return DatabaseSyncResponse(columns, records, int(document["next"]), fields)


def _json_default(value: Any) -> str:
    """Convert a value that JSON cannot represent to a string that databases accept."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _swap_if_big_endian(checksums: array[int]) -> array[int]:
    """Convert checksums between host byte order and the little-endian wire order."""
    if sys.byteorder == "big":
        checksums = array("Q", checksums)
        checksums.byteswap()
    return checksums
