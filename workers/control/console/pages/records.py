"""The pages that list an account's past: its history, its CDRs by month, and the changes."""

from __future__ import annotations

import re
import time
from typing import Any, Final

from workers.cdrs import fields
from workers.control.console.visit import View, Visit, page
from workers.control.operations import access, cdrs, history, records
from workers.control.operations.events import without_repeated_remedies
from workers.control.operations.results import Download
from workers.control.operations.tenants import read_tenant_record
from workers.provisioning.problems import make_invalid_value_error

_PAGE_SIZE: Final = 100
_MAX_CALLS_SUMMED: Final = 1_000
_MONTHS_OFFERED: Final = 13
_MONTH: Final = re.compile(r"(2[0-9]{3})-(0[1-9]|1[0-2])")


@page("/customers/{account}/history")
@page("/tenants/{account}/history")
def show_history(visit: Visit, account: str) -> View:
    """Show a page of an account's calls and registrations."""
    list_events = history.list_user_history if "@" in account else history.list_tenant_history
    events = list_events(visit.context, account, visit.parameter("after"), _PAGE_SIZE)
    variables = {"page": events, "events": without_repeated_remedies(events.items)}
    return View("history.html", _describe_account(visit, account) | variables)


@page("/customers/{account}/changes")
@page("/tenants/{account}/changes")
def show_account_changes(visit: Visit, account: str) -> View:
    """Show a page of the changes of a user, or of a tenant and its users."""
    variables = _describe_account(visit, account)
    selection = (account, "") if "@" in account else ("", account)
    changes = history.list_changes(visit.context, *selection, "", visit.parameter("after"), _PAGE_SIZE)
    return View("account_changes.html", variables | {"changes": changes})


@page("/changes")
def show_changes(visit: Visit) -> View:
    """Show a page of all changes."""
    changes = history.list_changes(visit.context, after=visit.parameter("after"), limit=_PAGE_SIZE)
    return View("changes.html", {"changes": changes})


@page("/customers/{account}/cdrs")
@page("/tenants/{account}/cdrs")
def show_month(visit: Visit, account: str) -> View:
    """Show the frame of a month's calls. The page then fetches the list, because a query may take seconds."""
    year, number = time.localtime()[:2]
    indexes = range(12 * year + number - 1, 12 * year + number - 1 - _MONTHS_OFFERED, -1)
    months = [f"{index // 12}-{index % 12 + 1:02}" for index in indexes]
    variables = {
        "months": months,
        "month": visit.parameter("month") or months[0],
        "number": visit.parameter("number"),
        "after": visit.parameter("after"),
        "total": visit.parameter("total"),
    }
    return View("cdrs.html", _describe_account(visit, account) | variables)


@page("/cdrs/{account}/list")
def list_month(visit: Visit, account: str) -> View:
    """Return the part of the page with a month's calls and totals. Many calls are added up only on request."""
    filters = _build_filters(visit, account, is_internal=not visit.context.operator.tenant)
    if visit.parameter("total"):
        totals: cdrs.CdrTotals | None = cdrs.sum_cdrs(visit.context, filters).totals
    else:
        totals = cdrs.sum_few_cdrs(visit.context, filters, _MAX_CALLS_SUMMED)
    variables = {
        "account": account,
        "month": visit.parameter("month"),
        "number": visit.parameter("number"),
        "cdrs": cdrs.list_cdrs(visit.context, filters, visit.parameter("after"), _PAGE_SIZE),
        "totals": totals,
        "max_summed": _MAX_CALLS_SUMMED,
        "fields": fields,
        "history_since": time.time() - 3_600 * visit.context.config.control.history_hours,
    }
    return View("parts/cdr_list.html", variables)


@page("/cdrs/{account}/download")
def download_month(visit: Visit, account: str) -> Download:
    """Return a month's calls as a file. Only with `internal` does it name carriers and costs."""
    filters = _build_filters(visit, account, is_internal=bool(visit.parameter("internal")))
    return cdrs.export_cdrs(visit.context, filters, "csv" if visit.parameter("format") == "csv" else "xlsx")


def _build_filters(visit: Visit, account: str, is_internal: bool) -> cdrs.CdrFilters:
    access.require_visible(visit.context.operator, account)
    if (match := _MONTH.fullmatch(visit.parameter("month"))) is None:
        raise make_invalid_value_error(("month",), "must be written as in 2026-12")
    year, month = int(match[1]), int(match[2])
    is_over = (year, month) < time.localtime()[:2]
    return cdrs.CdrFilters.model_validate(
        {
            "from": f"{match[0]}-01",
            "to": f"{year + month // 12}-{month % 12 + 1:02}-01" if is_over else None,
            "user" if "@" in account else "tenant": account,
            "number": visit.parameter("number") or None,
            "internal": is_internal,
        }
    )


def _describe_account(visit: Visit, account: str) -> dict[str, Any]:
    if "@" in account:
        user = records.read_record(visit.context, "users", account)
        return {"account": user["id"], "account_name": user["display_name"] or user["username"]}
    tenant = read_tenant_record(visit.context, account)
    return {"account": account, "account_name": tenant["name"] or account}
