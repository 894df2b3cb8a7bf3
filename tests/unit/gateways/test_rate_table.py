"""The search for a number's longest prefix in a rate deck."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.dialog.billing.rate import MAX_PRICE
from proxy.gateways.deck import BLOCKED, DELETED, PRICED, Deck, DeckRow, Terms, pack_prefix, unpack_prefix
from proxy.gateways.rate_table import RateTable, pack_number

TERMS = st.builds(
    Terms,
    st.integers(0, 3),
    st.sampled_from((PRICED, PRICED, BLOCKED, DELETED)),
    st.integers(0, MAX_PRICE),
    st.sampled_from((1, 60)),
    st.sampled_from((1, 6)),
)
PREFIXES = st.text("09", max_size=3).map("9".__add__) | st.sampled_from(("", "1", "9" * 15))
ROWS = st.lists(
    st.builds(DeckRow, PREFIXES.map(pack_prefix), TERMS, st.integers(0, MAX_PRICE), st.text(max_size=2)),
    unique_by=lambda row: (row.key, row.terms.effective_at),
    max_size=30,
).map(sorted)


@given(ROWS, st.text("09", max_size=4).map("9".__add__) | st.sampled_from(("2", "9" * 18)), st.integers(0, 3))
def test_longest_prefix_in_effect_gives_the_rate(rows, number, now):
    in_effect = {row.prefix: row for row in rows if row.terms.effective_at <= now}
    matches = [row for prefix, row in in_effect.items() if number.startswith(prefix) and row.terms.status != DELETED]
    deck = Deck.from_rows(rows)
    assert [*deck] == rows
    table = RateTable.create(None, deck)
    found = table.find_row(pack_number(f"+{number}".encode()), now)
    assert table.read_rate(found) == (matches[-1].rate if matches else None)
    assert (table.read_prefix(found) if found >= 0 else None) == (matches[-1].prefix if matches else None)
    table.arena.close()


@pytest.mark.parametrize(
    ("user", "digits"),
    [
        *((user, "4930123456") for user in (b"+4930123456", b"004930123456", b"4930123456", b"+49-30-123456;npdi")),
        (b"+6834001", "6834001"),
        *((user, "") for user in (b"", b"+", b"116117", b"030123456", b"alice", b"*21#", b"49+30123456")),
    ],
)
def test_only_international_numbers_are_priced(user, digits):
    assert unpack_prefix(pack_number(user)) == digits
