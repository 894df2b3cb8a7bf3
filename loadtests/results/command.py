"""Shared option parsing, report output and exit status of the load test commands."""

from __future__ import annotations

import argparse
import inspect
import json
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from loadtests.machine.namespaces import EXIT_NOT_PERMITTED, NamespacesNotPermitted

LoadTestJsonReport = dict[str, Any]
MeasureFunction = Callable[[argparse.Namespace, Path], tuple[LoadTestJsonReport, bool]]


def build_option_parser(description: str | None, **defaults: Any) -> argparse.ArgumentParser:
    """Build an argument parser with one option per keyword argument. For example, `rate=50` adds
    `--rate` with the default 50, and `rate=(50, "calls per second")` also sets its help text.

    `description`, usually the module's docstring, is shown by `--help`.
    """
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=description, formatter_class=formatter)
    for name, default in defaults.items():
        value, help_text = default if isinstance(default, tuple) else (default, None)
        flag = f"--{name.replace('_', '-')}"
        parser.add_argument(flag, type=type(value), default=value, help=help_text)
    return parser


def run_load_test_and_print_report(
    load_test: MeasureFunction, args: argparse.Namespace, on_report: Callable[[LoadTestJsonReport], None] | None = None
) -> int:
    """Run a test in a temporary directory, print its JSON report, and return the exit status.

    `on_report`, if given, is called with the report first, for example to print a table.
    """
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each server process would compile its modules again
    name = Path(inspect.getfile(load_test)).stem
    with tempfile.TemporaryDirectory(prefix=f"{name}-") as directory:
        try:
            report, passed = load_test(args, Path(directory))
        except NamespacesNotPermitted as error:
            print(error, file=sys.stderr)
            return EXIT_NOT_PERMITTED
    if on_report is not None:
        on_report(report)
    print(json.dumps(report))
    return 0 if passed else 1
