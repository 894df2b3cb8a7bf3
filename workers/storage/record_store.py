"""The interface of a key-value store for registrations: AoR documents and a change feed.

A backend is one module with one `KeyValueLocationStore` subclass (see redis_store.py) and an entry
in `KEY_VALUE_BACKENDS`. Its methods raise one of its `unavailable_exceptions` when the store is
unavailable. The error handling is here, shared by all backends.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple, TypeVar

from sqlalchemy.engine import make_url

from proxy.limits.counters import REDIS_SLOW_QUERIES, REDIS_TOTAL_QUERIES
from proxy.shm.process_table import Counters
from proxy.storage.backends import backend_for_url
from workers.runtime.logs import Log
from workers.storage.circuit_breaker import DatabaseUnavailable, MonitoredDatabase
from workers.storage.database import SLOW_QUERY_S, redact_url
from workers.storage.documents import LocationDocument

CONNECT_TIMEOUT_S: Final = 2
# below [workers] hang_seconds, so a hung store does not get the process killed
STORE_OPERATION_TIMEOUT_S: Final = 4

ResultT = TypeVar("ResultT")


class ConditionalDocumentWrite(NamedTuple):
    """A compare-and-set write of one AoR's registrations to the key-value store.

    The registrations are stored as one JSON document. The write succeeds only if the stored
    document has the version `expected_version`. If `expected_version` is b"", it succeeds only if
    the AoR has no document yet.
    """

    aor: bytes
    expected_version: bytes
    document: LocationDocument


class ChangeFeedBatch(NamedTuple):
    """A batch from a key-value store's change feed, the log of which AoRs were written.

    It holds the new document version of each AoR and the position at which to continue reading.
    `has_no_gaps` is False if the store has already discarded some of the changes.
    """

    versions_by_aor: dict[bytes, bytes]
    next_read_position: str
    has_no_gaps: bool


class KeyValueLocationStore(MonitoredDatabase, ABC):
    """Base class for a key-value server, or a proxy for several, that holds registrations.

    `possible_data_loss_count` increases whenever the server may have lost data.
    """

    unavailable_exceptions: tuple[type[Exception], ...]

    def __init__(self, url: str, log: Log) -> None:
        super().__init__(redact_url(make_url(url)), log)
        self.url = url
        self.possible_data_loss_count = 0
        self.counters: Counters | None = None  # the calling process's statistics
        self._server_run_id = ""
        self._is_connected = False

    # -- Implemented by each backend -------------------------------------------------------------

    @abstractmethod
    def connect(self) -> str:
        """Open the connection and return an ID that changes when the key-value server restarts.

        Raise one of `unavailable_exceptions` if the server does not accept writes, for example
        because it is a replica.
        """

    @abstractmethod
    def disconnect(self) -> None:
        """Close the connection, whatever its state."""

    @abstractmethod
    def compare_and_set(self, changes: Sequence[ConditionalDocumentWrite]) -> dict[bytes, bytes]:
        """Write the registrations of several AoRs, unless another node has changed them meanwhile.

        Each AoR is one JSON document, which is written only if the stored version is the expected
        one. Return the stored document of each AoR that was not written, with b"" for a missing
        one.
        """

    @abstractmethod
    def read_location_documents(self, aors: Sequence[bytes]) -> list[bytes]:
        """Return the stored registrations of each AoR as a JSON document, or b"" if it has none."""

    @abstractmethod
    def scan_aors(self, cursor: str) -> tuple[list[bytes], str]:
        """Return the next batch of AoRs and the next cursor. A scan starts and ends with "".

        A full scan returns every AoR at least once.
        """

    @abstractmethod
    def change_feed_end_position(self) -> str:
        """Return the position of the newest entry in the store's log of written AoRs."""

    @abstractmethod
    def last_write_time(self) -> int:
        """Return the time of the last registration write, by the key-value server's clock, or 0 if there was none."""

    @abstractmethod
    def read_change_feed(self, feed_position: str) -> ChangeFeedBatch:
        """Return the next batch of entries after `feed_position` from the store's change feed, the
        log of which AoRs were written.
        """

    @classmethod
    @abstractmethod
    def find_unsafe_server_settings(cls, url: str) -> list[str]:
        """Return a message for each server setting that is unsafe for registrations."""

    # -- Shared by all backends ------------------------------------------------------------------

    def run_operation(self, operation: Callable[..., ResultT], *values: Any) -> ResultT:
        """Call `operation(*values)`, where `operation` is a method of this store. Connect first if needed.

        Raise `DatabaseUnavailable` on failure.

        If the connection was closed while idle, the call is retried on a new connection. This is
        safe for writes, because they are compare-and-set. If the first attempt was applied, it
        changed the stored version, so the retry changes nothing.
        """
        if not self.is_available():
            raise DatabaseUnavailable(self.last_error)
        while True:
            was_connected, started_at = self._is_connected, time.monotonic()
            try:
                if not was_connected:
                    self._connect()
                result = operation(*values)
                self._count_query(time.monotonic() - started_at)
            except self.unavailable_exceptions as error:
                self.last_error = format_store_error(error)
                if was_connected and time.monotonic() < started_at + CONNECT_TIMEOUT_S:
                    self.drop_connection()
                    continue
                self.on_failure(operation == self.compare_and_set)
                raise DatabaseUnavailable(self.last_error) from None
            self.on_success(operation == self.compare_and_set)
            return result

    def _count_query(self, duration_s: float) -> None:
        if self.counters is not None:
            self.counters.add(REDIS_TOTAL_QUERIES)
            self.counters.add(REDIS_SLOW_QUERIES, duration_s > SLOW_QUERY_S)

    def _connect(self) -> None:
        run_id = self.connect()
        self._is_connected = True
        if run_id != self._server_run_id:
            self._server_run_id = run_id
            self.possible_data_loss_count += 1

    def on_failure(self, is_write: bool = False) -> None:
        """Record a failed operation on the key-value store and mark the store as down.

        The server's remembered ID is discarded, because another server with different data may take
        its place before the next connection.
        """
        super().on_failure(is_write)
        self._server_run_id = ""

    def drop_connection(self) -> None:
        """Close the connection. The next call opens a new one."""
        self._is_connected = False
        self.disconnect()


def store_class_for_url(url: str) -> type[KeyValueLocationStore] | None:
    """Return the `KeyValueLocationStore` class for a key-value URL, or None for an SQL URL."""
    backend = backend_for_url(url)
    if backend is None:
        return None
    kind: type[KeyValueLocationStore] = import_module(backend.backend_module_name).Store
    return kind


def format_store_error(error: Exception) -> str:
    """Return a store's error message as a single line for the log."""
    return (str(error) or type(error).__name__).replace("\n", " ").rstrip(".")[:300]
