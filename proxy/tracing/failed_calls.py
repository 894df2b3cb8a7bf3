"""Collects the decisive SIP messages of calls that fail, so that they have a ladder diagram without a trace.

A worker notes a message only when a branch fails or is cancelled, so a call that is simply answered costs nothing.
After the final failure response, it passes the call's messages to the tracer, which redacts and stores them.
"""

from __future__ import annotations

import marshal
from collections import OrderedDict
from collections.abc import Callable
from operator import itemgetter

from proxy.tracing.message_store import MAX_MESSAGE_BYTES

# the Unix time in ms, the listener, the host and port of the other side, True if this server has sent it, and the data
Transmission = tuple[int, int, bytes, bool, bytes]

MAX_CALLS_PER_MINUTE = 30  # in one worker, for each account or trusted address
MAX_UNAUTHENTICATED_CALLS_PER_MINUTE = 120  # in one worker, for all other callers together
_MAX_BYTES_PER_CALL = 40_000
_MAX_MESSAGES_PER_CALL = 64
_MAX_PENDING_BYTES = 8 << 20
_MAX_REMEMBERED_CALLS = 4_096
_MINUTE_MS = 60_000


class FailedCallRecorder:
    """One worker's collector. `send` passes a result of `marshal` to the tracer: see `workers/tracer/kept_calls.py`."""

    def __init__(self, send: Callable[[bytes], object], find_listener: Callable[[int], bytes]) -> None:
        self._send = send
        self._find_listener = find_listener  # returns a listener's host and port
        # The oldest entries are dropped, such as those of calls that another branch has answered.
        self._pending: OrderedDict[bytes, list[Transmission]] = OrderedDict()
        self._pending_bytes = 0
        self._kept: OrderedDict[bytes, tuple[bool, tuple[bytes, ...]]] = OrderedDict()
        self._minute = 0
        self._calls_by_sender: dict[bytes, int] = {}

    def note(self, call_id: bytes, message: Transmission) -> None:
        """Remember a message of a call that has no final response yet."""
        messages = self._pending.setdefault(call_id, [])
        if len(messages) < _MAX_MESSAGES_PER_CALL:
            messages.append(message)
            self._pending_bytes += len(message[4])
        while self._pending_bytes > _MAX_PENDING_BYTES or len(self._pending) > _MAX_REMEMBERED_CALLS:
            self.pop_messages(next(iter(self._pending)))

    def note_late(self, call_id: bytes, message: Transmission) -> None:
        """Add a message to a call that has failed already, such as the 487 after a ring timeout."""
        if call_id in self._kept:
            self._send_messages(call_id, [message])

    def pop_messages(self, call_id: bytes) -> list[Transmission]:
        """Remove and return the messages that were noted for a call."""
        messages = self._pending.pop(call_id, [])
        for message in messages:
            self._pending_bytes -= len(message[4])
        return messages

    def admit(self, sender: bytes, wall_ms: int) -> bool:
        """Count a failed call of an account or a trusted address, or for b"" of anybody else. False means too many."""
        if wall_ms // _MINUTE_MS != self._minute:
            self._minute = wall_ms // _MINUTE_MS
            self._calls_by_sender.clear()
        count = self._calls_by_sender[sender] = self._calls_by_sender.get(sender, 0) + 1
        return count <= (MAX_CALLS_PER_MINUTE if sender else MAX_UNAUTHENTICATED_CALLS_PER_MINUTE)

    def keep(self, call_id: bytes, is_trusted: bool, accounts: tuple[bytes, ...], messages: list[Transmission]) -> None:
        """Store a failed call's messages. Of too many, the first ones and the last one are kept."""
        self._kept[call_id] = is_trusted, accounts
        if len(self._kept) > _MAX_REMEMBERED_CALLS:
            self._kept.popitem(last=False)
        self._send_messages(call_id, sorted(dict.fromkeys(messages), key=itemgetter(0)))

    def _send_messages(self, call_id: bytes, messages: list[Transmission]) -> None:
        rows, size = [], 0
        for at_ms, listener, remote, is_sent, data in messages:
            if size > _MAX_BYTES_PER_CALL and data is not messages[-1][4]:
                continue
            local, data = self._find_listener(listener), data[:MAX_MESSAGE_BYTES]
            rows.append((at_ms, local, remote, data) if is_sent else (at_ms, remote, local, data))
            size += len(data)
        self._send(marshal.dumps((call_id, *self._kept[call_id], rows)))
