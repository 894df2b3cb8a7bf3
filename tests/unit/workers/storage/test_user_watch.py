"""How often the database is scanned for changes of users."""

from __future__ import annotations

from workers.storage.user_watch import ScanPace


def test_only_a_run_of_expensive_scans_delays_the_next():
    pace = ScanPace()
    intervals_s = [pace.on_scan_done(duration_s) for duration_s in (*[0.5] * 6, 0.01, *[0.5] * 4)]
    assert intervals_s == [1, 1, 1, 1, 10, 10, 1, 1, 1, 1, 1]
