"""Fixtures for cluster tests that need permission to create network namespaces."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from loadtests.machine.namespaces import EXIT_NOT_PERMITTED

ROOT = Path(__file__).parent.parent.parent
Completed = subprocess.CompletedProcess[str]
LoadTestRunner = Callable[..., Completed]


@pytest.fixture
def run_load_test() -> LoadTestRunner:
    """Return a function that runs a loadtests module, and skips the test if not permitted."""

    def run(module: str, *arguments: str) -> Completed:
        done = subprocess.run(
            [sys.executable, "-m", module, *arguments],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=600,  # a safety timeout, not a performance target
            check=False,
        )
        if done.returncode == EXIT_NOT_PERMITTED:
            pytest.skip(done.stderr.strip())
        return done

    return run
