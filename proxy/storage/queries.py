"""Types and wire format of the queries that other processes send to the storage process.

Query: u8 kind, u16 sender (a worker's number), u32 query id, fields.

Result: u32 query id, u8 status, u8 flag for "more parts follow", rows.

Fields: u16 count, then for each field a u32 length (0xFFFFFFFF = NULL) and its bytes.
"""

from __future__ import annotations

import enum
import struct
from typing import Final, NamedTuple

import cython

if not cython.compiled:
    from proxy.shm.little_endian import get_u16, get_u32, immutable_copy, put_u16, put_u32, zeroed_buffer
    from proxy.sip.bytes_builder import put_bytes

FieldValues = list[bytes | None]

_QUERY_HEADER_STRUCT: Final = struct.Struct("<BHI")
_RESULT_HEADER_STRUCT: Final = struct.Struct("<IBB")
_NULL_FIELD_LENGTH: Final = 0xFFFF_FFFF
_MAX_FIELDS: Final = 0xFFFF


class QueryKind(enum.IntEnum):
    """The type of a query that another process sends to the storage process, which accesses the
    database. The comment on a member lists the query's fields in brackets.
    """

    FLUSH_PENDING_WRITES = 1  # write all pending changes now
    COMPARE_TABLE_WITH_DATABASE = 2  # compare the whole table with the database
    ENABLE_OR_DISABLE_DATABASE = 3  # [index, allowed 0/1, retry 0/1]
    SYNC_DIALOGS = 4  # load dialogs that are in a database but not in memory
    RESTORE_DIALOGS = 5  # empty the `dialog` table, then write the active dialogs
    SUBSCRIBER = 10  # [username, domain or NULL]
    READ_URI_TABLE = 11  # [username, domain or NULL]
    ALIASES = 12  # [] or [alias_username, alias_domain or NULL]
    DOMAINS = 13
    READ_ADDRESS_TABLE = 14
    DIALPLAN = 32
    READ_CLUSTER_NODES = 15  # the rows of the `clusterer` table
    READ_STORED_HA1_ALGORITHMS = 17  # whether any user has a SHA-256 hash, and a SHA-512/256 hash
    POLICY_SQL_QUERY = 16  # like the next, without types; only a draining worker of 1.4 sends it
    POLICY_SQL_QUERY_WITH_TYPES = 40  # [milliseconds, statement, name, value, …]; each result starts with its type
    POLICY_SQL_WRITE = 31  # like POLICY_SQL_QUERY; the result is the number of affected rows
    RELOAD_GATEWAYS = 18  # reload the gateway tables
    # provisioning sync message from a peer; the query id holds the peer's node id
    PROVISIONING_SYNC_FROM_PEER = 30
    REGISTER = 20  # sql-only: [datagram, source, listener]
    LOOK_UP_BINDINGS = 21  # sql-only: [AoR]
    LOAD_BINDINGS = 22  # [AoR]: load this user's bindings ahead of the rest of the table
    READ_DIRECTORY = 50  # [kind of record, name, domain, 1 to search all domains]; each row is a domain and a value
    CHANGE_USER_SETTINGS = 51  # [username, domain, changes as JSON]; the result is the stored settings
    REFRESH_DIRECTORY = 52  # [name, domain, …]; without fields, read all users and aliases


class QueryStatus(enum.IntEnum):
    """The outcome of a storage query."""

    ANSWERED = 0
    UNAVAILABLE = 1  # no database, too many queries, or a timeout
    FAILED = 2  # the database rejected the statement; the log says why
    RESULT_TOO_LARGE = 3
    TOO_MANY_QUERIES = 4
    TIMED_OUT = 5  # the database aborted a query that exceeded its time limit


class StorageQuery(NamedTuple):
    """A request for a database operation that another process has sent to the storage process."""

    kind: int
    sender_worker: int
    query_id: int
    fields: FieldValues


class QueryResultPart(NamedTuple):
    """One message of a storage query's result, which may span several messages."""

    query_id: int
    status: int
    has_more: bool
    rows: list[FieldValues]


def encode_storage_query(query: StorageQuery) -> bytes:
    """Serialize a storage query."""
    kind, sender, number, fields = query
    return _encode_rows(_QUERY_HEADER_STRUCT.pack(kind, sender, number), [fields])


def decode_storage_query(data: bytes) -> StorageQuery:
    """Parse a storage query. Raise ValueError if the message is truncated."""
    try:
        fields, _ = _decode_fields(data, _QUERY_HEADER_STRUCT.size)
        kind, sender, query_id = _QUERY_HEADER_STRUCT.unpack_from(data)
    except struct.error:
        raise ValueError("truncated query") from None
    return StorageQuery(kind, sender, query_id, fields)


def encode_query_result_chunk(part: QueryResultPart) -> bytes:
    """Serialize one part of a query result."""
    number, status, has_more, rows = part
    return _encode_rows(_RESULT_HEADER_STRUCT.pack(number, status, has_more), rows)


def decode_query_result_chunk(data: bytes) -> QueryResultPart:
    """Parse one part of a query result. Raise ValueError if the message is truncated."""
    try:
        query_id, status, has_more = _RESULT_HEADER_STRUCT.unpack_from(data)
        rows: list[FieldValues] = []
        offset = _RESULT_HEADER_STRUCT.size
        while offset < len(data):
            fields, offset = _decode_fields(data, offset)
            rows.append(fields)
    except struct.error:
        raise ValueError("truncated query result") from None
    return QueryResultPart(query_id, status, bool(has_more), rows)


def _encode_rows(header: bytes, rows: list[FieldValues]) -> bytes:
    """Serialize the rows of a result, or the fields of a query as one row, after `header`."""
    size = len(header)
    for fields in rows:
        size += 2 + encoded_fields_size(fields)
    buffer = zeroed_buffer(size)
    p, offset = buffer, len(header)
    put_bytes(p, 0, header, 0, offset)
    for fields in rows:
        if len(fields) > _MAX_FIELDS:
            raise ValueError("too many fields")
        put_u16(p, offset, len(fields))
        offset += 2
        for field in fields:
            put_u32(p, offset, _NULL_FIELD_LENGTH if field is None else len(field))
            offset += 4
            if field is not None:
                put_bytes(p, offset, field, 0, len(field))
                offset += len(field)
    return immutable_copy(buffer)


def encoded_fields_size(fields: FieldValues) -> int:
    """Return the encoded size in bytes of a list of query fields, including their length prefixes."""
    size = 0
    for field in fields:
        size += 4 if field is None else 4 + len(field)
    return size


def _decode_fields(data: bytes, offset: int) -> tuple[FieldValues, int]:
    """Return the fields that begin at `offset`, and the offset after them."""
    p, end = data, len(data)
    if offset + 2 > end:
        raise ValueError("truncated fields")
    count = get_u16(p, offset)
    offset += 2
    fields: FieldValues = []
    for _ in range(count):
        if offset + 4 > end:
            raise ValueError("truncated field")
        length = get_u32(p, offset)
        offset += 4
        if length == _NULL_FIELD_LENGTH:
            fields.append(None)
            continue
        if offset + length > end:
            raise ValueError("truncated field")
        fields.append(p[offset : offset + length])
        offset += length
    return fields, offset


def encode_column_value(value: object) -> bytes | None:
    """Convert a database column value to bytes for a query result message. Text becomes UTF-8 and
    numbers become decimal digits. None (NULL) and bytes are unchanged.
    """
    if value is None or isinstance(value, bytes):
        return value
    return str(value).encode("utf-8", "replace")
