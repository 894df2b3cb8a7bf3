"""The forecast of the space for CDRs, and its false alarms."""

from __future__ import annotations

import pytest

from workers.cdrs import space
from workers.cdrs.catalog import DAY_MS, Catalog, Segment
from workers.settings.storage import DialogSettings

NOW_MS, GB = 20_000 * DAY_MS, 10**9


@pytest.mark.parametrize(
    ("daily_gb", "free_gb", "limit_gb", "expected"),
    [
        pytest.param([], 1, None, "", id="no calls"),
        pytest.param([1] * 30, 20, None, "within 7 days", id="the copies still grow"),
        pytest.param([1] * 30, 43, None, "", id="a disk for 14 days"),
        pytest.param([1] * 100, 20, None, "", id="old copies expire as fast as new ones come"),
        pytest.param([1] * 100, 5, None, "within 6 days", id="the CDR files still grow"),
        pytest.param([0, 0, 7, 7, 7, 7, 7], 100, None, "within 7 days", id="after a weekend"),
        pytest.param([10] + [1] * 30, 100, None, "within 4 days", id="a new customer"),
        pytest.param([1] * 8 + [50], 43, None, "", id="a load test of last week"),
        pytest.param([1] * 30, 999, 35, "cdr_copy_bytes will be full within 6 days", id="a limit"),
        pytest.param([1] * 100, 999, 101, "", id="a limit that suffices"),
    ],
)
def test_forecast(tmp_path, monkeypatch, daily_gb, free_gb, limit_gb, expected):
    """`daily_gb` has the size of each day's copies, the latest first."""
    (tmp_path / "cdr.jsonl-1.gz").touch()
    monkeypatch.setattr(space, "measure_free_space", lambda _: free_gb * GB)
    catalog = Catalog(source_id="")
    catalog.begin_source(1, 0)
    for age, size in enumerate(daily_gb):
        first_ms = NOW_MS - (age + 1) * DAY_MS
        catalog.segments[f"1-{age}"] = Segment(size=size * GB, first_ms=first_ms, last_ms=first_ms + DAY_MS - 1)
    settings = DialogSettings.model_construct(
        cdr_file=tmp_path / "cdr.jsonl", cdr_copy_bytes=limit_gb and limit_gb * GB
    )
    problems = list(space.list_space_problems(catalog, settings, NOW_MS))
    assert [expected in each for each in problems] == ([True] if expected else [])


def test_default_settings_delete_no_copy_for_its_size():
    catalog = Catalog(source_id="", segments={})
    catalog.segments = {str(day): Segment(size=10 * GB, first_ms=day, last_ms=day) for day in range(100)}
    assert len(catalog.select_wanted(DialogSettings().cdr_copy_bytes)) == 100
