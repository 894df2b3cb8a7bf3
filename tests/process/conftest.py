"""Fixtures for real servers that are stopped after each test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.process.cluster_harness import Pair, start_both
from tests.support.servers.process_harness import SETTINGS, Server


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


@pytest.fixture
def server(make_server: Callable[..., Server]) -> Server:
    return make_server().start()


@pytest.fixture
def pair(make_server: Callable[..., Server]) -> Pair:
    return Pair(make_server)


@pytest.fixture
def two(pair: Pair) -> tuple[Server, Server]:
    return start_both(pair.node(1, pair.url(2)), pair.node(2, pair.url(1)))
