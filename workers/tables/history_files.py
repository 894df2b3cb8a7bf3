"""Opens the event history, and takes over the events of release 1.4, which stored them in one ring."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError, ShmUnavailable
from proxy.shm.event_file import EventRingFile
from proxy.shm.event_ring import EventRing
from proxy.shm.history import CallAndRegistrationHistory, HistoryEvent
from proxy.shm.layout import FILE_SPECIFIC_HEADER_OFFSET
from workers.tables.log_files import MIN_LOG_BYTES, LogWriter, open_log
from workers.tables.runtime_dir import EVENT_HISTORY_DIRECTORY, RELEASED_HISTORY_FILE

if TYPE_CHECKING:
    from workers.settings.sections import Config

HOUR_MS: Final = 3_600_000
_BYTES_PER_DIALOG_HOUR: Final = 20 * 512  # calls of three minutes, with their media statistics
_BYTES_PER_PHONE_HOUR: Final = 32  # four events per day
_IMPORTED_UNTIL_OFFSET: Final = FILE_SPECIFIC_HEADER_OFFSET + 128  # a word of the ring's header that 1.4 does not use
_ROLLBACK_PERIOD_S: Final = 600.0  # for which a failed upgrade still finds the ring
_EVENTS_PER_HEARTBEAT: Final = 10_000


def find_history_limit(config: Config) -> int:
    """Return the bytes to which the history may grow."""
    dialogs = config.dialog.capacity if config.dialog.enabled else 0
    hourly_bytes = dialogs * _BYTES_PER_DIALOG_HOUR + config.location.capacity * _BYTES_PER_PHONE_HOUR
    return max(MIN_LOG_BYTES, config.control.history_bytes or hourly_bytes * config.control.history_hours)


def open_history(config: Config) -> CallAndRegistrationHistory:
    """Return the history as it is now, for reading and erasing. It is empty if it is disabled."""
    return CallAndRegistrationHistory(open_log(config.node.runtime_dir / EVENT_HISTORY_DIRECTORY))


class HistoryFiles:
    """The history's files, as their only writer manages them."""

    def __init__(self, config: Config, log_warning: Callable[..., None], heartbeat: Callable[[], object]) -> None:
        self._directory = config.node.runtime_dir / EVENT_HISTORY_DIRECTORY
        self._ring_path = config.node.runtime_dir / RELEASED_HISTORY_FILE
        self._limit_bytes = find_history_limit(config)
        self._log_warning = log_warning
        self._heartbeat = heartbeat
        self._writer: LogWriter | None = None
        self._ring_expires_at: float | None = None

    def open_for_writing(self, now: float) -> CallAndRegistrationHistory:
        """Return the history. Raise ShmError while another process writes it, or if there is no room."""
        ring = self._open_ring()
        self._writer = LogWriter(self._directory, self._limit_bytes, self._log_warning)
        history = CallAndRegistrationHistory(self._writer.log)
        if ring is not None:
            self._import_events(ring, history)
            ring.arena.close()
            self._ring_expires_at = now + _ROLLBACK_PERIOD_S
        return history

    def delete_unused_files(self, now: float) -> None:
        """Delete the files whose events have expired or have been taken over."""
        if self._writer is not None:
            self._writer.delete_empty_segments()
        if self._ring_expires_at is not None and now >= self._ring_expires_at:
            self._ring_expires_at = None
            self._ring_path.unlink(missing_ok=True)

    def delete(self) -> None:
        """Delete the whole history."""
        self._ring_path.unlink(missing_ok=True)
        shutil.rmtree(self._directory, ignore_errors=True)

    def _open_ring(self) -> EventRing | None:
        if not self._ring_path.exists():
            return None
        try:
            return EventRingFile.open_exclusive(str(self._ring_path)).ring_buffer
        except ShmUnavailable:
            raise
        except ShmError as error:
            self._log_warning("damaged log segment deleted", reason=error)
            self._ring_path.unlink()
            return None

    def _import_events(self, ring: EventRing, history: CallAndRegistrationHistory) -> None:
        """Copy the ring's events, except those that an earlier start has copied."""
        last_imported, count = ring.arena.u64(_IMPORTED_UNTIL_OFFSET), 0
        position = (
            ring.position_of_next_event(last_imported) if ring.has_event(last_imported) else ring.oldest_position()
        )
        while position:
            with suppress(ShmError):
                history.append(HistoryEvent.decode(ring.read_event_body(position)))
            ring.arena.put_u64(_IMPORTED_UNTIL_OFFSET, position)
            position, count = ring.position_of_next_event(position), count + 1
            if count % _EVENTS_PER_HEARTBEAT == 0:
                self._heartbeat()
