"""What a key-value store does for registrations: a document for each AoR, and who wrote last.

A product is one file with one subclass of RecordStore, see redis_store.py, and a line in
proxy/storage/backends.py. Its methods raise `errors` when the store cannot be asked; what follows
from that is decided here, for all products.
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
LONGEST_CALL_S: Final = 4  # below [workers] hang_seconds, so that a silent server costs no process

Result = TypeVar("Result")


class Replacement(NamedTuple):
    """A document that takes the place of the one with the version `before` (b"": of none)."""

    aor: bytes
    before: bytes
    document: Document


class News(NamedTuple):
    """Who has been written to since the last time, with the versions, and the place up to there.

    `has_all` is False when the store has forgotten some of it.
    """

    versions: dict[bytes, bytes]
    place: str
    has_all: bool


class RecordStore(Reachable, ABC):
    """One server, or one that stands for many. `lives` rises when it may have lost something."""

    errors: tuple[type[Exception], ...]

    def __init__(self, url: str, log: Log) -> None:
        super().__init__(shown(make_url(url)), log)
        self.url = url
        self.lives = 0
        self.counters: Counters | None = None  # of the process that asks
        self._life = ""
        self._is_connected = False

    # -- what a product does ---------------------------------------------------------------------

    @abstractmethod
    def connect(self) -> str:
        """Make the one connection; which life of which server it leads to.

        Raises one of `errors` for a server that takes no changes, such as a replica.
        """

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connection, in whatever state it is."""

    @abstractmethod
    def replace(self, changes: Sequence[Replacement]) -> dict[bytes, bytes]:
        """Write each document unless another version is there; those that are, b"" for none."""

    @abstractmethod
    def read(self, aors: Sequence[bytes]) -> list[bytes]:
        """The document of each AoR, b"" for none."""

    @abstractmethod
    def scan(self, cursor: str) -> tuple[list[bytes], str]:
        """Some AoRs, each at least once in a whole turn; it begins and ends with the cursor ""."""

    @abstractmethod
    def place(self) -> str:
        """Where news begin now."""

    @abstractmethod
    def written_at(self) -> int:
        """When somebody wrote last, by the store's clock; 0 for never."""

    @abstractmethod
    def news(self, place: str) -> News:
        """What has been written since."""

    @classmethod
    @abstractmethod
    def faults(cls, url: str) -> list[str]:
        """Sentences about what makes a server unfit to keep registrations."""

    # -- what all have in common -----------------------------------------------------------------

    def ask(self, work: Callable[..., Result], *values: Any) -> Result:
        """Do one of the above; Unavailable when that cannot be.

        It is done again on a new connection if ours was closed while nobody used it: whatever it
        writes is written once, for the version has changed then.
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
        """As said; others may have been put in its place meanwhile."""
        super().went_away(changing)
        self._life = ""

    def drop_connection(self) -> None:
        """Close it."""
        self._is_connected = False
        self.disconnect()


def kind_of_store(url: str) -> type[RecordStore] | None:
    """What speaks to the key-value store that a URL leads to; None for SQL."""
    product = product_of(url)
    if product is None:
        return None
    kind: type[RecordStore] = import_module(product.module).Store
    return kind


def sentence(error: Exception) -> str:
    """An error for the log: the store's own words, on one line."""
    return (str(error) or type(error).__name__).replace("\n", " ").rstrip(".")[:300]
