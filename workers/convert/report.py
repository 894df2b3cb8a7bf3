"""convert.txt: what became of each line."""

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
    """A verdict on some lines."""

    verdict: str
    text: str
    cost: str = CALLS


class Account:
    """Collects verdicts; of two on the same line the closer one counts, and a decision always."""

    def __init__(self, lines: list[Line]) -> None:
        self.lines = lines
        self.marks: list[tuple[int, int, Entry]] = []
        self.covered: list[tuple[int, int, Entry]] = []

    def mark(self, first: int, last: int, verdict: str, text: str, cost: str = CALLS) -> None:
        """Say what became of lines, by their index."""
        self.marks.append((first, last, Entry(verdict, text, cost)))

    def cover(self, first: int, last: int, text: str, verdict: str = IDLE) -> None:
        """This holds for these lines, whatever has been said of them."""
        self.covered.append((first, last, Entry(verdict, text)))

    def entries(self) -> list[list[Entry]]:
        """The verdicts on each line: one, or all decisions."""
        found: list[list[Entry]] = [[] for _ in self.lines]
        for first, last, entry in sorted(self.marks, key=lambda mark: mark[0] - mark[1]):
            for row in range(first, last + 1):
                has_decision = found[row] and found[row][0].verdict == DECIDE
                if entry.verdict == DECIDE:
                    if row == first:  # one question, however long the statement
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
    """One line of the source and what became of it."""

    line: Line
    entry: Entry


def grouped(told: list[Told]) -> Iterator[tuple[Line, Line, Entry]]:
    """Neighbours with the same verdict as one."""
    for (entry, _), rows in groupby(told, key=lambda each: (each.entry, each.line.file)):
        lines = [each.line for each in rows]
        yield lines[0], lines[-1], entry


def sum_of(told: list[Told]) -> str:
    """How many lines there are of each kind."""
    counts = Counter(each.entry.verdict for each in told)
    parts = ", ".join(f"{counts[each]} {each}" for each in (CARRIED, IDLE, DECIDE))
    return f"{len(told)} lines: {parts}"


_SECRET: Final = re.compile(r"((?::[\w.-]+|//[\w.-]*):)[^@\s\"',)]+(?=@)")  # `//user:pw@`


def written(told: list[Told], blank: int, remarks: list[str]) -> str:
    """The whole report: decisions first, the dearest before the others."""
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
