"""Messages with which nodes replicate provisioned rows. Lost data is requested again.

The first byte is the message type. It is followed by a `u64` mark, a hash of the names of the
shared tables. Nodes that share different tables do not synchronize.

`TOLD` (1): `u64` root hash of all checksums. Sent every two seconds and after a change.

`ASK` (2): `u16` first bucket, then the 4,096 `u64` bucket checksums. Sent to a node whose root hash
differs.

`ROWS` (3): the response, in JSON. It holds the records of the differing buckets, starting at the
requested bucket, each as [table, key, version, checksum, rows]. A record without rows was deleted.
`next` is the bucket to continue with, or 0 at the end. `columns` lists the column names of each
table.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct, error
from typing import Any, Final, NamedTuple

import orjson

from proxy.storage.provisioned import BUCKETS, LARGEST

TOLD: Final = 1
ASK: Final = 2
ROWS: Final = 3
# record bytes after which a response is sent; a single record may exceed this
MESSAGE_BYTES: Final = 65_536
_HEAD: Final = Struct("<BQ")
_ROOT: Final = Struct("<Q")
_BUCKET: Final = Struct("<H")

Row = list[Any]


class Record(NamedTuple):
    """All rows that share a key, as stored on the node that wrote them last."""

    table: str
    key: list[str]
    version: int
    told: int
    rows: list[Row]


class Answer(NamedTuple):
    """A sync response: the records of the buckets whose checksums differ."""

    columns: dict[str, list[str]]
    records: list[Record]
    following: int


def mark_of(tables: Sequence[str]) -> int:
    """Return a hash of the names of the tables that a node shares."""
    digest = blake2b("\n".join(sorted(tables)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little")


def encode_root(mark: int, root: int) -> bytes:
    """Serialize a message that announces this node's root hash."""
    return _HEAD.pack(TOLD, mark) + _ROOT.pack(root)


def encode_ask(mark: int, first: int, sums: array[int]) -> bytes:
    """Serialize a sync request with the bucket checksums and the first bucket to compare."""
    return _HEAD.pack(ASK, mark) + _BUCKET.pack(first) + _in_order(sums).tobytes()


def encode_answer(mark: int, answer: Answer) -> bytes:
    """Serialize a sync response with the records of differing buckets."""
    records = [tuple(record) for record in answer.records]
    told = {"columns": answer.columns, "rows": records, "next": answer.following}
    return _HEAD.pack(ROWS, mark) + _json(told)


def size_of(record: Record) -> int:
    """Return the size in bytes of a record in a sync response."""
    return len(_json(tuple(record)))


def _json(said: object) -> bytes:
    return orjson.dumps(said, default=_plain, option=orjson.OPT_PASSTHROUGH_DATETIME)


def decode(data: bytes) -> tuple[int, int, int | tuple[int, array[int]] | Answer]:
    """Parse a message into (type, table hash, payload). Raise ValueError if malformed."""
    try:
        kind, mark = _HEAD.unpack_from(data)
        if kind == TOLD:
            return kind, mark, _ROOT.unpack_from(data, _HEAD.size)[0]
        if kind == ASK:
            (first,) = _BUCKET.unpack_from(data, _HEAD.size)
            at = _HEAD.size + _BUCKET.size
            sums = array("Q", data[at : at + 8 * BUCKETS])
            if len(sums) != BUCKETS:
                raise ValueError("truncated query")
            return kind, mark, (first, _in_order(sums))
        if kind == ROWS:
            return kind, mark, _answer(orjson.loads(data[_HEAD.size :]))
    except (error, AttributeError, KeyError, TypeError) as wrong:
        raise ValueError(f"invalid table replication message: {wrong}") from None
    raise ValueError(f"unknown table replication message type {kind}")


def _answer(said: dict[str, Any]) -> Answer:
    columns = {
        str(table): [str(name) for name in names] for table, names in said["columns"].items()
    }
    records = []
    for table, key, version, told, rows in said["rows"]:
        width = len(columns[table])
        numbers = all(isinstance(each, int) and 0 <= each <= LARGEST for each in (version, told))
        if not numbers or any(len(row) != width for row in rows) or bool(told) != bool(rows):
            raise ValueError("inconsistent record")
        records.append(Record(table, [str(each) for each in key], version, told, rows))
    return Answer(columns, records, int(said["next"]))


def _plain(value: Any) -> str:
    """Convert a value that JSON cannot represent to a string that databases accept."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _in_order(sums: array[int]) -> array[int]:
    """Convert checksums between host byte order and the little-endian wire order."""
    if sys.byteorder == "big":
        sums = array("Q", sums)
        sums.byteswap()
    return sums
