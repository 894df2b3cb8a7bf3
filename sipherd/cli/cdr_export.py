"""`sipherd cdr export`: prints the calls of a period from the CDR copies."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import NamedTuple

from proxy.errors import SipherdError
from workers.cdrs.completeness import format_time
from workers.cdrs.copies import CdrCopies
from workers.cdrs.output import write_calls
from workers.cdrs.search import Call
from workers.cdrs.selection import Selection
from workers.cdrs.totals import Totals
from workers.settings.sections import Config


class Report(NamedTuple):
    """What `cdr export` or `cdr merge` is to print."""

    selection: Selection = Selection()
    file_format: str = "json"
    grouping: str | None = None

    def print(self, batches: Iterable[list[Call]]) -> Totals:
        """Write the calls to standard output, and return their totals."""
        if self.file_format == "xlsx" and sys.stdout.isatty():
            raise SipherdError("A workbook is no text: add > FILE.xlsx to the command.")
        try:
            return write_calls(batches, sys.stdout.buffer, self.file_format, self.grouping)
        except BrokenPipeError:
            raise
        except OSError as error:
            raise SipherdError(f"The output is incomplete: {error.strerror or error}.") from None


def describe_totals(totals: Totals) -> str:
    """Return a sentence with the totals."""
    sums = totals.to_fields()
    cost = f"; {totals.priced} with a price cost {sums['cost']}" if totals.priced else ""
    return f"{totals.answered} answered calls lasted {sums['duration']} s{cost}."


def export_period(config: Config, from_ms: int, to_ms: int | None, wait_s: float, report: Report) -> int:
    """Print the calls that ended in a period, which by default ends now. Return 1 if some may be missing."""
    notice = f"Waiting up to {wait_s} s for the last CDRs of the period."
    query = CdrCopies(config).query(from_ms, to_ms, wait_s, lambda: print(notice, file=sys.stderr))
    totals = report.print(query.read(report.selection))
    user = f" of {min(report.selection.user_names)}" if report.selection.user_names else ""
    since = f"from {format_time(from_ms)} " if from_ms else ""
    verdict = "The list may be incomplete:" if query.obstacles else "The list is complete."
    print(f"{totals.calls} calls{user} ended {since}until {format_time(query.period.to_ms)}.", file=sys.stderr)
    print(describe_totals(totals), verdict, file=sys.stderr)
    for obstacle in query.obstacles:
        print(f"  {obstacle.text}", file=sys.stderr)
    return 1 if query.obstacles else 0
