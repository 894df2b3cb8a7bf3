"""Call features with real JsSIP and SIP.js in Chromium, PJSIP and rtpengine.

Each party sends its own tone, and must hear the other party's in its decoded audio. The server runs
conf/examples/webrtc, or the provider tutorial, in a private network namespace. This needs root, chromium,
npm, nft and the rtpengine on PATH. The clients are downloaded into build/browsers.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from loadtests.reliability.browsers import features
from loadtests.reliability.browsers.office import Office, install_clients
from loadtests.reliability.browsers.provider import Provider
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report

_SETUPS = {"office": (Office, features.CELLS), "provider": (Provider, features.PROVIDER_CELLS)}


def run_cell(office: Office, feature: Callable[..., features.Parties], kinds: list[str]) -> list[str]:
    """Run one feature with one kind of client per role; return the problems."""
    problems = []
    try:
        clients = [office.client(kind, f"{kind}{kinds[:role].count(kind)}") for role, kind in enumerate(kinds)]
        one, other = feature(office, *clients)
        features.expect_audio(one, other)
        one.hang_up()
        other.expect("ended")
    except (AssertionError, RuntimeError, TimeoutError) as error:
        steps = [
            frame.line for frame in traceback.extract_tb(error.__traceback__) if frame.filename == features.__file__
        ]
        problems.append(f"{error} at {steps}")
    for client in office.clients.values():
        problems += [f"{client.user}: {text}" for text in client.reset()]
    return problems


def measure(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    """Run the selected cells, and check what they leave behind."""
    install_clients()
    setup, table = _SETUPS[args.setup]
    cells = {f"{feature.__name__} {kinds}": feature for feature, rows in table.items() for kinds in rows}
    names = [name for name in cells if re.search(args.only, name)] * args.rounds
    failed = []
    with ExitStack() as stack:
        if args.logs:
            stack.callback(lambda: [shutil.copy(log, args.logs) for log in directory.glob("*.log")])
        office = setup(directory, stack)
        for name in names:
            problems = run_cell(office, cells[name], name.split()[1:])
            print(f"{name}: {'; '.join(problems) or 'ok'}", file=sys.stderr, flush=True)
            failed += [name] * bool(problems)
        failed += office.find_faults()
        browser = office.chromium.command("Browser.getVersion")["product"]
    return {"cells": len(names), "browser": browser, "failed": failed}, bool(names) and not failed


if __name__ == "__main__":
    parser = build_option_parser(
        __doc__,
        rounds=1,
        setup=("office", "or provider, which adds a carrier, call limits and CDRs"),
        only=("", "a regular expression that selects cells, such as 'parking jssip'"),
        logs=("", "an existing directory in which to keep the logs"),
    )
    sys.exit(run_load_test_and_print_report(measure, parser.parse_args()))
