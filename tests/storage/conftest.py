"""Fixtures for real databases, nodes and phones, all stopped after the tests."""

from __future__ import annotations

import itertools
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.engine import make_url

from loadtests.databases.mariadb import MariaDb
from loadtests.databases.postgresql import PostgreSql
from loadtests.databases.redis_server import RedisServer
from loadtests.databases.sql_server import SqlServer
from loadtests.nodes.storage_node import StorageNode
from loadtests.nodes.warm_start import shared_fork_server
from loadtests.phones.phone import Phone
from tests.storage.templates import Templates
from tests.support.sizes import sized
from tests.support.storage.redis_fixture import redis_server
from workers.storage.database import make_engine

__all__ = ["redis_server"]  # fixtures, which pytest finds by name

KINDS = ["sqlite", "mariadb", "postgresql"]
NUMBERS = itertools.count()
MakeNode = Callable[..., StorageNode]
MakePhone = Callable[..., Phone]
MakeUrl = Callable[[bool], str]
Sides = Callable[[StorageNode], tuple[Phone, Phone]]
Rows = Callable[[str], list[dict[str, object]]]


def session_server(kind: type[SqlServer]) -> Iterator[SqlServer]:
    """Yield one database server for the whole session, because starting it takes seconds."""
    directory = Path(tempfile.mkdtemp(prefix="sipherd-sql-"))
    try:
        server = kind(directory)
        try:
            server.start()
            yield server
        finally:
            server.stop()
    finally:
        shutil.rmtree(directory)


@pytest.fixture(scope="session")
def shared_mariadb() -> Iterator[SqlServer]:
    yield from session_server(MariaDb)


@pytest.fixture(scope="session")
def shared_postgresql() -> Iterator[SqlServer]:
    shared_fork_server().preload_module("workers.storage.postgresql")
    yield from session_server(PostgreSql)


@pytest.fixture
def mariadb(shared_mariadb: MariaDb) -> Iterator[MariaDb]:
    """The shared MariaDB server. Tests may kill or freeze it; it is restored afterwards."""
    shared_mariadb.resume_or_restart()
    yield shared_mariadb
    shared_mariadb.resume_or_restart()


@pytest.fixture
def postgresql(shared_postgresql: PostgreSql) -> Iterator[PostgreSql]:
    """The shared PostgreSQL server. Tests may kill or freeze it; it is restored afterwards."""
    shared_postgresql.resume_or_restart()
    yield shared_postgresql
    shared_postgresql.resume_or_restart()


@pytest.fixture(params=["mariadb", "postgresql"])
def sql_server(request: pytest.FixtureRequest) -> SqlServer:
    """MariaDB and PostgreSQL in turn."""
    server: SqlServer = request.getfixturevalue(request.param)
    return server


@pytest.fixture(params=["mariadb", "redis_server"])
def shared_store(request: pytest.FixtureRequest) -> MariaDb | RedisServer:
    """Each database server that two nodes can share: MariaDB and Redis."""
    store: MariaDb | RedisServer = request.getfixturevalue(request.param)
    return store


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """Each kind of database, unless the test is marked with `only_on`."""
    return str(request.param)


def only_on(*kinds: str) -> pytest.MarkDecorator:
    """Limit a database-independent test to some kinds. Spread such tests over the kinds."""
    return pytest.mark.parametrize("kind", kinds)


def by_default_on(kind: str) -> pytest.MarkDecorator:
    """Limit a test to one kind unless SIPHERD_FULL is set, because other tests run its SQL on all kinds."""
    return only_on(*sized([kind], full=KINDS))


@pytest.fixture(scope="session")
def templates(tmp_path_factory: pytest.TempPathFactory) -> Templates:
    return Templates(tmp_path_factory.mktemp("templates"))


@pytest.fixture
def new_url(kind: str, templates: Templates, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeUrl]:
    """A factory of databases private to this test."""
    server: SqlServer | None = None if kind == "sqlite" else request.getfixturevalue(kind)
    names: list[str] = []

    def make(has_tables: bool) -> str:
        names.append(name := f"test{next(NUMBERS)}")
        if server is None:
            file = tmp_path / f"{name}.db"
            return templates.in_file(file) if has_tables else f"sqlite:///{file}"
        return templates.on_server(server, name) if has_tables else server.url(name)

    yield make
    # it vacuums each database every minute and syncs all after a kill
    if isinstance(server, PostgreSql):
        server.resume_or_restart()
        server.execute_sql("".join(f"DROP DATABASE IF EXISTS {name} WITH (FORCE);" for name in names))


@pytest.fixture
def empty_url(new_url: MakeUrl) -> str:
    """The URL of a database without tables."""
    return new_url(False)


@pytest.fixture
def url(new_url: MakeUrl) -> str:
    """The URL of a database with empty tables."""
    return new_url(True)


@pytest.fixture
def engine(url: str) -> Iterator[Engine]:
    engine = make_engine(make_url(url))
    yield engine
    engine.dispose()


@pytest.fixture
def rows(engine: Engine) -> Iterator[Rows]:
    """A function that runs a query on one reused connection, because tests poll."""
    with engine.connect() as connection:

        def query(sql: str) -> list[dict[str, object]]:
            with connection.begin():
                return [dict(row._mapping) for row in connection.execute(text(sql))]

        yield query


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[Callable[..., StorageNode]]:
    nodes: list[StorageNode] = []

    def make(storage: str, more: str = "") -> StorageNode:
        directory = tmp_path / f"node{len(nodes)}"
        directory.mkdir()
        nodes.append(StorageNode(directory, storage, more))
        return nodes[-1]

    yield make
    for node in nodes:
        node.cleanup()


@pytest.fixture
def make_phone() -> Iterator[Callable[..., Phone]]:
    with ExitStack() as stack:
        yield lambda node: stack.enter_context(Phone("caller", ("127.0.0.1", node.port)))


@pytest.fixture
def sides() -> Iterator[Sides]:
    """A factory of a caller (alice) and a callee (bob) for a node."""
    with ExitStack() as stack:

        def make(node: StorageNode) -> tuple[Phone, Phone]:
            phones = [Phone(user, ("127.0.0.1", node.port)) for user in ("alice", "bob")]
            alice, bob = map(stack.enter_context, phones)
            return alice, bob

        yield make
