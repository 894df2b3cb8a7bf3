"""What nodes tell each other of provisioned rows. Whatever gets lost is asked for again.

The first byte says which message it is, then `u64` mark: a hash of the names of the tables. Nodes
with other tables do not compare.

TOLD (1): `u64` root, a hash of all sums. Every two seconds, and after a change.
ASK (2): `u16` bucket · 4,096 `u64`, the sums of the buckets. Sent to a node whose root differs.
ROWS (3): JSON, the answer: the records of buckets that differ, from the one asked for on, each as
[table, key, version, sum, rows]; without rows it was removed. `next` is the bucket to go on with, 0
when that was all. `columns` has the names of each table's columns.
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
MESSAGE_BYTES: Final = 65_536  # of records, after which an answer is sent; one alone may be longer
_HEAD: Final = Struct("<BQ")
_ROOT: Final = Struct("<Q")
_BUCKET: Final = Struct("<H")

Row = list[Any]


class Record(NamedTuple):
    """All rows of one key, as the node has them that wrote them last."""

    table: str
    key: list[str]
    version: int
    told: int
    rows: list[Row]


class Answer(NamedTuple):
    """Records of buckets that differ."""

    columns: dict[str, list[str]]
    records: list[Record]
    following: int


def mark_of(tables: Sequence[str]) -> int:
    """Which tables a node shares."""
    digest = blake2b("\n".join(sorted(tables)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little")


def encode_root(mark: int, root: int) -> bytes:
    """A TOLD."""
    return _HEAD.pack(TOLD, mark) + _ROOT.pack(root)


def encode_ask(mark: int, first: int, sums: array[int]) -> bytes:
    """An ASK."""
    return _HEAD.pack(ASK, mark) + _BUCKET.pack(first) + _in_order(sums).tobytes()


def encode_answer(mark: int, answer: Answer) -> bytes:
    """A ROWS."""
    records = [tuple(record) for record in answer.records]
    told = {"columns": answer.columns, "rows": records, "next": answer.following}
    return _HEAD.pack(ROWS, mark) + _json(told)


def size_of(record: Record) -> int:
    """The bytes that a record takes in a ROWS."""
    return len(_json(tuple(record)))


def _json(said: object) -> bytes:
    return orjson.dumps(said, default=_plain, option=orjson.OPT_PASSTHROUGH_DATETIME)


def decode(data: bytes) -> tuple[int, int, int | tuple[int, array[int]] | Answer]:
    """Which message, its mark, and what it says; ValueError when it is none."""
    try:
        kind, mark = _HEAD.unpack_from(data)
        if kind == TOLD:
            return kind, mark, _ROOT.unpack_from(data, _HEAD.size)[0]
        if kind == ASK:
            (first,) = _BUCKET.unpack_from(data, _HEAD.size)
            at = _HEAD.size + _BUCKET.size
            sums = array("Q", data[at : at + 8 * BUCKETS])
            if len(sums) != BUCKETS:
                raise ValueError("a question is cut short")
            return kind, mark, (first, _in_order(sums))
        if kind == ROWS:
            return kind, mark, _answer(orjson.loads(data[_HEAD.size :]))
    except (error, AttributeError, KeyError, TypeError) as wrong:
        raise ValueError(f"no message about rows: {wrong}") from None
    raise ValueError(f"a message {kind} about rows")


def _answer(said: dict[str, Any]) -> Answer:
    columns = {
        str(table): [str(name) for name in names] for table, names in said["columns"].items()
    }
    records = []
    for table, key, version, told, rows in said["rows"]:
        width = len(columns[table])
        numbers = all(isinstance(each, int) and 0 <= each <= LARGEST for each in (version, told))
        if not numbers or any(len(row) != width for row in rows) or bool(told) != bool(rows):
            raise ValueError("a record that contradicts itself")
        records.append(Record(table, [str(each) for each in key], version, told, rows))
    return Answer(columns, records, int(said["next"]))


def _plain(value: Any) -> str:
    """A value that JSON has no form for, as databases take it."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _in_order(sums: array[int]) -> array[int]:
    """Numbers as they travel, on machines of either byte order."""
    if sys.byteorder == "big":
        sums = array("Q", sums)
        sums.byteswap()
    return sums
