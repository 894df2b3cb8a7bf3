"""Tests for OpenSIPS time recurrences (`timerec`)."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from dateutil import rrule

from workers.runtime.recurrence import RoutingScheduleEvaluator, parse_timerec

BERLIN = "Europe/Berlin|"
OFFICE = "20260105T080000|20260105T180000||WEEKLY|||MO"
LUNCH = "20260105T120000|20260105T140000||WEEKLY|||MO,FR"
ONCE = "20260608T100000||PT6H"
LEAP_MONDAY = datetime(2044, 2, 29, 0, 30, tzinfo=UTC)


def changes(text: str) -> str:
    """List when a recurrence starts and stops matching, as day.hour.

    Covers two weeks from Monday, 1 June 2026.
    """
    matches = parse_timerec(text)
    transitions: list[str] = []
    for hour in range(14 * 24):
        now = datetime(2026, 6, 1 + hour // 24, hour % 24, tzinfo=ZoneInfo("Europe/Berlin"))
        if matches(now) != len(transitions) % 2:
            transitions.append(f"{now:%d.%H}")
    return " ".join(transitions)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("20260105t080000 | 20260105T180000| |WEEKLY|||MO, we", "01.08 01.18 03.08 03.18 08.08 08.18 10.08 10.18"),
        ("20260105T080000|20260105T180000||WEEKLY|20260603T070000||MO,WE", "01.08 01.18"),  # until
        ("20260105T080000|20260105T180000||WEEKLY||2|MO", "08.08 08.18"),  # every other week
        ("20260101T080000||PT6H|daily||5", "05.08 05.14 10.08 10.14"),
        ("20260104T080000||6H|WEEKLY||2|SU,MO", "01.08 01.14 07.08 07.14"),
        ("20251105T080000||6H|MONTHLY||7", "05.08 05.14"),
        ("99991231T080000||6H|DAILY", ""),
        # OpenSIPS treats interval 0 as not set
        ("20260105T080000||6H|WEEKLY||0", "01.08 01.14 08.08 08.14"),
        ("20260101T080000||6H|WEEKLY||-1", "04.08 04.14 11.08 11.14"),
        ("20260601T000000|20260602T000000", "01.00 02.00"),  # once
        ("20260105T000000|20260602T060000Z", "01.00 02.08"),  # from winter to summer
        ("20260605T120000|99991231T235959Z", "05.12"),
        # the duration takes precedence over the end
        ("20260601T000000|20260603T000000|6H", "01.00 01.06"),
        ("20260601T000000|20260603T000000|6H|WEEKLY", "01.00 01.06 08.00 08.06"),
        ("20260605T120000", "05.12"),
        ("20260605", "05.00"),
        ("|20260602T000000", "01.00 02.00"),
        ("", "01.00"),
        ("20260601T000000||p1dt2h", "01.00 02.02"),
        ("20260601T000000||P1W", "01.00 08.00"),
        ("20260601T060000Z||3600S", "01.08 01.09"),
        ("20260601T060000z||120M", "01.08 01.10"),
        ("20260105T220000||8H|WEEKLY|||TU", "02.22 03.06 09.22 10.06"),  # past midnight
        # Without an end time, a period lasts until the end of the day, week, month or year.
        ("20260105T080000|||WEEKLY|||MO", "01.08 02.00 08.08 09.00"),
        ("20260106T080000|||WEEKLY", "02.08 07.00 09.08 14.00"),
        ("20260505T080000|||MONTHLY", "05.08"),
        ("20260131T080000|||MONTHLY", ""),
        ("20250605T080000|||YEARLY", "05.08"),
        ("20250605T080000|||YEARLY||2", ""),
        ("20250505T080000|||YEARLY|||||||5", ""),
        ("20250605T080000|||YEARLY|||||||1,12,6", "05.08"),
        # Whole days and weeks, regardless of their start time.
        ("|||WEEKLY|||MO,TU", "01.00 03.00 08.00 10.00"),
        ("||8H|DAILY", "01.00"),
        ("||8H|WEEKLY", "04.00 04.08 11.00 11.08"),
        ("|||WEEKLY", "01.00"),
        ("20260605T080000||P1D|DAILY", "05.08"),
        ("20260107T080000||P1W|WEEKLY||2", "08.00"),
        ("20210104T080000|20211231T180000||WEEKLY|||MO,TU", "01.00 03.00 08.00 10.00"),
        # Days of the month and of the year, weeks of the year, months.
        ("20260101T080000||8H|MONTHLY|||1MO,+2TU,-4SA", "01.08 01.16 06.08 06.16 09.08 09.16"),
        ("20260101T080000|||MONTHLY||||5,-20,13", "05.08 06.00 11.08 12.00 13.08 14.00"),
        ("20260101T080000|||YEARLY|||||155", "04.08 05.00"),
        ("20260101T000000|||YEARLY||||||23", "01.00 08.00"),
        ("20260101T000000|||YEARLY||||||23,24|6", "01.00"),
        ("20260101T080000||8H|MONTHLY||||5|||7", ""),
        ("20260601T080000|||DAILY||5|||||6", "01.08 02.00 06.08 07.00 11.08 12.00"),
        # Combinations of several recurrences.
        (OFFICE + "/|20260612T060000Z||2H", "01.08 01.18 08.08 08.18 12.08 12.10"),
        (OFFICE + "/20260612T060000Z/20260613T060000Z", "01.08 01.18 08.08 08.18 12.08"),
        (OFFICE + " & !" + BERLIN + LUNCH + "&" + BERLIN + OFFICE, "01.08 01.12 01.14 01.18 08.08 08.12 08.14 08.18"),
        (LUNCH + "/" + BERLIN + ONCE + "&" + BERLIN + OFFICE, "01.12 01.14 05.12 05.14 08.10 08.16 12.12 12.14"),
        (f"{OFFICE}&!{BERLIN}{LUNCH}&{BERLIN}{ONCE}", "08.10 08.12 08.14 08.16"),
        (f"{OFFICE} & ( {BERLIN}{LUNCH} / {BERLIN}{ONCE} ) ", "01.12 01.14 08.10 08.16"),
    ],
)
def test_recurrence_matches_expected_periods(text, expected):
    assert changes(BERLIN + text) == expected


@pytest.mark.parametrize(
    ("text", "start", "ends"),
    [
        ("20200101T083059||1M2S|DAILY", "2026-10-25 08:30:59", "2026-10-25 08:32:01"),
        # daylight saving time has begun
        ("20260101T013000||PT3H|DAILY", "2026-03-09 01:30", "2026-03-09 04:30"),
        ("20260101T080010|20260101T080020", "2026-01-01 08:00:10", "2026-01-01 08:00:20"),
        ("20260101T080000|||DAILY|20260301T080000", "2026-03-01 08:00", "2026-03-02"),
        ("20260115T080000||P30D|MONTHLY||2", "2026-03-15 08:00", "2026-04-14 08:00"),
        ("20260115T080000||P31D|MONTHLY||2", "2026-03-01", "2026-04-01"),
        ("20260215T080000||P30D|MONTHLY||2", "2026-02-15 08:00", "2026-03-17 08:00"),
        ("20240615T080000||P365D|YEARLY||2", "2026-06-15 08:00", "2027-06-15 08:00"),
        ("20240615T080000||P366D|YEARLY||2", "2026-01-01", "2027-01-01"),
        ("20260107T080000||P1W|WEEKLY||2", "2026-01-19", "2026-01-26"),
        ("|||MONTHLY|||-1SU", "2026-05-31", "2026-06-01"),
        ("|||MONTHLY|||5SU", "2026-05-31", "2026-06-01"),
        ("|||YEARLY|||53TH", "2026-12-31", "2027-01-01"),
        ("20260105T080000||6H|MONTHLY||0", "2026-06-05 08:00", "2026-06-05 14:00"),
        ("|||WEEKLY|||TH,FR,SA", "2026-06-04", "2026-06-07"),
    ],
)
def test_recurrence_is_accurate_to_the_second(text, start, ends):
    zone = "America/Kentucky/Louisville"
    matches, second = parse_timerec(f"{zone}|{text}"), timedelta(seconds=1)
    first, last = (datetime.fromisoformat(t).replace(tzinfo=ZoneInfo(zone)) for t in (start, ends))
    instants = (first - second, first, last - second, last)
    assert [matches(instant.astimezone(UTC)) for instant in instants] == [False, True, True, False]


@pytest.mark.parametrize("month", [1, 7])
def test_local_time_zone_is_used_with_and_without_dst(month, monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    try:
        matches = parse_timerec("20260105T080000|20260105T180000||DAILY")
        day = [datetime(2026, month, 5, hour, tzinfo=ZoneInfo("Europe/Berlin")) for hour in range(24)]
        assert [now.hour for now in day if matches(now)] == list(range(8, 18))
        assert all(map(parse_timerec("||||MONTHLY||||5"), day))
        once = parse_timerec(f"20251005T080000|2026{month:02}05T180000")
        nights = parse_timerec("20250330T000000|20250330T060000||DAILY")  # that night was shorter
        assert [sum(map(recurrence, day)) for recurrence in (once, nights)] == [18, 6]
    finally:
        monkeypatch.undo()
        time.tzset()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("Europe/Nowhere|20260101T000000", "unknown time zone"),
        ("/Europe/Berlin|20260101T000000", "unknown time zone"),
        ("tomorrow", "unknown time zone"),
        ("x" * 256, "unknown time zone"),
        ("20260101T000000||||20270101T000000", "no freq"),
        ("20260101T000000|20260102x", "is not a valid time"),
        ("20260101T000000||1Hx", "is not a valid duration"),
        ("20260101T000000|||HOURLY", "is not a valid frequency"),
        ("20260101T000000|||WEEKLY|||MONDAY", "not a day of the week"),
        ("20260101T000000|||MONTHLY|||1MO,6MO", "no month has a 6MO"),
        ("20260101T000000|||YEARLY|||-9MO||||12", "no month has a -9MO"),
        ("20260101T000000|||YEARLY|||54MO", "no year has a 54MO"),
        ("20260101T000000|||WEEKLY|||DI", "not a day of the week"),
        ("(20260101T000000", "closing bracket is missing"),
        ("(20260101T000000(", "closing bracket is missing"),
        ("20260101T000000||PT", "is not a valid duration"),
        ("20260101T000000||P999999W", "beyond the year 9999"),
        ("20260101T000000||P9999999999W|DAILY", "beyond the year 9999"),
        ("20260101T000000)", "unexpected"),
        ("20260101T000000&", "is incomplete"),
        ("|||P1D", "no dtstart"),
        ("20260101T000000|||||||MO", "no freq"),
        ("20260101T000000||||||||||6", "no freq"),
    ],
)
def test_invalid_recurrence_error_names_the_problem(text, error):
    with pytest.raises(ValueError, match=error):
        parse_timerec(text)


@pytest.mark.parametrize(
    "text",
    [
        *(f"{each}|||MO|30|||2" for each in ("DAILY", "WEEKLY", "MONTHLY", "YEARLY")),
        "DAILY||7|MO",  # it begins on a Thursday
        "MONTHLY||12||29|||2",
        "YEARLY||4||29|||2",
        "DAILY||9999999",
        "WEEKLY||9999999999|MO",
    ],
)
def test_impossible_date_is_not_searched_indefinitely(text, monkeypatch):
    """A full search would cost the timekeeper several seconds every minute."""
    never, years = parse_timerec(f"UTC|20260101T000000||1H|{text}"), [2026]
    rebuild = rrule._iterinfo.rebuild
    monkeypatch.setattr(
        rrule._iterinfo, "rebuild", lambda *arguments: (years.append(arguments[1]), rebuild(*arguments))
    )
    assert not never(LEAP_MONDAY)
    assert max(years) < 2100


@pytest.mark.parametrize("frequency", ["DAILY", "WEEKLY", "MONTHLY", "YEARLY"])
def test_date_that_occurs_once_in_28_years_matches(frequency):
    assert parse_timerec(f"UTC|20260101T000000||1H|{frequency}|||MO|29|||2")(LEAP_MONDAY)


def test_new_route_snapshot_reloads_its_recurrences():
    source: Any = SimpleNamespace()
    timekeeper = RoutingScheduleEvaluator()
    for text, expected in (("UTC|20440229", True), ("UTC|20440301", False)):
        matches = dict.fromkeys(range(3), not expected)
        source.route_snapshot = SimpleNamespace(
            is_time_window_active=matches.get, set_time_window_active=matches.__setitem__
        )
        source.data_from_database = {"times": [text, f"!{text}", text]}
        timekeeper.update_active_time_conditions(source, int(LEAP_MONDAY.timestamp()))
        source.data_from_database = None  # they are read once, not each second
        timekeeper.update_active_time_conditions(source, int(LEAP_MONDAY.timestamp()))
        assert matches == {0: expected, 1: not expected, 2: expected}
