"""`/api/v1/cdrs` and `/api/v1/cdrs/totals`, which query the CDR copies as `sipherd cdr export` does.

A request runs in a fork. The code of the queries is imported there, so that the control process stays small.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from http import HTTPStatus
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

import orjson

from proxy.errors import SipherdError
from workers.control.api.requests import BASE_PATH, parse_list_query, parse_query
from workers.control.api.responses import json_response, problem_response
from workers.control.web.exchange import WebResponse
from workers.provisioning.problems import ApiProblem, make_invalid_value_error
from workers.settings.sections import Config
from workers.system.iso_times import parse_time_ms

if TYPE_CHECKING:
    from workers.cdrs.query import CdrQuery
    from workers.cdrs.search import Call

CDRS_PATH: Final = f"{BASE_PATH}/cdrs"
CDR_TOTALS_PATH: Final = f"{CDRS_PATH}/totals"
CDR_FILTERS: Final = {
    "from": "The period's start, such as 2026-12-01 or 2026-12-01T08:30Z. A call belongs to the period of its end.",
    "to": "The first moment after the period; by default now.",
    "user": "Only the calls billed to or answered by this user, or billed to this IP address.",
    "tenant": "Only the calls billed to or answered by a user of this domain.",
    "direction": "`outgoing` for only the calls billed to the user or tenant, `incoming` for those answered by it.",
    "number": "Only the calls from or to this number, in any notation.",
    "carrier": "Only the calls for which this gateway was the last one tried.",
    "answered": "`true` for only the answered calls.",
    "internal": "`true` to show the carriers and the costs of a user's or a tenant's calls too.",
}
CDR_TOTALS_PARAMETERS: Final = CDR_FILTERS | {"by": "Also the totals by `user`, `tenant`, `carrier` or `day`."}
_CURSOR: Final = re.compile(r"([0-9]{1,15})\.([0-9]{1,9})")  # an end in ms, and how many calls with it were returned


def _build_object(description: str, **properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "description": description, "properties": properties, "required": [*properties]}


_TOTALS_SCHEMA: Final = {"$ref": "#/components/schemas/CdrTotals"}
_PROBLEMS_SCHEMA: Final = {
    "type": "array",
    "items": {"type": "string"},
    "description": "Why calls may be missing. Bill only if it is empty.",
}
CDR_SCHEMAS: Final = {
    "CdrPage": _build_object(
        "Calls in the order of their ends.",
        items={"type": "array", "items": {"type": "object"}, "description": "One CDR per call."},
        next={"type": ["string", "null"]},
        problems=_PROBLEMS_SCHEMA,
    ),
    "CdrTotals": _build_object(
        "The exact totals of calls.",
        calls={"type": "integer"},
        answered={"type": "integer"},
        duration={"type": "string", "description": "Seconds, as a decimal."},
        priced={"type": "integer", "description": "The calls that have a cost."},
        cost={"type": "string", "description": "A decimal in the currency unit."},
    ),
    "CdrSummary": _build_object(
        "The totals of the selected calls.",
        totals=_TOTALS_SCHEMA,
        groups={"type": "object", "additionalProperties": _TOTALS_SCHEMA, "description": "With `by`: by its values."},
        problems=_PROBLEMS_SCHEMA,
    ),
}


def handle_cdr_request(config: Config, path: str, query_string: str) -> WebResponse:
    """Return the response to a GET of one of the two paths."""
    try:
        document = _read_totals(config, query_string) if path == CDR_TOTALS_PATH else _read_page(config, query_string)
        return json_response(HTTPStatus.OK, document)
    except ApiProblem as error:
        problem = error
    except SipherdError as error:
        status = HTTPStatus.SERVICE_UNAVAILABLE if config.keeps_cdr_copies else HTTPStatus.CONFLICT
        problem = ApiProblem(status, str(error))
    return problem_response(problem)


def _read_page(config: Config, query_string: str) -> dict[str, Any]:
    after, limit, filters = parse_list_query(CDR_FILTERS, query_string)
    cursor = _CURSOR.fullmatch(after or "0.0")
    if cursor is None:
        raise make_invalid_value_error(("after",), "must be the value of `next` from the previous page")
    after_ms, skipped = int(cursor[1]), int(cursor[2])
    query, batches = _start_query(config, filters, after_ms)
    calls = [*islice(chain.from_iterable(batches), skipped, skipped + limit + 1)]
    page, next_cursor = calls[:limit], None
    if len(calls) > limit:
        last_ms = page[-1][0]
        next_cursor = f"{last_ms}.{sum(call[0] == last_ms for call in page) + (skipped if last_ms == after_ms else 0)}"
    items = [orjson.Fragment(call[1]) for call in page]
    return {"items": items, "next": next_cursor, "problems": [each.text for each in query.obstacles]}


def _read_totals(config: Config, query_string: str) -> dict[str, Any]:
    from workers.cdrs.totals import GROUPINGS, Totals, sum_by

    filters = parse_query(CDR_TOTALS_PARAMETERS, query_string)
    grouping = filters.pop("by", None)
    if grouping not in (None, *GROUPINGS):
        raise make_invalid_value_error(("by",), f"must be one of {', '.join(GROUPINGS)}")
    query, batches = _start_query(config, filters)
    totals, groups = Totals(), {}
    if grouping is None:
        for calls in batches:
            totals.add(calls)
    else:
        groups = {name: x.to_fields() for name, x in sum_by(grouping, totals.add_while_iterating(batches)).items()}
    return {"totals": totals.to_fields(), "groups": groups, "problems": [each.text for each in query.obstacles]}


def _start_query(config: Config, filters: dict[str, str], after_ms: int = 0) -> tuple[CdrQuery, Iterable[list[Call]]]:
    from workers.cdrs.copies import CdrCopies
    from workers.cdrs.selection import InvalidFilterError, parse_selection

    from_ms, to_ms = _pop_time_ms(filters, "from") or 0, _pop_time_ms(filters, "to")
    answered, internal = _pop_flag(filters, "answered"), _pop_flag(filters, "internal")
    try:
        default_domain = next(iter(config.node.domains), "")
        selection = parse_selection(
            config.service.home, default_domain, answered=answered, internal=internal, **filters
        )
        query = CdrCopies(config).query(max(from_ms, after_ms), to_ms)
    except InvalidFilterError as error:
        raise make_invalid_value_error((error.name if error.name in filters else "from",), error.reason) from None
    return query, query.read(selection)


def _pop_flag(filters: dict[str, str], name: str) -> bool:
    if (text := filters.pop(name, "false")) not in ("true", "false"):
        raise make_invalid_value_error((name,), "must be true or false")
    return text == "true"


def _pop_time_ms(filters: dict[str, str], name: str) -> int | None:
    try:
        return parse_time_ms(filters.pop(name)) if name in filters else None
    except ValueError as error:
        raise make_invalid_value_error((name,), f"is no time: {error}") from None
