"""All cases, the names of what they time, and the reasons why some commands and routes have no case."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from typing import Final
from urllib.parse import urlsplit

from loadtests.speed.interfaces.cases import PROVIDER, Case, Command, Steps
from loadtests.speed.interfaces.commands import list_commands
from loadtests.speed.interfaces.pages import list_pages
from loadtests.speed.interfaces.pair import list_pair_cases
from loadtests.speed.interfaces.routes import list_routes
from sipherd.cli.command_line import COMMANDS
from workers.control import console
from workers.control.api.openapi import build_document
from workers.control.console.visit import ACTIONS, PAGES
from workers.control.path_templates import match_path
from workers.control.web.exchange import API_PATH, LOGIN_PATH
from workers.provisioning.resources import API_RESOURCES_BY_NAME

# Each function takes the number of the round. The pages come first, because they show the data as it was built.
CASES_BY_INTERFACE: Final[dict[str, Callable[[int], Iterator[Steps]]]] = {
    "console": list_pages,
    "rest": list_routes,
    "commands": list_commands,
    "pair": list_pair_cases,
}
_MACHINE_SETUP: Final = "It changes the machine's own files and services, and reads no account, route or CDR."
_VIRTUAL_IP: Final = "It waits for keepalived or Pacemaker; reliability.layouts measures the outage."
_SSH: Final = "It needs ssh between machines, and copies only the configuration; reliability.unattended runs it."
_RECORDER: Final = "It waits for rtpengine and a SIPREC recorder; speed.recorded_calls measures those calls."
EXEMPTIONS: Final = {
    "sipherd demo": "It follows a script of fixed length, on nodes of its own.",
    "sipherd test-call": "It waits for the timers of one call and its CDR, and needs rtpengine.",
    "sipherd reset-helper": "It is a service that runs until it is stopped.",
    "sipherd setup": _MACHINE_SETUP,
    "sipherd cluster init": _MACHINE_SETUP,
    "sipherd cluster export": "It reads only the configuration, for `cluster join`.",
    "sipherd cluster join": _MACHINE_SETUP,
    "sipherd cluster apply": _SSH,
    "sipherd cluster agent": _SSH,
    "sipherd cluster switchover": _VIRTUAL_IP,
    "sipherd cluster maintenance": _VIRTUAL_IP,
    **{f"{method} {API_PATH}/calls/{{id}}/recording": _RECORDER for method in ("GET", "POST", "PUT")},
}


@cache
def list_entry_points() -> list[str]:
    """Return the product's commands, REST routes, pages and forms, such as `sipherd user show` and `GET /phones`."""
    console.preload()
    paths = build_document(API_RESOURCES_BY_NAME.values(), {})["paths"]
    return [
        *(f"sipherd {command.name}" for command in COMMANDS),
        *(f"{method.upper()} {path}" for path in paths for method in paths[path] if method != "parameters"),
        f"GET {API_PATH}/openapi.json",
        *(f"GET {template}" for template in (LOGIN_PATH, *PAGES)),
        *(f"POST {template}" for template in ACTIONS),
    ]


def find_entry_point(case: Case) -> str:
    """Return the one of `list_entry_points` that a case times."""
    if isinstance(case, Command):
        (name,) = (each for each in list_entry_points() if f"sipherd {case.line} ".startswith(f"{each} "))
    else:
        request = f"{case.method} {urlsplit(case.url).path}"
        (name,) = (each for each in list_entry_points() if match_path(each, request) is not None)
    return name


def name_case(case: Case) -> str:
    """Return the name of a case's row."""
    account = "" if isinstance(case, Command) or case.account == PROVIDER else f"as the {case.account}"
    return ", ".join(filter(None, (find_entry_point(case).replace(API_PATH, "/api"), case.label, account)))
