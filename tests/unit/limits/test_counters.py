"""Consistency of the counter columns and their names."""

from __future__ import annotations

import re
from pathlib import Path

from proxy.core.reject_reasons import COUNTER_BY_REJECTION_SOURCE
from proxy.limits import counters, measures

LISTS = {
    "COLUMNS_RESERVED_FOR_SIP_METRICS",
    "BASE_COLUMN_OF_SIP_METRICS",
    "COUNTER_COUNT",
    "BASE_COLUMN_OF_STATELESS_NXX_SENT",
    "BASE_COLUMN_OF_NXX_TRANSACTIONS",
}


def columns() -> dict[str, int]:
    return {
        name: value
        for name, value in vars(counters).items()
        if name.isupper() and isinstance(value, int) and name not in LISTS
    }


def constant_name(text: str) -> str:
    return text.replace("-", "_").replace(":", "_").upper()


def test_counter_columns_are_unique():
    assert sorted(columns().values()) == list(counters.SHM_COLUMN_BY_COUNTER_NAME.values())
    assert (
        len(counters.SHM_COLUMN_BY_COUNTER_NAME)
        == len(set(counters.SHM_COLUMN_BY_COUNTER_NAME.values()))
        == counters.COUNTER_COUNT - counters.COUNTER_NAMES.count("")
    )


def test_released_columns_do_not_move():
    """Processes of the released version keep counting in them during an upgrade."""
    assert (measures.BASE_COLUMN_OF_REQUESTS_RECEIVED, measures.SHM_COLUMN_AFTER_HISTOGRAMS) == (256, 1_576)
    assert counters.SHM_COLUMN_BY_COUNTER_NAME["core:rcv_requests"] == 0
    assert counters.SHM_COLUMN_BY_COUNTER_NAME["sipherd:upgrades_failed"] == 162
    assert [counters.shm_column_for_counter(column) for column in (255, 256)] == [255, 1_576]
    steps = [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000]
    assert [*measures.HISTOGRAM_BUCKET_BOUNDS_US] == [*steps, 250_000, 500_000, 1_000_000]


def test_gauges_are_exactly_the_per_process_current_values():
    """All other columns are totals, which outlive the process."""
    loads = {f"load:load{minutes}{suffix}" for minutes in ("", "1m", "10m") for suffix in ("", "-all")}
    others = {"tm:inuse_transactions", "shmem:max_used_size", "sipherd:streams_open"}
    others |= {"sipherd:certificate_days_left", "sipherd:webhook_waiting", "sipherd:certificates", "sipherd:warnings"}
    gauges = {
        name for name, column in counters.SHM_COLUMN_BY_COUNTER_NAME.items() if column in counters.SHM_COLUMNS_OF_GAUGES
    }
    cdr_copies = {f"sipherd:cdr_copy_{name}" for name in ("lag_seconds", "bytes", "gaps")} | {
        "sipherd:cdr_space_problems"
    }
    assert gauges == loads | cdr_copies | others


def test_status_classes_map_to_their_columns():
    assert counters.COUNTER_NAMES[counters.BASE_COLUMN_OF_STATELESS_NXX_SENT + 1] == "sl:1xx_replies"
    assert counters.COUNTER_NAMES[counters.BASE_COLUMN_OF_STATELESS_NXX_SENT + 6] == "sl:6xx_replies"
    assert counters.COUNTER_NAMES[counters.BASE_COLUMN_OF_NXX_TRANSACTIONS + 2] == "tm:2xx_transactions"
    assert counters.COUNTER_NAMES[counters.BASE_COLUMN_OF_NXX_TRANSACTIONS + 6] == "tm:6xx_transactions"


def test_every_counter_is_counted_somewhere():
    """Per-class and per-reason counters are addressed by offset or by name."""
    root = Path(__file__).resolve().parents[3]
    sources = [*root.glob("proxy/**/*.py"), *root.glob("workers/**/*.py")]
    text = "\n".join(path.read_text() for path in sources if path.name != "counters.py")
    identifiers = set(re.findall(r"\w+", text))
    by_class = {name for name in columns() if re.match(r".*_\dXX(_SENT)?$", name)}
    by_name = {name for name, column in columns().items() if column in COUNTER_BY_REJECTION_SOURCE.values()}
    assert {"BASE_COLUMN_OF_STATELESS_NXX_SENT", "BASE_COLUMN_OF_NXX_TRANSACTIONS"} <= identifiers
    assert sorted(columns().keys() - identifiers - by_class - by_name) == []
