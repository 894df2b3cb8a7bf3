"""Runs a load test in a child process and returns its report."""

from __future__ import annotations

import json
import multiprocessing
import runpy
import sys
import tempfile
import warnings
from typing import IO, Any

import pytest

from loadtests.machine.namespaces import EXIT_NOT_PERMITTED
from loadtests.nodes.servers import parse_last_json_line
from tests.support.servers.forked_starts import forked_starts

WAIT_TIMEOUT_S = 600  # a safety timeout, not a performance target


def _run_as_main(module: str, arguments: list[str], output: IO[str]) -> None:
    warnings.simplefilter("ignore")  # pytest has made them errors
    sys.argv, sys.stdout = [module, *arguments], output
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def run_unchecked(script: str, *options: object) -> tuple[int | None, str]:
    """Run a load test and return its exit status and output. Skip the test if namespaces are not permitted."""
    with forked_starts(), tempfile.TemporaryFile("w+") as output:
        arguments = (f"loadtests.{script}", [*map(str, options)], output)
        process = multiprocessing.get_context("fork").Process(target=_run_as_main, args=arguments)
        process.start()
        try:
            process.join(WAIT_TIMEOUT_S)
        finally:
            process.kill()
            process.join()
        if process.exitcode == EXIT_NOT_PERMITTED:
            pytest.skip("needs permission to create network namespaces")
        output.seek(0)
        return process.exitcode, output.read()


def run(script: str, *options: object) -> dict[str, Any]:
    """Run a load test, assert that it passes, and return its report."""
    status, output = run_unchecked(script, *options)
    assert "{" in output, f"{script}: {output}"
    report: dict[str, Any] = parse_last_json_line(output)
    assert status == 0, json.dumps(report)  # on one line, so that a shortened log keeps the cause
    return report
