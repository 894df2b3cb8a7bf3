"""The interface of a key-value store for registrations: AoR documents and a change feed.

A backend is one module with one `RecordStore` subclass (see redis_store.py) and an entry in
`KEY_VALUE`. Its methods raise one of `errors` when the store is unavailable. The error handling is
here, shared by all backends.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy.engine import make_url

from proxy.limits.counters import CDB_SLOW_QUERIES, CDB_TOTAL_QUERIES
from proxy.shm.process_table import Counters
from proxy.storage.backends import product_of
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import Reachable, Unavailable
from workers.storage.database import SLOW_S, shown
from workers.storage.documents import Document

CONNECT_S: Final = 2
# below [workers] hang_seconds, so a hung store does not get the process killed
LONGEST_CALL_S: Final = 4

Result = TypeVar("Result")


class Replacement(NamedTuple):
    """A conditional write that replaces the document with version `before` (b"" if none)."""

    aor: bytes
    before: bytes
    document: Document


class News(NamedTuple):
    """A batch from a store's change feed: the version of each written AoR, and the new position.

    `has_all` is False if the store has already discarded some of the changes.
    """

    versions: dict[bytes, bytes]
    place: str
    has_all: bool


class RecordStore(Reachable, ABC):
    """Base class for a key-value server, or a proxy for several, that holds registrations.

    `lives` increases whenever the server may have lost data.
    """

    errors: tuple[type[Exception], ...]

    def __init__(self, url: str, log: Log) -> None:
        super().__init__(shown(make_url(url)), log)
        self.url = url
        self.lives = 0
        self.counters: Counters | None = None  # the calling process's statistics
        self._life = ""
        self._is_connected = False

    # -- Implemented by each backend -------------------------------------------------------------

    @abstractmethod
    def connect(self) -> str:
        """Open the connection and return an id that changes when the server restarts.

        Raise one of `errors` if the server does not accept writes, such as a replica.
        """

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connection, whatever its state."""

    @abstractmethod
    def replace(self, changes: Sequence[Replacement]) -> dict[bytes, bytes]:
        """Write each document if the stored version is the expected one (compare-and-set).

        Return the stored documents of the AoRs that conflicted, with b"" for a missing one.
        """

    @abstractmethod
    def read(self, aors: Sequence[bytes]) -> list[bytes]:
        """Return the document of each AoR, or b"" if it has none."""

    @abstractmethod
    def scan(self, cursor: str) -> tuple[list[bytes], str]:
        """Return the next batch of AoRs and the next cursor. A scan starts and ends with "".

        A full scan returns every AoR at least once.
        """

    @abstractmethod
    def place(self) -> str:
        """Return the current end position of the change feed."""

    @abstractmethod
    def written_at(self) -> int:
        """Return the time of the last write by the store's clock, or 0 if there was none."""

    @abstractmethod
    def news(self, place: str) -> News:
        """Return the next batch of the change feed after a position."""

    @classmethod
    @abstractmethod
    def faults(cls, url: str) -> list[str]:
        """Return a message for each server setting that is unsafe for registrations."""

    # -- Shared by all backends ------------------------------------------------------------------

    def ask(self, work: Callable[..., Result], *values: Any) -> Result:
        """Call a backend method, connecting if needed. Raise Unavailable on failure.

        The call is retried on a new connection if the old one was closed while idle. A write cannot
        be applied twice, because its first attempt changes the version.
        """
        if not self.is_well():
            raise Unavailable(self.last_error)
        while True:
            was_connected, began = self._is_connected, time.monotonic()
            try:
                if not was_connected:
                    self._connect()
                result = work(*values)
                self._count(time.monotonic() - began)
            except self.errors as error:
                self.last_error = sentence(error)
                if was_connected and time.monotonic() < began + CONNECT_S:
                    self.drop_connection()
                    continue
                self.went_away(work == self.replace)
                raise Unavailable(self.last_error) from None
            self.answered(work == self.replace)
            return result

    def _count(self, seconds: float) -> None:
        if self.counters is not None:
            self.counters.add(CDB_TOTAL_QUERIES)
            self.counters.add(CDB_SLOW_QUERIES, seconds > SLOW_S)

    def _connect(self) -> None:
        life = self.connect()
        self._is_connected = True
        if life != self._life:
            self._life = life
            self.lives += 1

    def went_away(self, changing: bool = False) -> None:
        """Record a failure and forget the server's id, since another may take its place."""
        super().went_away(changing)
        self._life = ""

    def drop_connection(self) -> None:
        """Close the connection. The next call opens a new one."""
        self._is_connected = False
        self.disconnect()


def kind_of_store(url: str) -> type[RecordStore] | None:
    """Return the `RecordStore` class for a key-value URL, or None for an SQL URL."""
    product = product_of(url)
    if product is None:
        return None
    kind: type[RecordStore] = import_module(product.module).Store
    return kind


def sentence(error: Exception) -> str:
    """Return a store's error message as a single line for the log."""
    return (str(error) or type(error).__name__).replace("\n", " ").rstrip(".")[:300]
