"""Fixtures for real servers that are stopped after each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.process.cluster_harness import Pair, start_both
from tests.support.servers.process_harness import SETTINGS, Server

MAX_PRINTED_LOG_LINES = 100


def print_log(server: Server) -> None:
    """Print the end of a server's log. pytest shows it if the test has failed."""
    lines = server.log_path.read_text(errors="replace").splitlines() if server.log_path.is_file() else []
    print(f"{server.log_path}:", *lines[-MAX_PRINTED_LOG_LINES:], sep="\n")


@pytest.fixture
def make_server(tmp_path: Path) -> Iterator[Callable[..., Server]]:
    servers: list[Server] = []

    def make(settings: str = SETTINGS, worker: str = "echo", policy: str = "") -> Server:
        directory = tmp_path / str(len(servers))
        directory.mkdir()
        servers.append(Server(directory, settings, worker, policy))
        return servers[-1]

    yield make
    for server in servers:
        server.cleanup()
        print_log(server)


@pytest.fixture
def server(make_server: Callable[..., Server]) -> Server:
    return make_server().start()


@pytest.fixture
def pair(make_server: Callable[..., Server]) -> Pair:
    return Pair(make_server)


@pytest.fixture
def two(pair: Pair) -> tuple[Server, Server]:
    return start_both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
