"""Keeps call durations correct when the system clock is adjusted (stepped) during a call.

The *steady clock* is the monotonic clock plus a base that is stored in the dialog table. It starts
equal to the wall clock, and the nodes of a cluster keep their steady clocks aligned. The *clock
step* is the wall clock minus the steady clock, which is 0 until the wall clock is set.

A dialog record holds wall clock times. Beside each of them it stores the clock step of that
moment, unless that is 0. Durations are differences of steady times.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from proxy.dialog.encoding.fields import read_optional_field_value
from proxy.shm import layout
from proxy.shm.dialog_table import DialogTable

# Header fields of the dialog table: the steady clock's base (0 if unset), and the last clock step.
HEADER_OFFSET_OF_STEADY_CLOCK_BASE: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 128
_HEADER_OFFSET_OF_LAST_CLOCK_STEP: Final = layout.FILE_SPECIFIC_HEADER_OFFSET + 136
# a smaller difference may come from reading the clocks one after the other
MIN_CLOCK_STEP_MS: Final = 100
_U64_MODULUS: Final = 1 << 64


@lru_cache(maxsize=8)  # after a step, every call stores it three times
def encode_clock_step(step_ms: int) -> bytes:
    """Serialize a clock step (how far the system clock was adjusted, in ms) for a dialog record."""
    return step_ms.to_bytes(8, "little", signed=True)


def decode_clock_step(value: bytes) -> int:
    """Parse a clock step (how far the system clock was adjusted, in ms); an empty value gives 0."""
    return int.from_bytes(value[:8], "little", signed=True)


def read_system_clock_jump_ms(encoded_dialog: bytes, field_name: bytes) -> int:
    """Return the system clock adjustment in ms that a dialog record stores in the field `field_name`."""
    return decode_clock_step(read_optional_field_value(encoded_dialog, field_name))


class SteadyClock:
    """A clock for call durations that is unaffected by adjustments of the system clock.

    It is the monotonic clock plus a base, which is stored in the dialog table. Times are in ms.
    """

    def __init__(self, table: DialogTable) -> None:
        self._header_memory = table.arena

    @property
    def offset_from_monotonic_ms(self) -> int:
        """The number of ms to add to the monotonic clock to get this clock's time. It is 0 until
        `start` has been called.
        """
        return self._read_header_word(HEADER_OFFSET_OF_STEADY_CLOCK_BASE)

    @property
    def saved_step_ms(self) -> int:
        """The clock step as of the last `save_system_clock_adjustment`."""
        return self._read_header_word(_HEADER_OFFSET_OF_LAST_CLOCK_STEP)

    def note_step_while_stopped(self, step_ms: int) -> None:
        """Add a step that the system clock has made while the server was stopped. Call this before `start`."""
        self._write_header_word(_HEADER_OFFSET_OF_LAST_CLOCK_STEP, self.saved_step_ms + step_ms)

    def start(self, wall_ms: int, monotonic_ms: int) -> None:
        """Start this clock, which measures call durations, when the server starts.

        The clock is set to the wall clock time minus the system clock adjustments that were saved
        earlier. The durations of calls that span a reboot thus stay correct.
        """
        self._write_header_word(
            HEADER_OFFSET_OF_STEADY_CLOCK_BASE,
            max(1, wall_ms - monotonic_ms - self._read_header_word(_HEADER_OFFSET_OF_LAST_CLOCK_STEP)),
        )

    def save_system_clock_adjustment(self, wall_ms: int, monotonic_ms: int) -> None:
        """Save the total of all system clock adjustments (such as NTP steps) in the dialog table.

        `start` reads it after a restart, so that call durations still exclude these adjustments. If
        this clock is not running yet, as after an in-place upgrade, it is started instead.
        """
        if self._read_header_word(HEADER_OFFSET_OF_STEADY_CLOCK_BASE):
            self._write_header_word(_HEADER_OFFSET_OF_LAST_CLOCK_STEP, self.clock_step_ms(wall_ms, monotonic_ms))
        else:
            self.start(wall_ms, monotonic_ms)

    def clock_step_ms(self, wall_ms: int, monotonic_ms: int) -> int:
        """Return by how many ms the system clock has been adjusted in total. That is the wall clock
        time minus the time of this clock, which ignores adjustments.
        """
        base = self._read_header_word(HEADER_OFFSET_OF_STEADY_CLOCK_BASE)
        step = wall_ms - monotonic_ms - base
        return step if base and abs(step) >= MIN_CLOCK_STEP_MS else 0

    def advance_to_match_peer_node(self, difference_ms: int) -> None:
        """Move this clock forward by `difference_ms` ms, to align it with that of another cluster node."""
        if base := self._read_header_word(HEADER_OFFSET_OF_STEADY_CLOCK_BASE):
            self._write_header_word(HEADER_OFFSET_OF_STEADY_CLOCK_BASE, max(1, base + difference_ms))

    def _read_header_word(self, offset: int) -> int:
        word: int = self._header_memory.u64(offset)
        return word - _U64_MODULUS if word >= _U64_MODULUS // 2 else word

    def _write_header_word(self, offset: int, value: int) -> None:
        if value != self._read_header_word(offset):  # an idle server does not dirty the page
            self._header_memory.put_u64(offset, value % _U64_MODULUS)
