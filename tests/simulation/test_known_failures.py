"""Each listed seed must still fail with its violation. When one passes, make it a regression seed."""

from __future__ import annotations

from contextlib import closing

import pytest

from loadtests.nodes.warm_start import ForkServerClient
from tests.support.known_failures import KNOWN_FAILURES


class KnownViolation(Exception):
    """A seed still has the violation for which it is listed."""


@pytest.fixture(scope="module")
def fork_server():
    with closing(ForkServerClient({"PYTHONHASHSEED": "0"})) as client:
        yield client


def run_seed(fork_server, seed, known, option):
    package, *options = known.simulation.split()
    fork_server.preload_module(module := f"tests.simulation.{package}.__main__")
    program = f"from {module} import main\nraise SystemExit(main())"
    return fork_server.run(["-c", program, str(seed), option, *options])


def expect_failure(seed, known):
    mark = pytest.mark.xfail(strict=True, raises=KnownViolation, reason=known.cause)
    return pytest.param(seed, known, marks=mark, id=f"{known.simulation} {seed}")


@pytest.mark.parametrize(
    ("seed", "known"),
    [expect_failure(seed, known) for known in KNOWN_FAILURES for seed in known.violation_count_by_seed],
)
def test_listed_seed(fork_server, seed, known):
    result = run_seed(fork_server, seed, known, "--expect-known")
    assert result.returncode == 0, result.stdout + result.stderr
    if known.violation in result.stdout:
        raise KnownViolation(result.stdout)


@pytest.mark.parametrize(
    ("seed", "known"),
    [(seed, known) for known in KNOWN_FAILURES if known.control for seed in known.violation_count_by_seed],
)
def test_control_of_listed_seed_fails_too(fork_server, seed, known):
    assert '"failed_seeds": 1' in run_seed(fork_server, seed, known, known.control).stdout
