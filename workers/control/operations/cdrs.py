"""Queries of the CDR copies, as `sipherd cdr export` makes them."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from itertools import chain, islice
from typing import Annotated, Any, Final, Literal

import orjson
from pydantic import BaseModel, ConfigDict, Field

from proxy.errors import SipherdError
from workers.cdrs.copies import CdrCopies
from workers.cdrs.output import write_calls
from workers.cdrs.query import CdrQuery
from workers.cdrs.search import Call
from workers.cdrs.selection import InvalidFilterError, Selection, parse_selection
from workers.cdrs.totals import Totals, sum_by
from workers.control.operations import access, records
from workers.control.operations.context import OperationContext
from workers.control.operations.parameters import DEFAULT_PAGE_SIZE, Cursor, PageSize
from workers.control.operations.results import Download, Result
from workers.provisioning.problems import ApiProblem, make_invalid_value_error
from workers.system.clocks import wall_ms
from workers.system.iso_times import parse_time_ms

MAX_EXPORTED_CALLS: Final = 500_000  # the file is built in memory
_USUAL_DELAY_MS: Final = 30_000  # a period without an end always lacks its last seconds
_FIRST_CALLS_PER_BATCH: Final = 250
_CURSOR: Final = re.compile(r"([0-9]{1,15})\.([0-9]{1,9})")  # an end in ms, and how many calls with it were returned
Problems = Annotated[list[str], Field(description="Why calls may be missing. Bill only if it is empty.")]


class CdrFilters(BaseModel):
    """The filters of a query, all of which must match."""

    model_config = ConfigDict(use_attribute_docstrings=True, populate_by_name=True)

    start: str | None = Field(None, alias="from")
    """The period's start, such as 2026-12-01 or 2026-12-01T08:30Z. A call belongs to the period of its end."""
    to: str | None = None
    """The first moment after the period; by default now."""
    user: str | None = None
    """Only the calls billed to or answered by this user, or billed to this IP address."""
    tenant: str | None = None
    """Only the calls billed to or answered by a user of this domain."""
    direction: str | None = None
    """`outgoing` for only the calls billed to the user or tenant, `incoming` for those answered by it."""
    number: str | None = None
    """Only the calls from or to this number, in any notation."""
    carrier: str | None = None
    """Only the calls for which this gateway was the last one tried."""
    answered: bool = False
    """Only the answered calls."""
    internal: bool = False
    """Also show the carriers and the costs of a user's or a tenant's calls."""
    earlier_users: bool = False
    """Also show the calls of removed users who had the name of `user`."""


class CdrPage(Result):
    """Calls in the order of their ends."""

    items: list[dict[str, Any]]
    """One CDR per call."""
    next: str | None
    problems: Problems


class CdrTotals(Result):
    """The exact totals of calls."""

    calls: int
    answered: int
    duration: str
    """Seconds, as a decimal."""
    priced: int
    """The calls that have a cost."""
    cost: str
    """A decimal in the currency unit."""


class CdrSummary(Result):
    """The totals of the selected calls."""

    totals: CdrTotals
    groups: dict[str, CdrTotals]
    """With `by`: by its values."""
    problems: Problems


def list_cdrs(
    context: OperationContext, filters: CdrFilters, after: Cursor = "", limit: PageSize = DEFAULT_PAGE_SIZE
) -> CdrPage:
    """List the CDRs of a period."""
    if (cursor := _CURSOR.fullmatch(after or "0.0")) is None:
        raise make_invalid_value_error(("after",), "must be the value of `next` from the previous page")
    after_ms, skipped = int(cursor[1]), int(cursor[2])
    with _reading(context, filters, after_ms) as search:
        calls = [*islice(search.read_first(), skipped, skipped + limit + 1)]
    page, next_cursor = calls[:limit], None
    if len(calls) > limit:
        last_ms = page[-1][0]
        next_cursor = f"{last_ms}.{sum(call[0] == last_ms for call in page) + (skipped if last_ms == after_ms else 0)}"
    return CdrPage(items=[orjson.loads(call[1]) for call in page], next=next_cursor, problems=search.problems)


def sum_cdrs(
    context: OperationContext,
    filters: CdrFilters,
    by: Annotated[
        Literal["user", "tenant", "carrier", "day"] | None, Field(description="Also the totals by this.")
    ] = None,
) -> CdrSummary:
    """Add up the calls, durations and costs of a period."""
    totals, groups = Totals(), {}
    with _reading(context, filters) as search:
        if by is None:
            for calls in search.read():
                totals.add(calls)
        else:
            groups = sum_by(by, totals.add_while_iterating(search.read()))
    described = {name: _describe_totals(each) for name, each in groups.items()}
    return CdrSummary(totals=_describe_totals(totals), groups=described, problems=search.problems)


def sum_few_cdrs(context: OperationContext, filters: CdrFilters, max_calls: int) -> CdrTotals | None:
    """Return the totals of a period; None if it has more than `max_calls` calls, each of which takes time to read."""
    totals = Totals()
    with _reading(context, filters) as search:
        totals.add([*islice(search.read_first(), max_calls + 1)])
    return _describe_totals(totals) if totals.calls <= max_calls else None


def export_cdrs(
    context: OperationContext,
    filters: CdrFilters,
    format: Annotated[Literal["csv", "xlsx"], Field(description="The kind of file.")] = "xlsx",
) -> Download:
    """Download up to 500,000 calls. If some may be missing, the file's name ends in `-incomplete`."""
    file = io.BytesIO()
    with _reading(context, filters) as search:
        write_calls(_limit_calls(search.read()), file, format, None)
    parts = "calls", filters.user or filters.tenant, filters.start, "incomplete" if search.problems else ""
    return Download(f"{'-'.join(filter(None, parts))}.{format}", file.getvalue())


def _limit_calls(batches: Iterable[list[Call]]) -> Iterator[list[Call]]:
    count = 0
    for calls in batches:
        if (count := count + len(calls)) > MAX_EXPORTED_CALLS:
            reason = f"The period has more than {MAX_EXPORTED_CALLS:,} calls: shorten it, or use `sipherd cdr export`."
            raise ApiProblem(HTTPStatus.UNPROCESSABLE_ENTITY, reason)
        yield calls


def _describe_totals(totals: Totals) -> CdrTotals:
    return CdrTotals.model_validate({x: v if isinstance(v, int) else str(v) for x, v in totals.to_fields().items()})


class _Search:
    """A query with the operator's restrictions."""

    def __init__(self, context: OperationContext, filters: CdrFilters, after_ms: int) -> None:
        self._selection = _select(context, filters)
        self._notes: list[str] = []
        copies = CdrCopies(context.config)
        from_ms, to_ms = max(_parse_time("from", filters.start) or 0, after_ms), _parse_time("to", filters.to)
        self._query: CdrQuery | None = copies.query(from_ms, to_ms)
        end_ms = wall_ms() if to_ms is None else to_ms
        self._expected_until_ms = end_ms - _USUAL_DELAY_MS if to_ms is None else end_ms
        created_ms = 0 if filters.earlier_users else _read_creation_ms(context, self._selection)
        if from_ms < created_ms and any(copies.query(from_ms, min(created_ms, end_ms)).read(self._selection)):
            self._notes.append("an earlier user had this name; `earlier_users` includes that user's calls")
            self._query = copies.query(created_ms, to_ms) if created_ms < end_ms else None

    def read(self) -> Iterable[list[Call]]:
        """Yield the calls in batches."""
        return () if self._query is None else self._query.read(self._selection)

    def read_first(self) -> Iterator[Call]:
        """Yield the calls, reading only a few ahead."""
        batches = () if self._query is None else self._query.read(self._selection, batch_size=_FIRST_CALLS_PER_BATCH)
        return chain.from_iterable(batches)

    @property
    def problems(self) -> list[str]:
        """Why calls may be missing. It is complete only after they have been read."""
        obstacles = self._query.obstacles if self._query else ()
        return [each.text for each in obstacles if each.since_ms < self._expected_until_ms] + self._notes


@contextmanager
def _reading(context: OperationContext, filters: CdrFilters, after_ms: int = 0) -> Iterator[_Search]:
    try:
        yield _Search(context, filters, after_ms)
    except InvalidFilterError as error:
        raise make_invalid_value_error(("from" if error.name == "period" else error.name,), error.reason) from None
    except SipherdError as error:
        status = HTTPStatus.SERVICE_UNAVAILABLE if context.config.keeps_cdr_copies else HTTPStatus.CONFLICT
        raise ApiProblem(status, str(error)) from None


def _select(context: OperationContext, filters: CdrFilters) -> Selection:
    tenant = filters.tenant
    if context.operator.tenant:
        access.require_visible(context.operator, (tenant or context.operator.tenant).strip().lower())
        if filters.internal or filters.carrier is not None:
            access.require_all_tenants(context.operator)
        tenant = context.operator.tenant
    return parse_selection(
        context.config.service.home,
        next(iter(context.config.node.domains), ""),
        tenant=tenant,
        **filters.model_dump(include={"user", "number", "carrier", "direction", "answered", "internal"}),
    )


def _read_creation_ms(context: OperationContext, selection: Selection) -> int:
    """Return when the selected user was added; 0 if that is unknown, or if there is no such user now."""
    for name in sorted(selection.user_names) if context.has_database else ():
        try:
            return int(records.read_record(context, "users", name)["created_at"])
        except ApiProblem as problem:
            if problem.status != HTTPStatus.NOT_FOUND:
                raise
    return 0


def _parse_time(name: str, text: str | None) -> int | None:
    try:
        return None if text is None else parse_time_ms(text)
    except ValueError as error:
        raise make_invalid_value_error((name,), f"is no time: {error}") from None
