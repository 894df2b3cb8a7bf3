"""The search. A text that names one customer, tenant, carrier or call leads straight to its page."""

from __future__ import annotations

from typing import Any, Final

from workers.control.console.rendering import build_url
from workers.control.console.visit import Redirect, View, Visit, page
from workers.control.operations.calls import find_calls
from workers.control.operations.events import without_repeated_remedies
from workers.control.operations.history import search_history, search_history_literally
from workers.control.operations.parameters import MAX_SEARCH_CHARS
from workers.control.operations.phones import find_phones
from workers.control.operations.search import Match, search

MAX_EVENTS_SHOWN: Final = 60
_SECTION_BY_KIND: Final = {"user": "customers", "tenant": "tenants", "carrier": "carriers"}


@page("/search")
def show_results(visit: Visit) -> View | Redirect:
    """Show the matches. Without one, show what the history knows about the text, such as an outside number."""
    context, text = visit.context, visit.parameter("q")[:MAX_SEARCH_CHARS]
    result = search(context, text)
    if len(result.items) == 1 and (result.items[0].is_exact or result.items[0].kind == "carrier"):
        return Redirect(_build_match_url(result.items[0]))
    matches = [(each, _build_match_url(each)) for each in result.items]
    variables: dict[str, Any] = {"q": text, "history": None, "matches": matches, "result": result}
    if text and not context.operator.tenant and not any(each.is_exact for each in result.items):
        history = (search_history_literally if result.items else search_history)(context, text, MAX_EVENTS_SHOWN)
        variables |= {
            "history": history,
            "events": without_repeated_remedies(history.items),
            "phones": find_phones(context, history.subject),
            "calls": find_calls(context, history.subject),
        }
    return View("search.html", variables)


def _build_match_url(match: Match) -> str:
    return build_url("call", id=match.id) if match.kind == "call" else build_url(_SECTION_BY_KIND[match.kind], match.id)
