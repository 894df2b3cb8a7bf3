"""The exact totals of calls, also by payer, tenant, carrier or day."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

import orjson

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.dialog.billing.rate import format_amount
from workers.cdrs import fields
from workers.cdrs.search import Call

GROUPINGS: Final[dict[str, Callable[[CdrFields], str]]] = {
    "user": fields.read_payer,
    "tenant": lambda cdr: fields.find_tenant(fields.read_payer(cdr)),
    "carrier": fields.read_carrier,
    "day": lambda cdr: time.strftime("%Y-%m-%d", time.localtime(fields.read_end_ms(cdr) // 1_000)),
}


@dataclass(slots=True)
class Totals:
    """Sums in integers. `cost` is in millionths of the currency unit, and covers the `priced` calls."""

    calls: int = 0
    answered: int = 0
    duration_ms: int = 0
    priced: int = 0
    cost: int = 0

    def add(self, calls: list[Call]) -> None:
        """Count these calls."""
        durations_ms = [call[2] for call in calls if call[2] >= 0]
        costs = [call[3] for call in calls if call[3] >= 0]
        self.calls += len(calls)
        self.answered += len(durations_ms)
        self.duration_ms += sum(durations_ms)
        self.priced += len(costs)
        self.cost += sum(costs)

    def add_while_iterating(self, batches: Iterable[list[Call]]) -> Iterator[list[Call]]:
        """Yield batches of calls, and count them."""
        for calls in batches:
            self.add(calls)
            yield calls

    def to_fields(self) -> dict[str, int | Decimal]:
        """Return the totals in the units of a CDR: seconds, and the currency unit."""
        return {
            "calls": self.calls,
            "answered": self.answered,
            "duration": Decimal(self.duration_ms).scaleb(-3),
            "priced": self.priced,
            "cost": Decimal(format_amount(self.cost)),
        }


def sum_by(grouping: str, batches: Iterable[list[Call]]) -> dict[str, Totals]:
    """Return the totals for each value of one of the `GROUPINGS`, in the order of the values."""
    read_group, totals = GROUPINGS[grouping], defaultdict[str, Totals](Totals)
    for calls in batches:
        calls_by_group = defaultdict(list)
        for call in calls:
            calls_by_group[read_group(orjson.loads(call[1]))].append(call)
        for group, own in calls_by_group.items():
            totals[group].add(own)
    return dict(sorted(totals.items()))
