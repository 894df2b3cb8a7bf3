"""Previews, stores, lists and removes rate decks. These functions print nothing, and raise SipherdError.

An import has three steps: `read_stored_deck` in one transaction, `prepare_import` in none, and `store_import` in
another. The result of `prepare_import` is the preview: it has the `warnings`, and the `changes`, which
`describe_changes` turns into lines of text.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

from sqlalchemy import Connection, select

from proxy.dialog.billing.rate import Rate, format_amount
from proxy.errors import SipherdError
from proxy.gateways.deck import PRICED, Deck
from proxy.storage import schema
from proxy.storage.provisioned import is_mass_deletion
from workers.provisioning.changes import recording_edits
from workers.provisioning.decks.amounts import merge_currencies
from workers.provisioning.decks.deck_file import DeckFile
from workers.provisioning.decks.merge import DeckChanges, merge_deck
from workers.provisioning.decks.options import DeckOptions
from workers.provisioning.decks.terms_reader import DEFAULT_INCREMENTS_NOTE
from workers.provisioning.edits import GATEWAY_ACCOUNT_PREFIX, Edit, FieldChanges, encode_values
from workers.provisioning.store import ChangedRecords
from workers.provisioning.table_files import TableFile
from workers.settings.sections import Config
from workers.storage.aliases import has_table
from workers.storage.gateway_accounts import read_accounts
from workers.storage.rate_decks import (
    DeckRevision,
    EncodedDeck,
    decode_deck,
    encode_deck,
    list_revisions,
    read_deck,
    write_deck,
)

_EXPORT_HEADER: Final = ("prefix", "destination", "price", "connection fee", "increments", "effective", "status")
_STATUS_NAMES: Final = ("", "blocked", "deleted")
_MAX_LISTED_NAMES: Final = 20


class StoredDeck(NamedTuple):
    """The deck before an import. It is read first, because a transaction must not wait for a file to be parsed."""

    carrier: str
    encoded: EncodedDeck | None
    other_revisions: list[DeckRevision]

    @property
    def revision(self) -> DeckRevision | None:
        """The revision in effect, or None."""
        return None if self.encoded is None else self.encoded.revision


class DeckImport(NamedTuple):
    """An import that is checked, and ready for `store_import`."""

    encoded: EncodedDeck
    previous: DeckRevision | None
    changes: DeckChanges
    warnings: list[str]


def list_decks(connection: Connection) -> list[DeckRevision]:
    """Return the revisions in effect, by carrier."""
    return [each for each in list_revisions(connection).values() if each is not None and each.prefix_count]


def read_stored_deck(connection: Connection, config: Config, carrier: str) -> StoredDeck:
    """Return a carrier's deck. The name must be that of a deck, a gateway, a carrier or a gateway set."""
    revisions = list_revisions(connection)
    if carrier not in revisions and carrier not in (names := _list_carrier_names(connection, config)):
        known = ", ".join(sorted(names)[:_MAX_LISTED_NAMES]) or "none"
        raise SipherdError(f"no gateway, carrier or gateway set is named {carrier}; there are: {known}")
    revision = revisions.pop(carrier, None)
    others = [each for each in revisions.values() if each is not None and each.prefix_count]
    return StoredDeck(carrier, None if revision is None else read_deck(connection, revision), others)


def _list_carrier_names(connection: Connection, config: Config) -> set[str]:
    members = [item for each in config.gateways.values() for item in each.members.items()]
    names = {*config.gateways, *(name for name, _ in members), *(member.carrier for _, member in members)}
    if any(each.table == schema.dr_gateways_table.name for each in config.gateways.values()):
        for column in (schema.dr_gateways_table.c.gwid, schema.dr_carriers_table.c.carrierid):
            if has_table(connection, column.table):
                names.update(connection.scalars(select(column)))
    return names.union(read_accounts(connection)) - {""}


def prepare_import(stored: StoredDeck, file: TableFile, options: DeckOptions, now_ms: int) -> DeckImport:
    """Check a carrier's file, and return what importing it would change. Nothing is written."""
    now = now_ms // 1_000
    parsed = DeckFile(file, options, now)
    currency = _choose_currency("" if options.exchange_rate else parsed.currency, stored, options.scope == "partial")
    old = Deck() if stored.encoded is None else decode_deck(stored.encoded)
    deck, changes = merge_deck(old, parsed, options.scope == "partial", now)
    removed = changes.counts["removed"]
    if not options.scope and is_mass_deletion(removed, sum(changes.counts.values()) - removed):
        raise SipherdError(
            f"the file lacks {removed:,} prefixes of the stored deck; pass --partial if it lists only changes, "
            "or --complete to remove them"
        )
    encoded = encode_deck(stored.carrier, deck, currency, stored.revision, now_ms)
    warnings = parsed.list_warnings()
    if options.scope == "partial" and changes.counts["added"] and not parsed.has_increments:
        warnings.append(f"new prefixes {DEFAULT_INCREMENTS_NOTE}")
    if not old and changes.later_count and "previous_price" not in parsed.columns:
        warnings.append(
            "no deck is stored yet, so a prefix with only a future price gets a shorter prefix's until then"
        )
    return DeckImport(encoded, stored.revision, changes, warnings)


def _choose_currency(currency: str, stored: StoredDeck, is_partial: bool) -> str:
    """Return the deck's currency after an import. Raise SipherdError if its prices could not be compared."""
    kept = [stored.revision] if is_partial and stored.revision is not None else []
    for other in (*kept, *stored.other_revisions):
        if len(merge_currencies({currency, other.currency})) > 1:
            raise SipherdError(
                f"the prices are in {currency}, but the stored ones of {other.carrier} in {other.currency}; "
                f"pass --exchange-rate with the {other.currency} that one {currency} costs"
            )
    return currency or "".join(each.currency for each in kept)


def store_import(connection: Connection, prepared: DeckImport, changes: ChangedRecords) -> None:
    """Store a prepared import, and note in `changes` what the servers must apply and audit after the commit."""
    revision = prepared.encoded.revision
    current = list_revisions(connection).get(revision.carrier)
    if current is not None and current != revision and current.id > (prepared.previous.id if prepared.previous else ""):
        raise SipherdError(f"another import has changed the deck of {revision.carrier} meanwhile; repeat this one")
    counts: FieldChanges = {outcome: (None, count) for outcome, count in prepared.changes.counts.items() if count}
    _write(connection, prepared.encoded, current, "import rates", counts, changes)


def remove_deck(connection: Connection, carrier: str, now_ms: int, changes: ChangedRecords) -> bool:
    """Remove a carrier's deck, and return False if it has none."""
    if (revision := list_revisions(connection).get(carrier)) is None or not revision.prefix_count:
        return False
    _write(connection, encode_deck(carrier, Deck(), "", revision, now_ms), revision, "remove rates", {}, changes)
    return True


def _write(
    connection: Connection,
    encoded: EncodedDeck,
    previous: DeckRevision | None,
    action: str,
    counts: FieldChanges,
    changes: ChangedRecords,
) -> None:
    write_deck(connection, encoded)
    revision = encoded.revision
    changes.table = schema.rate_decks_table.name
    changes.record_ids.add(revision.carrier)
    if revision != previous:
        values = encode_values({"prefixes": (previous and previous.prefix_count, revision.prefix_count), **counts})
        with recording_edits(connection, changes):
            changes.edits.add(Edit(action, revision.carrier, "deck", GATEWAY_ACCOUNT_PREFIX + revision.carrier, values))


def describe_changes(carrier: str, changes: DeckChanges) -> Iterator[str]:
    """Yield the lines of text that summarize an import."""
    yield f"{carrier}: {', '.join(f'{count:,} {outcome}' for outcome, count in changes.counts.items())}."
    if changes.later_count:
        first = format_time(changes.first_later_at)
        yield f"Changes still to come: {changes.later_count:,}, the first at {first}."
    if changes.largest_increases:
        yield "Largest increases:"
    for each in changes.largest_increases:
        name = "".join(filter(str.isprintable, f"+{each.prefix} {each.destination}")).strip()
        start = f" from {format_time(each.effective_at)}" if each.effective_at else ""
        yield f"  {name}: {_format_rate(each.old)} -> {_format_rate(each.new)}{start}"


def _format_rate(rate: Rate) -> str:
    fee = f" + {format_amount(rate.connection_fee)} per call" if rate.connection_fee else ""
    return f"{format_amount(rate.per_minute)} ({rate.first_increment_s}/{rate.increment_s}){fee}"


def iter_export_rows(stored: StoredDeck) -> Iterator[tuple[str, ...]]:
    """Yield a header and the rows of a deck, in a form that imports again."""
    if stored.encoded is None or not stored.encoded.revision.prefix_count:
        raise SipherdError(f"{stored.carrier} has no rate deck")
    currency = stored.encoded.revision.currency
    yield tuple(f"{name} {currency}".strip() if name == "price" else name for name in _EXPORT_HEADER)
    for row in decode_deck(stored.encoded):
        effective_at, status, fee, first_s, increment_s = row.terms
        prices = _format_price(row.per_minute), _format_price(fee), f"{first_s}/{increment_s}"
        start = format_time(effective_at) if effective_at else ""
        yield (
            row.prefix or "*",
            row.destination,
            *(prices if status == PRICED else [""] * 3),
            start,
            _STATUS_NAMES[status],
        )


def _format_price(amount: int) -> str:
    """Return an amount that no reader takes for one with a thousands separator."""
    text = format_amount(amount)
    return f"{text}0" if text[-4] == "." else text


def format_time(unix_time: int) -> str:
    """Return a time as the commands show it."""
    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M:%S} UTC"
