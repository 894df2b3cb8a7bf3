"""Rows that people provision, such as users and gateways: whose are the later ones.

Each node of a cluster has a database of its own, and anybody may write into it. A record is all
rows of one key; a row's number is not part of it, for each database gives its own. A node knows of
each record when it was last written anywhere, and a sum of what it says. Nodes compare sums of
4,096 buckets, and ask for what stands in those that differ. So it does not matter what got lost on
the way, nor for how long a node was away.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

BUCKETS: Final = 4_096
LARGEST: Final = 2**63 - 1  # that a column of any database holds
_SHIFT: Final = 51  # of a record's number, to that of its bucket
_SPREAD: Final = 0x9E3779B97F4A7C15
NODE_BITS: Final = 16  # of a version; above them are milliseconds
NODES: Final = 2**NODE_BITS - 1
FEW: Final = 20  # records: so many may go at once, whatever their share

# What makes two rows the same record, where the table itself has no unique columns that say so.
KEYS: Final[dict[str, tuple[str, ...]]] = {
    "address": ("ip", "grp", "mask", "port", "proto"),
    "dispatcher": ("destination", "setid"),
    "load_balancer": ("dst_uri", "group_id"),
    "dr_rules": ("prefix", "groupid"),
    "dr_groups": ("username", "domain"),
    "rtpengine": ("socket", "set_id"),
}
USUAL: Final = (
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


class KnownRecord(NamedTuple):
    """What a node knows of a record."""

    version: int  # when it was noticed where it was written, and which node that was
    told: int  # the sum of its rows there; 0: it was removed
    here: int  # the same in this database, which may lack a column or cut a text off


def number_of(table: str, key: Sequence[object]) -> int:
    """The number under which a record is known."""
    return _sum("\x1f".join([table, *map(str, key)]))


def sum_of(names: Sequence[str], row: Sequence[Any]) -> int:
    """What a row says. Empty columns count for nothing: a newer table has more of them."""
    said = [f"{n}={v}" for n, v in zip(names, row, strict=True) if v is not None and v != ""]
    return _sum("\x1f".join(said))


def added(total: int, more: int) -> int:
    """The sum of several rows, in whatever order; 0 stands for none."""
    return (total + more) % LARGEST


def _sum(text: str) -> int:
    digest = blake2b(text.encode("utf-8", "surrogateescape"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1 or 1


def first_version(node: int) -> int:
    """Of what was there before anybody looked: any later change wins, then the lowest node."""
    return NODES - node


def next_version(now_ms: int, node: int, former: int) -> int:
    """Of a change noticed now; later than what it replaces, whatever the clocks say."""
    return max(now_ms, (former >> NODE_BITS) + 1) << NODE_BITS | node


class KnownRecords:
    """All records that a node knows, and the sums that it compares with others'."""

    def __init__(self, tables: Sequence[str]) -> None:
        self.tables: dict[str, dict[int, KnownRecord]] = {table: {} for table in tables}
        self.sums = array("Q", bytes(8 * BUCKETS))

    def put(self, table: str, number: int, state: KnownRecord) -> None:
        """A record is this now."""
        former = self.tables[table].get(number)
        if former is not None:
            self._turn(number, former.told)
        self._turn(number, state.told)
        self.tables[table][number] = state

    def _turn(self, number: int, told: int) -> None:
        """Put a record into its bucket's sum, or take it out."""
        if told:  # one that was removed counts as one that never was
            mixed = (number ^ told * _SPREAD) & 0xFFFF_FFFF_FFFF_FFFF
            self.sums[number >> _SHIFT] ^= mixed

    @property
    def root(self) -> int:
        """One number for all: equal at nodes that hold the same."""
        return int.from_bytes(blake2b(self.sums.tobytes(), digest_size=8).digest(), "little")

    def lacks(self, table: str, number: int, version: int, told: int) -> bool:
        """Whether somebody else's word on a record is later than what is known here."""
        state = self.tables[table].get(number)
        return state is None or (told != state.told and version > state.version)

    def differing(self, theirs: Sequence[int], first: int) -> Iterator[int]:
        """The buckets from `first` on in which others hold something else."""
        return (n for n in range(first, BUCKETS) if self.sums[n] != theirs[n])

    def changed(self, table: str, numbers: Iterable[int], sums: Mapping[int, int]) -> list[int]:
        """Which of some records are others than they were; `sums` has those that are there."""
        states = self.tables[table]
        return [
            number
            for number in numbers
            if sums.get(number, 0) != (states[number].here if number in states else 0)
        ]


def is_sudden(gone: int, left: int) -> bool:
    """Whether so much has gone at once that somebody may be about to fill the table anew."""
    return gone > FEW and gone > left


def bucket_of(number: int) -> int:
    """The bucket of a record."""
    return number >> _SHIFT


def bounds_of(bucket: int) -> tuple[int, int]:
    """The first and the last number of the records in a bucket."""
    return bucket << _SHIFT, (bucket + 1 << _SHIFT) - 1
