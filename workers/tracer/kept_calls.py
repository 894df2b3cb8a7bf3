"""Redacts and stores the messages of failed calls, which the workers collect (proxy/tracing/failed_calls.py).

The calls of users and gateways have one log, and those of everybody else another, so that a scanner displaces only its
own.
"""

from __future__ import annotations

import marshal
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError
from proxy.tracing.hep import redact_media_keys, redact_secrets
from proxy.tracing.message_store import KeptCallStore, TracedMessage
from workers.tables.history_files import HOUR_MS, find_history_limit
from workers.tables.log_files import LogWriter
from workers.tables.runtime_dir import KEPT_CALL_DIRECTORIES

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

_HISTORY_BYTES_PER_KEPT_BYTE: Final = 4
_MIN_TRUSTED_BYTES: Final = 16 << 20
_UNAUTHENTICATED_BYTES: Final = 4 << 20
_MAINTENANCE_INTERVAL_S: Final = 2.0
_EXPIRED_CALLS_PER_BATCH: Final = 2_000


class KeptCallWriter:
    """The tracer's writer of both logs. Each is created with its first call."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        config = process_context.config
        self._log = process_context.log
        self._retention_ms = config.control.history_hours * HOUR_MS
        trusted_bytes = max(_MIN_TRUSTED_BYTES, find_history_limit(config) // _HISTORY_BYTES_PER_KEPT_BYTE)
        self._trusted, self._unauthenticated = (config.node.runtime_dir / name for name in KEPT_CALL_DIRECTORIES)
        self._limit_by_directory = {self._trusted: trusted_bytes, self._unauthenticated: _UNAUTHENTICATED_BYTES}
        self._writers: dict[Path, LogWriter | None] = {}  # None until the next maintenance, after an error
        self._next_maintenance_at = 0.0

    def store(self, encoded_call: bytes) -> None:
        """Store what a `FailedCallRecorder` has sent."""
        call_id, is_trusted, accounts, rows, *_ = marshal.loads(encoded_call)
        writer = self._open(self._trusted if is_trusted else self._unauthenticated)
        if writer is not None and rows:
            messages = [
                TracedMessage(at_ms * 1_000, source, destination, call_id, redact_media_keys(redact_secrets(data)))
                for at_ms, source, destination, data in rows
            ]
            KeptCallStore(writer.log).add(messages, accounts)

    def delete_expired_calls(self, now: float, wall_ms: int) -> None:
        """Erase the calls that are older than `[control] history_hours`."""
        if now < self._next_maintenance_at:
            return
        self._next_maintenance_at = now + _MAINTENANCE_INTERVAL_S
        self._writers = {directory: writer for directory, writer in self._writers.items() if writer is not None}
        for directory in self._limit_by_directory:
            if not self._retention_ms:
                shutil.rmtree(directory, ignore_errors=True)
            elif directory.exists() and (writer := self._open(directory)) is not None:
                KeptCallStore(writer.log).delete_older_than(wall_ms - self._retention_ms, _EXPIRED_CALLS_PER_BATCH)
                writer.delete_empty_segments()

    def _open(self, directory: Path) -> LogWriter | None:
        if directory not in self._writers and self._retention_ms:
            try:
                self._writers[directory] = LogWriter(directory, self._limit_by_directory[directory], self._log.warning)
            except ShmError as error:  # the previous tracer may still be writing
                self._writers[directory] = None
                self._log.warning("cannot store traced messages", reason=error)
        return self._writers.get(directory)
