"""The conversion report, convert.txt, which gives a verdict for each script line."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import Final, NamedTuple

from workers.convert.mappings import CALLS, SEVERITIES
from workers.convert.reading import SourceLine

CARRIED, NOTHING_TO_DO, DECIDE = "carried over", "nothing to do", "to decide"


class ReportEntry(NamedTuple):
    """The conversion report's result for some script lines, with an explanation and a severity.

    The verdict is "carried over", "nothing to do" or "to decide" (the operator must review the
    lines).
    """

    verdict: str
    explanation: str
    severity: str = CALLS


class ReportCollector:
    """Collects what happened to each range of script lines, to build the conversion report.

    The result for a range is called a verdict. If ranges overlap, the verdict of the narrowest one
    applies, but a verdict that asks the operator for a decision always takes precedence.
    """

    def __init__(self, lines: list[SourceLine]) -> None:
        self.lines = lines
        self.marks: list[tuple[int, int, ReportEntry]] = []
        self.overrides: list[tuple[int, int, ReportEntry]] = []

    def record_verdict(
        self, first: int, last: int, verdict: str, text: str, cost: str = CALLS
    ) -> None:
        """Record for the report how the script lines with indexes `first` to `last` were converted.

        `text` explains the verdict, and `cost` is its severity.
        """
        self.marks.append((first, last, ReportEntry(verdict, text, cost)))

    def override_verdict(
        self, first: int, last: int, text: str, verdict: str = NOTHING_TO_DO
    ) -> None:
        """Record a verdict for a line range that overrides all other verdicts on it."""
        self.overrides.append((first, last, ReportEntry(verdict, text)))

    def verdicts_per_line(self) -> list[list[ReportEntry]]:
        """Return the conversion report entries that apply to each script line.

        A line gets all entries that ask the operator for a decision. If there are none, it gets the
        entry with the narrowest line range.
        """
        found: list[list[ReportEntry]] = [[] for _ in self.lines]
        for first, last, entry in sorted(self.marks, key=lambda mark: mark[0] - mark[1]):
            for row in range(first, last + 1):
                has_decision = found[row] and found[row][0].verdict == DECIDE
                if entry.verdict == DECIDE:
                    if row == first:  # report a multi-line statement only once
                        found[row] = [*(found[row] if has_decision else []), entry]
                elif not has_decision:
                    found[row] = [entry]
        for first, last, entry in self.overrides:
            found[first : last + 1] = [[entry] for _ in range(first, last + 1)]
        return found


SEVERITY_HEADINGS: Final = {
    "safety": "security checks",
    "calls": "routing and message content",
    "records": "accounting, storage and events",
    "comfort": "minor differences",
}


class LineReport(NamedTuple):
    """A source line and its verdict in the conversion report."""

    line: SourceLine
    entry: ReportEntry


def _group_line_reports(
    told: list[LineReport],
) -> Iterator[tuple[SourceLine, SourceLine, ReportEntry]]:
    """Yield (first, last, verdict) for each run of consecutive lines with the same verdict."""
    for (entry, _), rows in groupby(told, key=lambda each: (each.entry, each.line.file)):
        lines = [each.line for each in rows]
        yield lines[0], lines[-1], entry


def summarize_verdicts(told: list[LineReport]) -> str:
    """Return a summary with the number of lines per verdict."""
    counts = Counter(each.entry.verdict for each in told)
    parts = ", ".join(f"{counts[each]} {each}" for each in (CARRIED, NOTHING_TO_DO, DECIDE))
    return f"{len(told)} lines: {parts}"


_SECRET: Final = re.compile(r"((?::[\w.-]+|//[\w.-]*):)[^@\s\"',)]+(?=@)")  # `//user:pw@`


def format_report(told: list[LineReport], blank: int, remarks: list[str]) -> str:
    """Return the text of the conversion report, convert.txt.

    The lines that need a decision by the operator come first, the most severe at the top.
    """
    out = list(remarks)
    seen: set[tuple[SourceLine, ReportEntry]] = set()
    for cost in SEVERITIES:
        found = [
            each for each in told if each.entry.verdict == DECIDE and each.entry.severity == cost
        ]
        if found:
            out += ["", f"For you to decide: {SEVERITY_HEADINGS[cost]}", ""]
            out += [f"  {line.location}  {entry.explanation}" for line, entry in found]
            seen.update(found)
    for verdict, title in ((CARRIED, "Carried over"), (NOTHING_TO_DO, "Nothing to do")):
        rows = [each for each in _group_line_reports(told) if each[2].verdict == verdict]
        out += ["", f"{title}:", ""] if rows else []
        for first, last, entry in rows:
            upto = f"-{last.number}" if last.number != first.number else ""
            out.append(f"  {first.location}{upto}  {entry.explanation}")
    out += ["", f"{summarize_verdicts(told)}. Another {blank} are blank or comments.", ""]
    return _SECRET.sub(r"\1***", "\n".join(out).lstrip("\n"))
