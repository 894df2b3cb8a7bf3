"""The latest period in which no node attended to this table's calls, so that their BYEs may have been lost.

The times are Unix ms in the header of the dialog table. After a power cut the stored start may be too early, never too
late. A call that an outage has left unverified also says so in its record, because a later outage replaces these times.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from proxy.dialog.billing.clock_steps import (
    SteadyClock,
    decode_clock_step,
    encode_clock_step,
    read_system_clock_jump_ms,
)
from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.optional_fields import CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD
from proxy.dialog.view import DialogView
from proxy.shm import layout
from proxy.shm.dialog_table import DialogTable

_RUNNING_AT_OFFSET: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 1_536
_START_OFFSET: Final = _RUNNING_AT_OFFSET + 8
_END_OFFSET: Final = _RUNNING_AT_OFFSET + 16
_LOST_SETUPS_OFFSET: Final = _RUNNING_AT_OFFSET + 24
_PEERS_HEARD_OFFSET: Final = _RUNNING_AT_OFFSET + 32
_START_STEP_OFFSET: Final = _RUNNING_AT_OFFSET + 40  # the clock step at the start, signed
_UNVERIFIED_MARK: Final = b" unverified"  # follows the number in a call's `last_seen`
_MIN_OUTAGE_MS: Final = 10_000  # the parties retransmit through a shorter one
_TRANSACTION_TIMEOUT_MS: Final = 32_000
_VERIFICATION_MS: Final = 60_000  # to synchronise, to probe a call, and for the probe to time out


class Outage:
    """A view of the dialog table's header."""

    def __init__(self, table: DialogTable) -> None:
        self._table, self._arena = table, table.arena

    @property
    def end_ms(self) -> int:
        """When the outage ended; 0 if there has been none."""
        return self._arena.u64(_END_OFFSET)

    def is_recent(self, now_ms: int) -> bool:
        """Return True while the calls from before the outage are being verified."""
        return self.end_ms <= now_ms < self.end_ms + _VERIFICATION_MS

    def note_running(self, now_ms: int) -> None:
        """Record that this node is running. Call this every second."""
        if self._table.count:  # an idle server does not dirty the page
            self._arena.put_u64(_RUNNING_AT_OFFSET, now_ms)

    def note_peers_heard(self, heard_ms: Iterable[int], now_ms: int) -> None:
        """Record the oldest of the peers' last heartbeats, without those of peers that failed long ago."""
        if self._table.count:
            recent = (each for each in heard_ms if each > now_ms - _VERIFICATION_MS)
            self._arena.put_u64(_PEERS_HEARD_OFFSET, min(recent, default=0))

    def unattended_since_ms(self, now_ms: int) -> int:
        """Return when the node whose calls this node has just taken over was last known to run; 0 if unknown."""
        if self.is_recent(now_ms):
            return self._arena.u64(_START_OFFSET)
        heard_ms = self._arena.u64(_PEERS_HEARD_OFFSET)
        return heard_ms if heard_ms > now_ms - _VERIFICATION_MS else 0

    def on_server_start(self, now_ms: int) -> None:
        """Record the time since this node last ran as an outage, or as a step of the clock if it is negative."""
        running_at = self._arena.u64(_RUNNING_AT_OFFSET)
        if now_ms < running_at and self._table.count:
            SteadyClock(self._table).note_step_while_stopped(now_ms - running_at)
            self.note_running(now_ms)
        if 0 < running_at <= now_ms - _MIN_OUTAGE_MS:
            self.record(running_at, now_ms)
        if 0 < running_at <= now_ms - _TRANSACTION_TIMEOUT_MS:
            self.give_up_setups(now_ms - _TRANSACTION_TIMEOUT_MS)

    def on_start_without_calls(self, now_ms: int) -> None:
        """Record an outage of unknown length, because a peer may bring calls that no node has attended to."""
        if not self._table.count:
            self.record(0, now_ms)

    def note_attended_at(self, attended_ms: int) -> None:
        """Record that the latest outage did not begin before this time, unless that is after its end."""
        if attended_ms + _MIN_OUTAGE_MS <= self.end_ms:
            self.record(attended_ms, self.end_ms)

    def on_calls_adopted(self, written_ms: int, now_ms: int) -> None:
        """Record the time since another node last stored a call as the outage, in place of this node's own absence."""
        self.record(written_ms, now_ms)
        self.give_up_setups(written_ms + 1 if written_ms <= now_ms - _TRANSACTION_TIMEOUT_MS else 0)

    def record(self, attended_ms: int, now_ms: int) -> None:
        """Store that an outage ends now, and that it did not begin before `attended_ms`."""
        if attended_ms > self._arena.u64(_START_OFFSET):
            step = encode_clock_step(SteadyClock(self._table).saved_step_ms)
            self._arena.put_u64(_START_STEP_OFFSET, int.from_bytes(step, "little"))
            self._arena.put_u64(_START_OFFSET, attended_ms)
        self._arena.put_u64(_END_OFFSET, now_ms)

    def on_peer_running_since(self, started_ms: int) -> None:
        """Forget the outage if a peer ran throughout, or at the end of one of unknown length.

        The peer must receive the messages of this node's calls.
        """
        start_ms = self._arena.u64(_START_OFFSET)
        if self.end_ms and started_ms < (start_ms + _MIN_OUTAGE_MS if start_ms else self.end_ms):
            self._arena.put_u64(_END_OFFSET, 0)
            self.give_up_setups(0)

    @property
    def lost_setups_before_ms(self) -> int:
        """Unanswered calls from before this time have missed their final response or CANCEL."""
        return self._arena.u64(_LOST_SETUPS_OFFSET)

    def give_up_setups(self, created_before_ms: int) -> None:
        """Set `lost_setups_before_ms`."""
        self._arena.put_u64(_LOST_SETUPS_OFFSET, created_before_ms)

    def is_unverified(self, call: DialogView) -> bool:
        """Return True if a call began before the outage and has had no activity since."""
        if _is_marked_unverified(call):
            return True
        if call.created_ms + _MIN_OUTAGE_MS > self.end_ms:
            return False
        seen_at = call.answered_ms + self.seen_after_answer_ms(call)
        return seen_at + _MIN_OUTAGE_MS <= self.end_ms

    def seen_after_answer_ms(self, call: DialogView) -> int:
        """Return for how long a call is known to have been up: until its last ping, or until an outage began."""
        seen_ms = decode_numbers(call.last_seen, 1)[0]
        if _is_marked_unverified(call):
            return seen_ms
        return max(seen_ms, self._read_start_ms(call) - call.answered_ms)

    def _read_start_ms(self, call: DialogView) -> int:
        """Return when the outage began, by the clock as it was set when the call was answered."""
        start_ms = self._arena.u64(_START_OFFSET)
        start_step_ms = decode_clock_step(self._arena.u64(_START_STEP_OFFSET).to_bytes(8, "little"))
        answer_step_ms = read_system_clock_jump_ms(call.encoded_record, CLOCK_ADJUSTMENT_AT_CALL_ANSWER_FIELD)
        return start_ms and start_ms - start_step_ms + answer_step_ms

    def mark_unverified(self, call: DialogView) -> bool:
        """Store in an unverified call for how long it was up before this outage. Return False if nothing changes."""
        return self.is_unverified(call) and mark_unattended(call, self._read_start_ms(call))


def mark_unattended(call: DialogView, since_ms: int) -> bool:
    """Store that no node has received a call's messages since a time, or 0 if that is unknown.

    The call's next activity removes the mark. Return False if the call already has it.
    """
    if _is_marked_unverified(call):
        return False
    call.last_seen = b"%d" % max(decode_numbers(call.last_seen, 1)[0], since_ms - call.answered_ms) + _UNVERIFIED_MARK
    return True


def _is_marked_unverified(call: DialogView) -> bool:
    return call.last_seen.endswith(_UNVERIFIED_MARK)
