"""Stores recently traced SIP messages for the console."""

from __future__ import annotations

from typing import Final

from proxy.errors import ShmError, ShmUnavailable
from proxy.sip.address import address_from_sockaddr
from proxy.sip.scanner import find_call_id_offsets
from proxy.tracing.message_store import TracedMessage, TracedMessageStore
from workers.runtime.child import ChildProcessContext
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE

_TRACE_FILE_BYTES: Final = 16 << 20
_MESSAGE_EXPIRY_CHECK_INTERVAL_S: Final = 10.0  # interval between expiry checks
_EXPIRED_MESSAGES_PER_BATCH: Final = 1_000
_HOUR_US: Final = 3_600_000_000


class TracedMessageRecorder:
    """Stores traced SIP messages in a file, from which the console shows them.

    The file is created on first use, and messages are kept for `[control] history_hours`.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self._process_context = process_context
        self._trace_file_path = process_context.config.node.runtime_dir / TRACED_MESSAGES_FILE
        self._file: TracedMessageStore | None = None
        self._next_expiry_check_at = 0.0
        self._has_file_error = False
        if self._trace_file_path.exists():
            self._open_trace_file()

    def store_message(self, source: bytes, destination: bytes, at_us: int, message: bytes) -> None:
        """Store a traced message with its source and destination sockaddrs."""
        if self._process_context.config.control.history_hours == 0:
            return
        if self._file is None and not self._has_file_error:
            self._open_trace_file()
        offsets = find_call_id_offsets(message)
        if self._file is None or offsets <= 0:
            return
        source_hostport, destination_hostport = (
            address_from_sockaddr(source).hostport,
            address_from_sockaddr(destination).hostport,
        )
        call_id = message[offsets >> 16 : offsets & 0xFFFF]
        self._file.store(TracedMessage(at_us, source_hostport, destination_hostport, call_id, message))

    def delete_expired_messages(self, now: float, wall_s: int) -> None:
        """Remove the stored messages that are older than `[control] history_hours`."""
        if now < self._next_expiry_check_at:
            return
        self._next_expiry_check_at = now + _MESSAGE_EXPIRY_CHECK_INTERVAL_S
        self._has_file_error = False
        hours = self._process_context.config.control.history_hours
        if self._file is not None and hours == 0:
            self._file.close()
            self._file = None
            self._trace_file_path.unlink(missing_ok=True)
        elif self._file is not None:
            self._file.delete_older_than(wall_s * 1_000_000 - hours * _HOUR_US, _EXPIRED_MESSAGES_PER_BATCH)

    def _open_trace_file(self) -> None:
        try:
            if not self._trace_file_path.exists():
                TracedMessageStore.create(str(self._trace_file_path), _TRACE_FILE_BYTES).close()
            self._file = TracedMessageStore.open_exclusive(str(self._trace_file_path))
        except (ShmError, OSError) as error:
            self._has_file_error = True
            self._process_context.log.warning("cannot store traced messages", reason=error)
            # ShmUnavailable: a previous tracer still owns the file
            if not isinstance(error, ShmUnavailable):
                self._trace_file_path.unlink(missing_ok=True)
