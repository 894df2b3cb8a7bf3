"""Combines an imported file with the carrier's stored deck, and describes the difference."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, NamedTuple

from proxy.dialog.billing.rate import Rate
from proxy.errors import SipherdError
from proxy.gateways.deck import BLOCKED, DELETED, PRICED, TYPICAL_CALL_MS, Deck, DeckRow, Terms, unpack_prefix
from proxy.gateways.rate_table import RateTable
from workers.provisioning.decks.deck_file import DeckFile, Timeline, drop_past
from workers.system.progress import report_progress

OUTCOMES: Final = ("added", "increased", "decreased", "blocked", "changed", "unchanged", "removed")
_MAX_LISTED_INCREASES: Final = 10


class Increase(NamedTuple):
    """A prefix that gets dearer. Either rate may be that of a shorter prefix."""

    prefix: str
    destination: str
    old: Rate
    new: Rate
    effective_at: int  # 0 for at once


class DeckChanges(NamedTuple):
    """The differences between the stored deck and the imported one."""

    counts: dict[str, int]  # of prefixes, by `OUTCOMES`
    later_count: int  # the prefixes with a change that is still to come
    first_later_at: int
    largest_increases: list[Increase]


def merge_deck(old: Deck, file: DeckFile, is_partial: bool, now: int) -> tuple[Deck, DeckChanges]:
    """Return the deck that results from a file. Raise SipherdError if its lines contradict each other.

    A prefix keeps its stored price until the file's takes effect. Unless the file is partial, the prefixes that it
    lacks are removed when its first row takes effect.
    """
    counts = Counter(dict.fromkeys(OUTCOMES, 0))
    later_times: Counter[int] = Counter()

    def iter_rows() -> Iterator[DeckRow]:
        for number, (before, listed) in enumerate(_pair_timelines(old, file, now)):
            report_progress("comparing prefix", number, max(number, len(old), file.row_count))
            if not listed and not is_partial:
                listed = [DeckRow(before[0].key, Terms(file.starts_at, DELETED), 0, before[0].destination)]
            elif is_partial and before:
                listed = [_complete_from_stored(row, before, file) for row in listed]
            after = _overlay(before, listed)
            counts[_classify(before, after, listed)] += 1
            if after and after[-1].terms.effective_at:
                later_times[next(row.terms.effective_at for row in after if row.terms.effective_at)] += 1
            yield from after

    try:
        new = Deck.from_rows(iter_rows())
    except ValueError as error:
        raise SipherdError(f"the deck has {error}") from None
    increases = _find_largest_increases(old, new, now) if old else []
    return new, DeckChanges(
        {x: counts[x] for x in OUTCOMES}, later_times.total(), min(later_times, default=0), increases
    )


def _pair_timelines(old: Deck, file: DeckFile, now: int) -> Iterator[tuple[Timeline, Timeline]]:
    """Yield the stored and the file's timeline of each prefix. One of them may be empty."""
    stored = (drop_past([*rows], now) for _, rows in groupby(old, itemgetter(0)))
    before = next(stored, None)
    for listed in file.iter_timelines():
        while before is not None and before[0].key < listed[0].key:
            yield before, []
            before = next(stored, None)
        if before is not None and before[0].key == listed[0].key:
            yield before, listed
            before = next(stored, None)
        else:
            yield [], listed
    while before is not None:
        yield before, []
        before = next(stored, None)


def _complete_from_stored(row: DeckRow, stored: Timeline, file: DeckFile) -> DeckRow:
    """Return a partial file's row with what the file has no column for, from the stored row that it replaces."""
    priced = [each for each in stored if each.terms.status == PRICED]
    if not priced or row.terms.status != PRICED:
        return row
    old = next((each for each in reversed(priced) if each.terms.effective_at <= row.terms.effective_at), priced[0])
    terms = row.terms if "fee" in file.columns else row.terms._replace(connection_fee=old.terms.connection_fee)
    if not file.has_increments:
        terms = terms._replace(first_increment_s=old.terms.first_increment_s, increment_s=old.terms.increment_s)
    return row._replace(terms=terms, destination=row.destination or old.destination)


def _overlay(before: Timeline, listed: Timeline) -> Timeline:
    """Return the stored rows until the listed ones begin, and then those, without rows that change nothing."""
    if len(listed) == 1 and not listed[0].terms.effective_at:
        return listed if listed[0].terms.status != DELETED else []
    rows: Timeline = []
    for row in (*(x for x in before if not listed or x.terms.effective_at < listed[0].terms.effective_at), *listed):
        if _describe_price(row) != _describe_price(rows[-1]) if rows else row.terms.status != DELETED:
            rows.append(row)
    return rows


def _describe_price(row: DeckRow) -> tuple[object, ...]:
    return row.per_minute, *row.terms[1:]


def _classify(before: Timeline, after: Timeline, listed: Timeline) -> str:
    """Return a prefix's outcome; "" if it is neither in the old deck nor in the new one."""
    if before and before[0].terms.status == DELETED:  # a removal that has taken effect
        before = before[1:]
    if not (before and after):
        return "added" if after else "removed" if before else ""
    if before == after or [row[:3] for row in before] == [row[:3] for row in after]:
        return "unchanged"
    last = next((row for row in reversed(listed) if row.terms.status != DELETED), None)
    if last is None or last.terms.status == BLOCKED:
        return "removed" if last is None else "blocked"
    if (old_rate := before[0].rate) is None or (new_rate := last.rate) is None:
        return "changed"
    difference = new_rate.cost(TYPICAL_CALL_MS) - old_rate.cost(TYPICAL_CALL_MS)
    return "increased" if difference > 0 else "decreased" if difference < 0 else "changed"


def _find_largest_increases(old: Deck, new: Deck, now: int) -> list[Increase]:
    """Compare what numbers cost, so that a new longer prefix counts too, and a removed cheap one."""
    old_table, new_table = RateTable.create(None, old), RateTable.create(None, new)

    def iter_increases() -> Iterator[tuple[int, int, int, int, int]]:
        moments = ((row.key, row.terms.effective_at) for row in new)
        for key, effective_at in chain(moments, ((key, 0) for key in old.keys)):
            before = old_table.read_rate(old_row := old_table.find_row(key, max(effective_at, now)))
            after = new_table.read_rate(new_row := new_table.find_row(key, max(effective_at, now)))
            if before and after and (rise := after.cost(TYPICAL_CALL_MS) - before.cost(TYPICAL_CALL_MS)) > 0:
                yield rise, -key, effective_at, old_row, new_row

    increases = []
    for _, key, effective_at, old_row, new_row in dict.fromkeys(
        heapq.nlargest(2 * _MAX_LISTED_INCREASES, iter_increases())
    ):
        before, after = old_table.read_rate(old_row), new_table.read_rate(new_row)
        assert before is not None
        assert after is not None
        destination = new.destinations[new.destination_indexes[new_row]]
        increases.append(Increase(unpack_prefix(-key), destination, before, after, effective_at))
    old_table.arena.close()
    new_table.arena.close()
    return increases[:_MAX_LISTED_INCREASES]
