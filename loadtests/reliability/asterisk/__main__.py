"""The set-ups of docs/asterisk.md with a real Asterisk, baresip, rtpengine and a pair of nodes.

It needs root, and installs Asterisk on first use. Each role runs with each variant of Asterisk's options on each
transport, with and without anchored media. The kinds of topology hiding take turns, unless --full is given.
A set-up stops at its first failure.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from queue import Empty

from loadtests.machine.namespaces import NamespacesNotPermitted
from loadtests.nodes.asterisk import install_asterisk
from loadtests.nodes.servers import ServerFailed
from loadtests.reliability.asterisk.configuration import (
    HEADING_BY_ROLE,
    HIDING_MODES,
    MID_REGISTRAR_VARIANTS,
    PORT_BY_TRANSPORT,
    VARIANTS,
    SetUp,
)
from loadtests.reliability.asterisk.deployment import Deployment
from loadtests.reliability.asterisk.scenarios import CALL_SCENARIOS, KAMAILIO_SCENARIOS, Scenario, list_final_scenarios
from loadtests.reliability.asterisk.steps import check_idle
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report


def _plan_steps(site: Deployment, args: argparse.Namespace) -> list[tuple[str, Scenario]]:
    """Return the scenarios of a set-up, each with its kind of hiding and anchoring."""
    role, variant, transport = site.set_up
    turn = [*VARIANTS].index(variant) + [*PORT_BY_TRANSPORT].index(transport)
    hiding, media = HIDING_MODES[turn % len(HIDING_MODES)], ("anchored", "direct")
    modes = map(" ".join, product(HIDING_MODES if args.full else [hiding], media))
    steps = [*product(modes, KAMAILIO_SCENARIOS if variant == "kamailio" else CALL_SCENARIOS[role])]
    steps += product([f"{hiding} {media[turn % 2]}"], list_final_scenarios(site))
    return [step for step in steps if not args.scenarios or step[1].__name__ in args.scenarios]


def _run_set_up(args: argparse.Namespace, parent: Path, set_up: SetUp) -> tuple[int, str]:
    """Return the number of scenarios that pass, and a description of the failure or ""."""
    directory, passed, step, failure = parent / "-".join(set_up), 0, "start", ""
    directory.mkdir()
    try:
        with ExitStack() as stack:
            site = Deployment(set_up, args.chroot, directory, stack)
            for mode, scenario in _plan_steps(site, args):
                step = f"{mode} {scenario.__name__}"
                site.pair.active_node.ctl("table_set", table="test", key="mode", value=mode)
                scenario(site)
                check_idle(site)
                assert not any(node.count_tracebacks() or "policy failed" in node.log for node in site.pair.nodes)
                passed += 1
    except (AssertionError, Empty, OSError, ServerFailed) as error:
        frames = traceback.extract_tb(error.__traceback__)[:2]
        failure = f"{directory.name} {step}: {frames[-1].line}: {str(error).partition(os.linesep)[0]}"
        if args.logs:
            ignored = shutil.ignore_patterns("var", "*.wav")
            shutil.copytree(directory, Path(args.logs, directory.name), ignore=ignored, dirs_exist_ok=True)
    shutil.rmtree(directory)
    print(failure or f"{directory.name}: {passed} scenarios passed", file=sys.stderr)
    return passed, failure


def _run_matrix(args: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    if os.geteuid():
        raise NamespacesNotPermitted("needs root for a chroot and network namespaces")
    version = install_asterisk(args.chroot)
    set_ups = [SetUp(*each) for each in product(args.roles, args.variants, args.transports)]
    set_ups = [each for each in set_ups if each.role == "edge" or each.variant not in MID_REGISTRAR_VARIANTS]
    with ProcessPoolExecutor(args.jobs) as pool:
        results = list(pool.map(partial(_run_set_up, args, directory), set_ups))
    passed, failures = sum(count for count, _ in results), [failure for _, failure in results if failure]
    report = {"version": version, "set_ups": len(set_ups), "passed": passed, "failures": failures}
    return report, passed > 0 and not failures


def main() -> int:
    """Run the selected set-ups and return the exit status."""
    parser = build_option_parser(
        __doc__,
        chroot=(Path("/var/cache/sipherd-asterisk"), "where Asterisk is installed"),
        jobs=(2, "set-ups that run at the same time"),
        logs=("", "a directory for the logs of failed set-ups"),
    )
    for name, choices in (("roles", HEADING_BY_ROLE), ("variants", VARIANTS), ("transports", PORT_BY_TRANSPORT)):
        parser.add_argument(f"--{name}", nargs="+", choices=[*choices], default=[*choices])
    parser.add_argument("--scenarios", nargs="+", help="functions of scenarios.py")
    parser.add_argument("--full", action="store_true", help="run every kind of topology hiding in every set-up")
    return run_load_test_and_print_report(_run_matrix, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
