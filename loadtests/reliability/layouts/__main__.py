"""Runs every call feature in every high availability layout, with real servers and databases.

    python -m loadtests.reliability.layouts [--layouts sites anycast] [--scenarios park] [--quick]

The nodes run in network namespaces (requires root), with the configuration on each layout's page of the manual and the
policy of docs/provider.md. Each scenario runs with each party at each site or node: without a fault, across each fault
of the layout, and after its repair. What the parties saw must agree with the CDRs, and they must hear each other
through the nodes' rtpengines. The report has the longest silence of a plain call for each fault.

Exit status: 1 if a case fails, 77 if namespaces are not permitted.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path

from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.matrix import Matrix, add_options
from loadtests.reliability.layouts.processes import ProcessDeployment
from loadtests.results.command import LoadTestJsonReport, build_option_parser, run_load_test_and_print_report


def _run_layout(name: str, options: argparse.Namespace, directory: Path) -> LoadTestJsonReport:
    directory.mkdir()
    with ExitStack() as stack:
        deployment = ProcessDeployment(LAYOUTS[name], directory, stack, options.quick)
        matrix = Matrix(deployment, options)
        deployment.spawn(matrix.run())
        deployment.run_until(lambda: matrix.is_done)
        silence_s = {
            fault: round(max(case.silence_s for case in cases), 1)
            for fault, cases in matrix.established_calls.items()
            if cases
        }
        return {"cases": len(matrix.cases), "silence_s": silence_s, "problems": list(matrix.list_problems())}


def _run_layouts(options: argparse.Namespace, directory: Path) -> tuple[LoadTestJsonReport, bool]:
    report = {name: _run_layout(name, options, directory / name) for name in options.layouts}
    return report, not any(result["problems"] for result in report.values())


def main() -> int:
    parser = build_option_parser(__doc__)
    add_options(parser)
    return run_load_test_and_print_report(_run_layouts, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
