"""End-to-end fixtures: a real server process and real phones.

`SIPHERD_E2E_SERVER=kamailio` runs the tests that do not need sipherd's control socket against
Kamailio. If a test fails there too, the test is probably wrong.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadtests.nodes.servers import Kamailio, Server, Sipherd
from loadtests.phones.baresip import Baresip
from loadtests.phones.party import AutoReplyUserAgent, SharedUdpTransport
from loadtests.phones.phone import Phone
from tests.e2e.sipp_runner import Sipp
from tests.support.servers.forked_starts import forked_starts

HERE = Path(__file__).resolve().parent
USE_KAMAILIO = os.environ.get("SIPHERD_E2E_SERVER") == "kamailio"
LOG_ERROR_MARKERS = ("Traceback", "CRITICAL", "Segmentation", "core dumped", "AssertionError")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if HERE in item.path.parents:
            if item.path.name != "test_kamailio_cases.py":  # it starts no sipherd
                item.add_marker("compiled")
            if USE_KAMAILIO and item.get_closest_marker("ours"):
                item.add_marker(pytest.mark.skip(reason="needs sipherd's own commands"))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "ours: needs sipherd's own commands, not any SIP server")


@pytest.fixture(scope="package", autouse=True)
def _warm_starts() -> Iterator[None]:
    with forked_starts():
        yield


def run_server(directory: Path, **options: object) -> Iterator[Server]:
    """Start a server, yield it, then stop it with SIGTERM and check its exit and log."""
    kind = Kamailio if USE_KAMAILIO else Sipherd
    server = kind(directory, ipv6=True, **options)  # type: ignore[arg-type]
    if isinstance(server, Kamailio):
        server.preprocessor_defines = ("STRIP_ROUTE",)
    server.start()
    try:
        yield server
        assert server.process is not None
        assert server.process.poll() is None, f"the server exited unexpectedly:\n{server.log[-4000:]}"
        status = server.stop()
        assert status == 0, f"exit status {status} after SIGTERM:\n{server.log[-4000:]}"
        markers = [word for word in LOG_ERROR_MARKERS if word in server.log]
        assert not markers, f"{markers} in the log:\n{server.log[-6000:]}"
    finally:
        server.kill_all_processes()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """One server with two UDP workers for the tests of a module."""
    yield from run_server(tmp_path_factory.mktemp("server"))


@pytest.fixture
def sipherd(server: Server) -> Sipherd:
    """The server, for tests that use sipherd's control commands."""
    assert isinstance(server, Sipherd)
    return server


@pytest.fixture
def phone(server: Server) -> Iterator[Callable[..., Phone]]:
    """A factory of scripted phones for this server: `phone("alice")`."""
    with ExitStack() as stack:

        def make(user: str, local: str = "127.0.0.1") -> Phone:
            return stack.enter_context(Phone(user, (local, server.port), local))

        yield make


@pytest.fixture
def party(sipherd: Sipherd) -> Iterator[Callable[[str], AutoReplyUserAgent]]:
    """A factory of phones that respond automatically."""
    with ExitStack() as stack:

        def make(user: str) -> AutoReplyUserAgent:
            switch = SharedUdpTransport((sipherd.host, sipherd.port))
            stack.callback(switch.close)
            return AutoReplyUserAgent(user, switch)

        yield make


@pytest.fixture
def sipp(server: Server, tmp_path: Path) -> Iterator[Callable[..., Sipp]]:
    """A factory that starts SIPp on a scenario and stops it after the test."""
    with ExitStack() as stack:

        def start(scenario: str, local: str = "127.0.0.1", **options: object) -> Sipp:
            remote = f"[{local}]:{server.port}" if ":" in local else f"{local}:{server.port}"
            run = Sipp(tmp_path, scenario, remote, local=local, **options)  # type: ignore[arg-type]
            stack.callback(run.stop)
            return run

        yield start


@pytest.fixture
def baresip(server: Server, tmp_path: Path) -> Iterator[Callable[..., Baresip]]:
    """A factory that starts softphones and stops them after the test."""
    with ExitStack() as stack:

        def start(user: str, **options: object) -> Baresip:
            soft = Baresip(tmp_path / user, user, server.port, **options)  # type: ignore[arg-type]
            stack.callback(soft.stop)
            return soft

        yield start
