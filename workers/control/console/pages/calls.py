"""The calls in progress, and the page of one call."""

from __future__ import annotations

from typing import Final

from workers.control.console.ladder import build_ladder
from workers.control.console.visit import Done, View, Visit, action, page
from workers.control.operations import calls
from workers.control.operations.carriers import name_addresses
from workers.control.operations.results import Download

MAX_CALLS_SHOWN: Final = 100


@page("/calls")
def list_calls(visit: Visit) -> View:
    """Show the newest calls in progress, the traced calls, and the counts of the dialog profiles."""
    context = visit.context
    variables = {
        "calls": calls.list_calls(context, "", MAX_CALLS_SHOWN),
        "traced": [] if context.operator.tenant else calls.list_traced_calls(context),
        "profiles": [] if context.operator.tenant else calls.list_busiest_profile_values(context),
    }
    return View("calls.html", variables)


@page("/call")
def show_call(visit: Visit) -> View:
    """Show a call. Its ID is a parameter, because a browser would resolve a path segment such as `..`."""
    call = calls.get_call(visit.context, visit.parameter("id"))
    ladder = build_ladder(call.messages, name_addresses(visit.context)) if call.messages else None
    return View("call.html", {"call": call, "ladder": ladder})


@page("/call/pcap")
def download_pcap(visit: Visit) -> Download:
    """Return a call's messages as a file."""
    return calls.get_pcap(visit.context, visit.parameter("id"))


@action("/call/end")
def end_call(visit: Visit) -> Done:
    """End a call."""
    calls.end_call(visit.context, visit.form["id"])
    return Done("The call is ended.")
