"""Pytest plugin that lists the tests by their outcome in files, for the totals of ./test."""

from __future__ import annotations

from pathlib import Path

import pytest


class OutcomeLog:
    """Appends one line per test to PREFIX.passed, PREFIX.failed or PREFIX.skipped."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.passed and report.when != "call":
            return
        line = report.nodeid
        if report.skipped:
            is_skip = isinstance(report.longrepr, tuple)  # else an expected failure
            reason = report.longrepr[2] if is_skip else f"xfail {getattr(report, 'wasxfail', '')}"
            line += f" ({' '.join(reason.removeprefix('Skipped: ').split())})"
        with Path(f"{self._prefix}.{report.outcome}").open("a") as file:
            print(line, file=file)

    pytest_collectreport = pytest_runtest_logreport  # modules that are skipped as a whole
