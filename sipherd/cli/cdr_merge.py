"""`sipherd cdr merge`: combines the CDR files of several nodes into one CDR per call.

The files get a temporary index, which is then searched as that of the CDR copies is.
"""

from __future__ import annotations

import codecs
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import chain

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.errors import SipherdError
from sipherd.cli.cdr_export import Report, describe_totals
from workers.cdrs.catalog import END_OF_TIME_MS
from workers.cdrs.completeness import Period
from workers.cdrs.duplicates import DuplicateFinder
from workers.cdrs.files import CdrFiles
from workers.cdrs.scratch import Scratch
from workers.cdrs.search import Call, search
from workers.cdrs.selection import Selection
from workers.system.progress import report_progress


class CdrMerger:
    """Collects CDRs from files and yields one per call. `on_cdr` also gets those that are dropped."""

    def __init__(self, encoding: str | None, on_cdr: Callable[[CdrFields], object] = lambda _: None) -> None:
        try:
            codecs.lookup(encoding or "utf-8")
        except LookupError:
            raise SipherdError(f"unknown encoding {encoding}") from None
        self.files = CdrFiles(encoding, lambda text: print(f"{text}.", file=sys.stderr), on_cdr)

    def merge(self, names: list[str], period: Period, selection: Selection) -> Iterator[list[Call]]:
        """Yield the selected calls of a period as `search` does, and then print how many CDRs were dropped."""
        parts = []
        cdr_count = period_count = 0
        with closing(Scratch()) as scratch:
            for part in scratch.store_cdrs(chain.from_iterable(map(self.files.read, names))):
                parts.append(part)
                cdr_count += part.row_count
                report_progress("indexing CDR", cdr_count)
            duplicates = DuplicateFinder(parts)
            for number, part in enumerate(parts):
                in_period = part.ends.find(period)
                period_count += sum(row in in_period for row in duplicates.select_best(part, range(part.row_count)))
                report_progress("merging part", number, len(parts))
            yield from search(parts, period, selection, duplicates)
        repeated, superseded = duplicates.duplicate_count, duplicates.superseded_count
        call_count = cdr_count - repeated - superseded
        counts = f"{call_count} calls, {repeated} duplicate and {superseded} superseded CDRs"
        if call_count > period_count:
            counts += f"; {call_count - period_count} calls are outside the period"
        print(f"{cdr_count} CDRs read: {counts}.", file=sys.stderr)


def merge_files(names: list[str], encoding: str | None, from_ms: int, to_ms: int | None, report: Report) -> int:
    """Merge CDR files into one CDR per call of a period, written to standard output.

    Return the exit status: 1 if some of the input could not be read, otherwise 0.
    """
    merger, period = CdrMerger(encoding), Period(from_ms, END_OF_TIME_MS if to_ms is None else to_ms)
    totals = report.print(merger.merge(names, period, report.selection))
    if report != Report():
        print(f"{totals.calls} calls are selected.", describe_totals(totals), file=sys.stderr)
    return 0 if merger.files.has_read_all_cdrs else 1
