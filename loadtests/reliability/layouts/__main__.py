"""Runs every call feature in every high availability layout, with real servers and databases.

    python -m loadtests.reliability.layouts [--layouts sites anycast] [--scenarios park states] [--quick]
    python -m loadtests.reliability.layouts --layouts pair --manager pacemaker --witness --scenarios states traffic

The nodes run in network namespaces (requires root), with the configuration on each layout's page of the manual and the
policy of docs/provider.md. Each scenario runs with each party at each site or node: without a fault, across each fault
of the layout, and after its repair. What the parties saw must agree with the CDRs, and they must hear each other
through the nodes' rtpengines. The report has the longest silence of a plain call for each fault.
One process plays all parties, and needs a core. If its longest pause, `lag_s`, is seconds, the machine is too busy.
With more nodes than cores, calls that are not ringing continue one after the other, rather than at once, after a fault.

The scenarios form five groups: `features`; `states`, plain calls that the fault meets in each state; `messages`,
transactions that span anycast nodes; `traffic`, which begins during the fault; and `fraud`, calls that repeat the
identifiers of earlier ones.

With --manager, keepalived or Pacemaker moves the virtual IP, with the shipped files. Each of its faults gets new
hosts, and the report has the longest time for which each site did not respond to OPTIONS. Without --witness, both
nodes of a pair serve during "split brain" and "rejoin". A case then fails if the phones' ARP entry happens to change in
the middle of it, because the nodes number their requests and count their calls independently.

Exit status: 1 if a case fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import gc
import sys
from contextlib import ExitStack
from pathlib import Path

from loadtests.reliability.layouts.definitions import Layout
from loadtests.reliability.layouts.deployment import Failure
from loadtests.reliability.layouts.faults import FAULTS
from loadtests.reliability.layouts.hosts import HOST_FAULTS, MANAGERS, HostDeployment, select_host_faults
from loadtests.reliability.layouts.matrix import Matrix, add_options, select_layout
from loadtests.reliability.layouts.processes import ProcessDeployment
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report


def _run_matrix(deployment: ProcessDeployment, matrix: Matrix, is_tracing: bool) -> LoadTestJsonReport:
    deployment.spawn(matrix.run())
    try:
        deployment.run_until(lambda: matrix.is_done)
    except Failure as failure:
        matrix.abort(failure)
    calls = matrix.established_calls
    silence_s = {fault: round(max(case.silence_s for case in cases), 1) for fault, cases in calls.items() if cases}
    problems = [*matrix.list_problems(), *(() if calls else deployment.find_leftover_media())]
    if problems and is_tracing:
        print(*(node.log for node in deployment.nodes.values()), sep="\n")
    return {
        "cases": len(matrix.cases),
        "silence_s": silence_s,
        "lag_s": round(deployment.longest_lag_s, 1),
        "problems": problems,
    }


def _run_layout(layout: Layout, options: argparse.Namespace, directory: Path) -> LoadTestJsonReport:
    with ExitStack() as stack:
        deployment = ProcessDeployment(layout, directory, stack, options)
        return _run_matrix(deployment, Matrix(deployment, options), options.trace)


def _run_host_fault(layout: Layout, options: argparse.Namespace, directory: Path, fault: str) -> LoadTestJsonReport:
    options = argparse.Namespace(**vars(options) | {"faults": [fault], "quick": options.quick or fault != "none"})
    with ExitStack() as stack:
        deployment = HostDeployment(layout, directory, stack, options)
        report = _run_matrix(deployment, Matrix(deployment, options, HOST_FAULTS), options.trace)
        return {"outage_s": [round(probe.outage_s, 2) for probe in deployment.probes], **report}


def _run_layouts(options: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    report = {}
    gc.disable()  # every case is kept, and a full collection would stop all parties for seconds
    for name in options.layouts:
        gc.collect()
        layout = select_layout(name, options)
        if not options.manager:
            report[name] = _run_layout(layout, options, directory / name)
        for fault in select_host_faults(layout, options.manager, options.faults):
            report[f"{name}, {fault}"] = _run_host_fault(layout, options, directory / str(len(report)), fault)
    return report, any(x["cases"] for x in report.values()) and not any(x["problems"] for x in report.values())


def main() -> int:
    parser = build_option_parser(__doc__, token=(1_000, "Corosync's token timeout in milliseconds"))
    add_options(parser, FAULTS | HOST_FAULTS)
    parser.add_argument("--manager", choices=MANAGERS, help="what moves the virtual IP; by default the test does")
    parser.add_argument("--witness", action="store_true", help="with --manager: add a Redis server as the witness")
    return run_load_test_and_print_report(_run_layouts, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
