"""Runs a load test as a subprocess and returns its report."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from loadtests.nodes.servers import PROJECT_ROOT, parse_last_json_line

WAIT_TIMEOUT_S = 600  # a safety timeout, not a performance target


def run(script: str, *options: object) -> dict[str, Any]:
    """Run a load test, assert that it passes, and return its report."""
    result = subprocess.run(
        [sys.executable, "-m", f"loadtests.{script}", *map(str, options)],
        cwd=PROJECT_ROOT,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert "{" in result.stdout, f"{script}: {result.stdout}\n{result.stderr[-4000:]}"
    report: dict[str, Any] = parse_last_json_line(result.stdout)
    assert result.returncode == 0, json.dumps(report, indent=1) + result.stderr[-2000:]
    return report
