"""Rate decks in the database.

Each import stores a new revision of a whole deck: compressed, and split into rows that are small enough to replicate.
A carrier's newest complete revision is in effect. So a node never uses half of an import or a mix of two, and an import
holds the database's write lock only briefly.
"""

from __future__ import annotations

import sys
import zlib
from array import array
from base64 import b64decode, b64encode
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import orjson
from sqlalchemy import Connection, delete, func, insert, inspect, select

from proxy.errors import SipherdError
from proxy.gateways.deck import Deck, Terms
from proxy.storage.schema import rate_decks_table
from workers.storage.row_writer import split_into_write_chunks

_FORMAT: Final = 1
_PART_CHARS: Final = 16_000
_PARTS_PER_STATEMENT: Final = 32  # below MySQL's smallest default max_allowed_packet
_columns: Final = rate_decks_table.c


class DeckRevision(NamedTuple):
    """One import of a carrier's deck. That of a removed deck has no prefixes."""

    carrier: str
    id: str  # the time of the import in hexadecimal milliseconds, a hyphen, and a hash of the contents
    part_count: int
    prefix_count: int
    currency: str

    @property
    def imported_at_ms(self) -> int:
        """The time of the import."""
        return int(self.id.partition("-")[0], 16)

    @property
    def digest(self) -> str:
        """The hash of the carrier's name and the contents."""
        return self.id.partition("-")[2]


class EncodedDeck(NamedTuple):
    """A deck as it is stored."""

    revision: DeckRevision
    parts: list[str]


def encode_deck(carrier: str, deck: Deck, currency: str, previous: DeckRevision | None, now_ms: int) -> EncodedDeck:
    """Return a revision that supersedes `previous` whatever the clock says, or that one if nothing has changed."""
    head = {"format": _FORMAT, "rows": len(deck), "terms": [*map(tuple, deck.terms)], "names": deck.destinations}
    compressor = zlib.compressobj()
    pieces = [compressor.compress(orjson.dumps(head) + b"\n")]
    pieces += [compressor.compress(_to_little_endian(each)) for each in _list_arrays(deck)]
    text = b64encode(b"".join([*pieces, compressor.flush()])).decode()
    parts = [text[start : start + _PART_CHARS] for start in range(0, len(text), _PART_CHARS)]
    digest = _hash_parts(carrier, currency, parts)
    if previous is not None and previous.digest == digest:
        return EncodedDeck(previous, parts)
    imported_at_ms = max(now_ms, previous.imported_at_ms + 1 if previous else 0)
    revision = DeckRevision(carrier, f"{imported_at_ms:012x}-{digest}", len(parts), deck.count_prefixes(), currency)
    return EncodedDeck(revision, parts)


def decode_deck(encoded: EncodedDeck) -> Deck:
    """Return the rows of a stored deck. Raise SipherdError if it is damaged."""
    revision = encoded.revision
    if _hash_parts(revision.carrier, revision.currency, encoded.parts) != revision.digest:
        raise SipherdError(f"the stored rate deck of {revision.carrier} is damaged: remove it, and import it again")
    data = zlib.decompress(b64decode("".join(encoded.parts)))
    offset = data.index(b"\n") + 1
    head = orjson.loads(data[:offset])
    if head["format"] != _FORMAT:
        raise SipherdError(f"the rate deck of {revision.carrier} was stored by a later version of sipherd")
    deck = Deck(terms=[Terms(*each) for each in head["terms"]], destinations=head["names"])
    for items in _list_arrays(deck):
        size = items.itemsize * head["rows"]
        items.frombytes(memoryview(data)[offset : offset + size])
        if sys.byteorder == "big":
            items.byteswap()
        offset += size
    return deck


def _list_arrays(deck: Deck) -> tuple[array[int], ...]:
    return deck.keys, deck.values, deck.destination_indexes


def _to_little_endian(items: array[int]) -> array[int]:
    if sys.byteorder == "big":
        items = items[:]
        items.byteswap()
    return items


def _hash_parts(carrier: str, currency: str, parts: Sequence[str]) -> str:
    return blake2b("\n".join((carrier, currency, *parts)).encode(), digest_size=12).hexdigest()


def list_revisions(connection: Connection) -> dict[str, DeckRevision | None]:
    """Return each carrier's newest complete revision; None for a carrier that only has parts of one."""
    if not inspect(connection).has_table(rate_decks_table.name):
        return {}
    fields = _columns.carrier, _columns.revision, _columns.parts, _columns.prefixes, _columns.currency
    rows = connection.execute(select(*fields, func.count()).group_by(*fields))
    newest: dict[str, DeckRevision | None] = {}
    for revision, stored_parts in sorted((DeckRevision(*row[:-1]), row[-1]) for row in rows):
        newest[revision.carrier] = revision if stored_parts == revision.part_count else newest.get(revision.carrier)
    return newest


def read_deck(connection: Connection, revision: DeckRevision) -> EncodedDeck:
    """Return the parts of a revision."""
    query = select(_columns.part, _columns.data).where(_columns.revision == revision.id)
    return EncodedDeck(revision, [data for _, data in sorted(map(tuple, connection.execute(query)))])


def write_deck(connection: Connection, encoded: EncodedDeck) -> None:
    """Store a revision in place of the carrier's other ones, unless it is in effect already."""
    revision = encoded.revision
    rate_decks_table.create(connection, checkfirst=True)
    if list_revisions(connection).get(revision.carrier) == revision:
        return
    stored = connection.execute(select(_columns.carrier, _columns.revision).distinct())
    replaced = [each for carrier, each in stored if carrier == revision.carrier]  # MySQL would ignore the letter case
    connection.execute(delete(rate_decks_table).where(_columns.revision.in_(replaced)))
    shared = dict(zip(("carrier", "revision", "parts", "prefixes", "currency"), revision, strict=True))
    rows = [
        {**shared, "part_key": f"{revision.id}-{index}", "part": index, "data": data}
        for index, data in enumerate(encoded.parts)
    ]
    for chunk in split_into_write_chunks(rows, _PARTS_PER_STATEMENT):
        connection.execute(insert(rate_decks_table), chunk)
