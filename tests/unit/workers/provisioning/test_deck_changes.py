"""What an import changes in a stored deck, and when."""

from __future__ import annotations

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proxy.errors import SipherdError
from tests.support.rate_decks import export_deck, import_deck, list_prefixes, look_up
from workers.provisioning.spreadsheet import write_csv

HEADER = "prefix,price,effective,status\n"
DAYS = ("2030-01-15", "2030-02-01", "2030-03-01")
PREFIXES = ("4", "49", "491", "4915", "33")
DECKS = st.dictionaries(
    st.tuples(st.sampled_from(PREFIXES), st.sampled_from(DAYS)),
    st.sampled_from(("0.01", "0.02", "1.2345", "blocked", "deleted")),
    min_size=1,
)


def test_changes_are_counted_and_increases_ranked():
    old = import_deck("prefix,price\n49,0.01\n4915,0.05\n4930,0.001\n33,0.02\n34,0.02\n44,0.02\n")
    new = import_deck("prefix,price\n49,0.01\n4915,0.06\n49900,2\n33,0.01\n34,blocked\n44,0.02\n", old)
    counts = {name: count for name, count in new.changes.counts.items() if count}
    assert counts == {"added": 1, "increased": 1, "decreased": 1, "blocked": 1, "unchanged": 2, "removed": 1}
    assert [(each.prefix, each.old.per_minute, each.new.per_minute) for each in new.changes.largest_increases] == [
        ("49900", 10_000, 2_000_000),
        ("4915", 50_000, 60_000),
        ("4930", 1_000, 10_000),
    ]


def test_stored_price_applies_until_the_new_one_does():
    old = import_deck("prefix,price\n49,0.01\n33,0.02\n")
    new = import_deck("prefix,price,valid from,valid until\n49,0.03,2030-02-01,2030-02-28\n", old)
    days = "2030-01-31T23:59:59", "2030-02-01", "2030-02-28T23:59:59", "2030-03-01"
    assert [look_up(new, "4930", day) for day in days] == ["0.01 60/60", "0.03 60/60", "0.03 60/60", None]
    assert [look_up(new, "331", day) for day in days[:2]] == ["0.02 60/60", None]


def test_file_that_lacks_most_prefixes_needs_a_decision():
    old = import_deck("prefix,price\n49100-49399,0.01\n")
    amendment = "prefix,price\n49100,0.02\n"
    with pytest.raises(SipherdError, match=r"lacks 299 prefixes.*--partial.*--complete"):
        import_deck(amendment, old)
    assert list_prefixes(import_deck(amendment, old, scope="partial")) == list_prefixes(old)
    assert list_prefixes(import_deck(amendment, old, scope="complete")) == "49100"


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("prefix,price\n43664,0.08\n", "0.08 1/1 +0.05"),
        ("prefix,price,increment\n43664,0.08,60/1\n", "0.08 60/1 +0.05"),
        ("prefix,price,fee\n43664,0.08,$-\n", "0.08 1/1"),
    ],
)
def test_partial_file_keeps_what_it_has_no_column_for(content, expected):
    old = import_deck("prefix,price,fee,increment\n43664,0.079,0.05,1/1\n")
    assert look_up(import_deck(content, old, scope="partial"), "436641234") == expected


@pytest.mark.parametrize("title", ["Time zone: CET", "Time zone:,Europe/Berlin", "Europe/Mobile. All times are CET"])
def test_title_names_the_time_zone(title):
    new = import_deck(f"{title}\nprefix,price,valid from\n49,0.03,2030-07-01 00:00\n")
    assert [look_up(new, "4930", f"2030-06-30T{time}") for time in ("21:59:59", "22:00")] == [None, "0.03 60/60"]


def test_partial_file_keeps_the_currency():
    old = import_deck("prefix,price EUR\n49,0.01\n")
    assert import_deck("prefix,price\n33,0.01\n", old, scope="partial").encoded.revision.currency == "EUR"
    with pytest.raises(SipherdError, match="--exchange-rate"):
        import_deck("prefix,price USD\n33,0.01\n", old, scope="partial")


def format_deck(rows: dict[tuple[str, str], str]) -> str:
    return HEADER + "".join(f"{prefix},{price},{day},\n" for (prefix, day), price in rows.items())


@given(DECKS, DECKS, st.sampled_from(("partial", "complete")))
def test_merged_deck_prices_as_the_two_files_say(first, second, scope):
    def find_price(prefix: str, day: str) -> str:
        for rows in (second, first):
            if past := [start for each, start in rows if each == prefix and start <= day]:
                return rows[prefix, max(past)]
            is_listed = any(each == prefix for each, _ in second)
            if scope == "complete" and not is_listed and day >= min(start for _, start in second):
                break
        return "deleted"

    merged = import_deck(format_deck(second), import_deck(format_deck(first)), scope=scope)
    for number in PREFIXES:
        for day in DAYS:
            prices = (find_price(number[:length], day) for length in range(len(number), 0, -1))
            price = next((each for each in prices if each != "deleted"), "blocked")
            assert look_up(merged, f"{number}00", day) == (None if price == "blocked" else f"{price} 60/60")


@given(DECKS)
def test_export_imports_again_unchanged(rows):
    imported, text = import_deck(format_deck(rows) + "*,1.2340,,\n"), io.StringIO()
    write_csv(text, export_deck(imported))
    assert import_deck(text.getvalue(), imported).encoded == imported.encoded


@pytest.mark.parametrize(("prefix", "increments", "is_warned"), [("44", "60/1", False), ("33", "60/60", True)])
def test_partial_file_without_increments_warns_only_of_new_prefixes(prefix, increments, is_warned):
    stored = import_deck("prefix,price,increment\n44,0.02,60/1\n")
    changed = import_deck(f"prefix,price\n{prefix},0.03\n", stored, scope="partial")
    assert look_up(changed, f"{prefix}1") == f"0.03 {increments}"
    assert any("billed as 60/60" in warning for warning in changed.warnings) == is_warned
