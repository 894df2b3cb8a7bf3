"""Suite-wide options and fixtures."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.outcome_log import OutcomeLog
from workers.system.descriptors import allow_descriptors
from workers.system.pure_python import PlainSources

# A loaded machine is slow, not wrong.
settings.register_profile(
    "sipherd", deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True
)
settings.load_profile("sipherd")
allow_descriptors()  # each worker that a test makes has a dozen files
gc.set_threshold(50_000)  # else a tenth of the time goes into looking at what is still in use
# pytest-timeout handles SIGALRM. A forked child must die of its own alarm, as in production.
os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGALRM, signal.SIG_DFL))
if authority := next(Path("/etc/ssl/certs").glob("*.pem"), None):
    os.environ["SSL_CERT_FILE"] = str(authority)  # else each TLS client reads all of them first


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    parser.addoption(
        "--pure", action="store_true", help="run the Python sources, not the compiled modules"
    )
    parser.addoption(
        "--rewrite", action="store_true", help="take over what the text scenarios printed"
    )
    parser.addoption(
        "--outcomes", metavar="PREFIX", help="list tests in PREFIX.failed and PREFIX.skipped"
    )

    # Before options are read: the conftest.py beside a test that is named alone imports modules.
    if "--pure" in pluginmanager.getplugin("pytestconfig").invocation_params.args:
        sys.meta_path.insert(0, PlainSources())


def pytest_configure(config: pytest.Config) -> None:
    if prefix := config.getoption("--outcomes"):
        config.pluginmanager.register(OutcomeLog(prefix))


@pytest.fixture(scope="module", autouse=True)
def _without_litter() -> Iterator[None]:
    """Free what tests leave in cycles, descriptors above all; never look at what stays again."""
    gc.collect()
    gc.freeze()
    yield
    gc.collect()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("--pure"):
        return
    for item in items:
        if item.get_closest_marker("compiled"):
            item.add_marker(pytest.mark.skip(reason="tests the compiled modules themselves"))
