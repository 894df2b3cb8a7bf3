"""The conversion report, convert.txt, which gives a verdict for each script line."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import Final, NamedTuple

from workers.convert.mappings import CALLS, COSTS
from workers.convert.reading import Line

CARRIED, IDLE, DECIDE = "carried over", "nothing to do", "to decide"


class Entry(NamedTuple):
    """A verdict on source lines, with an explanation and a severity (`cost`)."""

    verdict: str
    text: str
    cost: str = CALLS


class Account:
    """Collects verdicts on line ranges; the narrowest wins, but open decisions always do."""

    def __init__(self, lines: list[Line]) -> None:
        self.lines = lines
        self.marks: list[tuple[int, int, Entry]] = []
        self.covered: list[tuple[int, int, Entry]] = []

    def mark(self, first: int, last: int, verdict: str, text: str, cost: str = CALLS) -> None:
        """Record a verdict for the lines with indexes `first` to `last`."""
        self.marks.append((first, last, Entry(verdict, text, cost)))

    def cover(self, first: int, last: int, text: str, verdict: str = IDLE) -> None:
        """Record a verdict for a line range that overrides all other verdicts on it."""
        self.covered.append((first, last, Entry(verdict, text)))

    def entries(self) -> list[list[Entry]]:
        """Return the verdicts for each line: a single one, or all of its open decisions."""
        found: list[list[Entry]] = [[] for _ in self.lines]
        for first, last, entry in sorted(self.marks, key=lambda mark: mark[0] - mark[1]):
            for row in range(first, last + 1):
                has_decision = found[row] and found[row][0].verdict == DECIDE
                if entry.verdict == DECIDE:
                    if row == first:  # report a multi-line statement only once
                        found[row] = [*(found[row] if has_decision else []), entry]
                elif not has_decision:
                    found[row] = [entry]
        for first, last, entry in self.covered:
            found[first : last + 1] = [[entry] for _ in range(first, last + 1)]
        return found


SAID: Final = {
    "safety": "security checks",
    "calls": "routing and message content",
    "records": "accounting, storage and events",
    "comfort": "minor differences",
}


class Told(NamedTuple):
    """A source line and its verdict in the conversion report."""

    line: Line
    entry: Entry


def grouped(told: list[Told]) -> Iterator[tuple[Line, Line, Entry]]:
    """Yield (first, last, verdict) for each run of consecutive lines with the same verdict."""
    for (entry, _), rows in groupby(told, key=lambda each: (each.entry, each.line.file)):
        lines = [each.line for each in rows]
        yield lines[0], lines[-1], entry


def sum_of(told: list[Told]) -> str:
    """Return a summary with the number of lines per verdict."""
    counts = Counter(each.entry.verdict for each in told)
    parts = ", ".join(f"{counts[each]} {each}" for each in (CARRIED, IDLE, DECIDE))
    return f"{len(told)} lines: {parts}"


_SECRET: Final = re.compile(r"((?::[\w.-]+|//[\w.-]*):)[^@\s\"',)]+(?=@)")  # `//user:pw@`


def written(told: list[Told], blank: int, remarks: list[str]) -> str:
    """Format the full report, with open decisions first in order of severity."""
    out = list(remarks)
    seen: set[tuple[Line, Entry]] = set()
    for cost in COSTS:
        found = [each for each in told if each.entry.verdict == DECIDE and each.entry.cost == cost]
        if found:
            out += ["", f"For you to decide: {SAID[cost]}", ""]
            out += [f"  {line.place}  {entry.text}" for line, entry in found]
            seen.update(found)
    for verdict, title in ((CARRIED, "Carried over"), (IDLE, "Nothing to do")):
        rows = [each for each in grouped(told) if each[2].verdict == verdict]
        out += ["", f"{title}:", ""] if rows else []
        for first, last, entry in rows:
            upto = f"-{last.number}" if last.number != first.number else ""
            out.append(f"  {first.place}{upto}  {entry.text}")
    out += ["", f"{sum_of(told)}. Another {blank} are blank or comments.", ""]
    return _SECRET.sub(r"\1***", "\n".join(out).lstrip("\n"))
