"""The list of carriers, a carrier's page, and what an administrator can change there."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any, Final

from workers.control.console.charts import build_quality_charts, format_measure
from workers.control.console.pages.customers import RECENT_ITEMS
from workers.control.console.rendering import build_url
from workers.control.console.uploads import list_option_controls, run_import
from workers.control.console.visit import Done, Form, View, Visit, action, page
from workers.control.operations import carriers, history, imports, records
from workers.control.operations.events import without_repeated_remedies
from workers.provisioning.problems import ApiProblem

MAX_CARRIERS_SHOWN: Final = 200
_MAX_EVENTS_SHOWN: Final = 15
_REGISTRATION_S: Final = 600


@page("/carriers")
def list_carriers(visit: Visit) -> View:
    """Show the gateways, those with a problem first."""
    items = carriers.list_carriers(visit.context).items
    variables = {
        "carriers": items[:MAX_CARRIERS_SHOWN],
        "hidden_count": max(0, len(items) - MAX_CARRIERS_SHOWN),
        "measure": format_measure,
    }
    return View("carriers.html", variables)


@page("/carriers/{name}")
def show_carrier(visit: Visit, name: str) -> View:
    """Show a gateway's state, quality, rate deck, history and changes."""
    context = visit.context
    carrier = carriers.get_carrier(context, name)
    variables: dict[str, Any] = {
        "carrier": carrier,
        "charts": build_quality_charts(carrier, int(time.time())),
        "events": without_repeated_remedies(history.search_history(context, name, _MAX_EVENTS_SHOWN).items),
        "import_options": list_option_controls(imports.RateOptions),
        "measure": format_measure,
        "changes": [],
        "record": None,
    }
    with suppress(ApiProblem):  # the state must be shown without a database too
        variables["changes"] = history.list_changes(context, name, kind="gateway", limit=RECENT_ITEMS).items
        variables["record"] = None if carrier.is_configured else records.read_record(context, "gateways", name)
    return View("carrier.html", variables)


@action("/carriers/add")
def add_carrier(visit: Visit) -> Done:
    """Add a carrier with its credentials and its limit."""
    fields = _read_fields(visit.form, _REGISTRATION_S)
    record = records.put_record(visit.context, "gateways", visit.form["id"], fields, is_create_only=True)
    if not record["set"]:
        return Done(f"{record['id']} is stored. It gets calls once a route names it.")
    return Done(f"{record['id']} is added, and takes calls.", build_url("carriers", record["id"]))


@action("/carriers/{name}/edit")
def edit_carrier(visit: Visit, name: str) -> Done:
    """Change a carrier. The fields that the form lacks keep their values."""
    stored = records.read_record(visit.context, "gateways", name)
    fields = stored | _read_fields(visit.form, stored["register_seconds"] or _REGISTRATION_S)
    del fields["id"]
    records.put_record(visit.context, "gateways", name, fields)
    return Done("The changes are saved.")


@action("/carriers/{name}/disable")
def disable_carrier(visit: Visit, name: str) -> Done:
    """Send a gateway no new calls."""
    carriers.disable_carrier(visit.context, name)
    return Done(f"{name} is disabled. Its current calls continue.")


@action("/carriers/{name}/enable")
def enable_carrier(visit: Visit, name: str) -> Done:
    """Send calls to a gateway again."""
    carriers.enable_carrier(visit.context, name)
    return Done(f"{name} is enabled.")


@action("/carriers/{name}/remove")
def remove_carrier(visit: Visit, name: str) -> Done:
    """Remove a carrier that was added in the console or through the API."""
    records.delete_record(visit.context, "gateways", name)
    return Done(f"{name} is removed.", build_url("carriers"))


@action("/carriers/{name}/rates")
def upload_deck(visit: Visit, name: str) -> Done | View:
    """Preview or import a rate deck."""
    return run_import(visit, imports.RateOptions, partial(imports.import_rates, visit.context, name), "Prefixes")


@action("/carriers/{name}/rates/remove")
def remove_deck(visit: Visit, name: str) -> Done:
    """Remove a rate deck."""
    imports.remove_rates(visit.context, name)
    return Done("The rate deck is removed.")


def _read_fields(form: Form, registration_s: int) -> dict[str, Any]:
    fields = {
        "address": form["address"],
        "username": form["username"],
        "register_seconds": registration_s if "register_seconds" in form else 0,
        "calls": form.read_integer("calls"),
        "priority": form.read_integer("priority", 1),
        "weight": form.read_integer("weight", 1),
        "sources": form.read_words("sources"),
    }
    return fields | ({"password": form.read_exactly("password")} if form["password"] else {})
