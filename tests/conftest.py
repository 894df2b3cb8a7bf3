"""Suite-wide options and fixtures."""

from __future__ import annotations

import gc
import math
import os
import signal
import sqlite3
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import chdir, suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from loadtests.machine.processes import count_open_fds
from setup_support.build_record import changed_inputs
from tests.outcome_log import OutcomeLog
from workers.system.descriptors import raise_open_file_limit
from workers.system.pure_python import PurePythonImportFinder, is_compiled

pytest.register_assert_rewrite("tests.support")  # detailed assertion messages there too

from tests.support.sizes import sized  # noqa: E402 - after the registration

MAX_LEAKED_DESCRIPTORS = 200  # per module; select() fails above 1,023 in all

# No deadlines, so that tests do not fail on a loaded machine.
settings.register_profile(
    "sipherd",
    max_examples=sized(40, full=100),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.load_profile("sipherd")
raise_open_file_limit()  # each worker that a test creates opens a dozen files
gc.set_threshold(50_000)  # otherwise a tenth of the time is spent scanning live objects
# pytest-timeout handles SIGALRM. A forked child must die of its own alarm, as in production.
os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL))
if authority := next(Path("/etc/ssl/certs").glob("*.pem"), None):
    # otherwise each TLS client first loads all CA certificates
    os.environ["SSL_CERT_FILE"] = str(authority)


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.addoption("--pure", action="store_true", help="run the Python sources, not the compiled modules")
    parser.addoption("--cases", type=int, metavar="N", help="run at most N cases of each parametrised test")
    parser.addoption("--rewrite", action="store_true", help="update the recordings with the current output")

    # This must precede option parsing: the conftest.py next to a named test imports modules.
    if "--pure" in pluginmanager.getplugin("pytestconfig").invocation_params.args:
        sys.meta_path.insert(0, PurePythonImportFinder())
    refuse_stale_modules()


def refuse_stale_modules() -> None:
    """Stop pytest if it would test compiled modules whose sources have changed since the build."""
    with chdir(Path(__file__).parent.parent):
        changed = changed_inputs(is_pure=not is_compiled())
    if changed:
        raise pytest.UsageError(
            f"The compiled modules are stale: {len(changed)} of their sources changed, such as {changed[0]}. "
            "Run `python setup.py -q build_ext --inplace`, or test the Python sources with --pure."
        )


def pytest_configure(config: pytest.Config) -> None:
    if prefix := os.environ.pop("SIPHERD_OUTCOMES", ""):  # not for xdist's workers, or a pytest that a test starts
        config.pluginmanager.register(OutcomeLog(prefix))


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage_per_module() -> Iterator[None]:
    """Collect cyclic garbage per module, freeze what survives, and reject a module that leaks many descriptors."""
    gc.collect()
    gc.freeze()
    before = count_open_fds(os.getpid())
    yield
    gc.collect()
    for survivor in gc.get_objects():  # simulated storage processes leave their connections open
        if type(survivor) is sqlite3.Connection:
            with suppress(sqlite3.ProgrammingError):  # it belongs to another thread
                survivor.close()
    assert count_open_fds(os.getpid()) - before <= MAX_LEAKED_DESCRIPTORS


def sample_cases(items: list[pytest.Item], limit: int) -> list[pytest.Item]:
    """Return at most `limit` evenly spaced cases of each test function, in their original order."""
    by_function = defaultdict(list)
    for item in items:
        by_function[item.nodeid.partition("[")[0]].append(item)
    chosen = {item for cases in by_function.values() for item in cases[:: math.ceil(len(cases) / limit)]}
    return [item for item in items if item in chosen]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("file_or_dir"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("slow")])
        items[:] = [item for item in items if not item.get_closest_marker("slow")]
    if limit := config.getoption("--cases"):
        items[:] = sample_cases(items, limit)
    if not config.getoption("--pure"):
        return
    for item in items:
        if item.get_closest_marker("compiled"):
            item.add_marker(pytest.mark.skip(reason="tests the compiled modules themselves"))
