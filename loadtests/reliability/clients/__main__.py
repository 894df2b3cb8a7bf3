"""Janus, baresip-python and agent-transport register, call, hold, transfer and hang up through the provider tutorial.

The server has the unchanged files of docs/provider.md. Each client is behind a NAT, in a network namespace without a
route to the outside, and echoes the audio that it receives. This needs root. The script `install` beside this file runs
first.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from loadtests.reliability.clients import steps
from loadtests.reliability.clients.site import Client, KamailioSite, Site
from loadtests.reliability.ledger.driver import find_leftover_call_state
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

Step = Callable[[Site, Client], None]
_COMMON_STEPS: Final = (steps.incoming_call, steps.outgoing_call, steps.hold)
_PASSIVE_STEPS: Final = (steps.held, steps.transferred)
# By driver and transport. The last row changes the configuration.
MATRIX: Final = {
    ("baresip_python", "udp"): (*_COMMON_STEPS, steps.transfer, *_PASSIVE_STEPS),
    ("baresip_python", "tcp"): (*_COMMON_STEPS, steps.transfer, *_PASSIVE_STEPS),
    # As a callee, agent-transport sends no REFER. It cannot be transferred, because that needs a re-INVITE.
    ("voice_agent", "tcp"): (*_COMMON_STEPS, steps.transfer_as_caller, steps.held),
    ("janus", "tcp"): (*_COMMON_STEPS, steps.transfer, *_PASSIVE_STEPS),
    ("janus", "udp"): (*_COMMON_STEPS, steps.transfer_once_listed, *_PASSIVE_STEPS),
}
# agent-transport sends no ACK for its own re-INVITE, and takes its peer's for a new call. These cells may fail only if
# they fail with Kamailio too.
CLIENT_LIMITS: Final = {"voice_agent tcp hold", "voice_agent tcp held"}


def run_row(site: Site, row: tuple[str, str], selected: list[Step]) -> Iterator[tuple[str, str]]:
    """Yield the name of each cell with its problem, or with "ok". Without a registration, no further step runs."""
    with closing(Client(site, *row)) as client:
        for step in (steps.register, *selected):
            cell = " ".join([*row, step.__name__])
            try:
                step(site, client)
            except AssertionError as error:
                yield cell, str(error)
                if step is steps.register:
                    return
                site.hang_up_all()
            else:
                yield cell, "ok"


def run_matrix(site: Site, is_selected: Callable[[str], object]) -> dict[str, str]:
    """Return the result of each selected cell."""
    results = {}
    for row, row_steps in MATRIX.items():
        if selected := [step for step in row_steps if is_selected(" ".join([*row, step.__name__]))]:
            for cell, result in run_row(site, row, selected):
                results[cell] = result
                print(f"{site.server.name}: {cell}: {result}", file=sys.stderr, flush=True)
    return results


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the selected cells, check what they leave behind, and confirm the clients' own limits with Kamailio."""
    subprocess.run([Path(__file__).with_name("install")], stdout=sys.stderr, check=True)
    directory = Path(tempfile.mkdtemp(dir=args.logs)) if args.logs else directory
    with ExitStack() as stack:
        site = Site(directory / "sipherd", stack)
        results = run_matrix(site, re.compile(args.only).search)
        site.run_until(lambda: not any(find_leftover_call_state([site.server])))
        failed = [*find_leftover_call_state([site.server])]
        failed += ["bug: see the server's log"] * bool(site.server.count_tracebacks())
    problems = {cell: result for cell, result in results.items() if result != "ok"}
    control = {}
    if limits := problems.keys() & CLIENT_LIMITS:
        with ExitStack() as stack:
            control = run_matrix(KamailioSite(directory / "kamailio", stack), limits.__contains__)
    confirmed = sorted(cell for cell in limits if control.get(cell, "ok") != "ok")
    failed += [f"{cell}: {problem}" for cell, problem in problems.items() if cell not in confirmed]
    return {"cells": len(results), "fail_with_kamailio_too": confirmed, "failed": failed}, bool(results) and not failed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        only=("", "a regular expression that selects cells, such as 'janus tcp transfer'"),
        logs=("", "an existing directory in which to keep the logs"),
    )
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
