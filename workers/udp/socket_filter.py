"""REGISTERs that nobody has time to refuse are dropped by the kernel, before they cost a turn.

To read a datagram and throw it away costs a quarter of what it takes to serve it, so a worker that
is offered twice what it can do would spend a third of its time on that. A socket filter (classic
BPF, which needs no privilege) draws from the same bytes as the shedder does, and drops the very
same requests. Only REGISTER: it is in no dialog, and can be told by its first bytes.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from proxy.limits.counters import SHED_UNREAD
from proxy.limits.overload import DRAWN_BYTES, FACTOR, REFRESH, Shedder
from proxy.shm.process_table import Counters
from workers.system import bpf

if TYPE_CHECKING:
    from workers.runtime.logs import Log
    from workers.udp.datagrams import DatagramSocket

WHOLE: Final = 0xFFFFFFFF
PAYLOAD: Final = 8  # behind the UDP header
WORDS: Final = tuple(map(bpf.word, (b"REGI", b"STER")))
INTERVAL_S: Final = 0.1
WORTH_IT: Final = 1_024  # of 65,536: for less the filter costs more than it saves


def program(salt: int, below: int) -> list[bpf.Instruction]:
    """A filter that drops REGISTERs which draw less than `below`, and nothing else.

    A short one is let through: it draws from fewer bytes.
    """
    accept = (bpf.RETURN, 0, 0, WHOLE)
    code: list[bpf.Instruction] = [
        (bpf.LOAD_LENGTH, 0, 0, 0),
        (bpf.JUMP_IF_AT_LEAST, 1, 0, PAYLOAD + DRAWN_BYTES),
        accept,
    ]
    for place, part in enumerate(WORDS):
        code += [(bpf.LOAD, 0, 0, PAYLOAD + 4 * place), (bpf.JUMP_IF_EQUAL, 1, 0, part), accept]
    code.append((bpf.SET_INDEX, 0, 0, salt))
    for at in range(PAYLOAD, PAYLOAD + DRAWN_BYTES, 4):
        code += [
            (bpf.LOAD, 0, 0, at),
            (bpf.XOR_INDEX, 0, 0, 0),
            (bpf.MULTIPLY, 0, 0, FACTOR),
            (bpf.TO_INDEX, 0, 0, 0),
            (bpf.SHIFT_RIGHT, 0, 0, 15),
            (bpf.XOR_INDEX, 0, 0, 0),
            (bpf.TO_INDEX, 0, 0, 0),
        ]
    code += [
        (bpf.SHIFT_RIGHT, 0, 0, 16),
        (bpf.JUMP_IF_AT_LEAST, 0, 1, below),
        accept,
        (bpf.RETURN, 0, 0, 0),
    ]
    return code


def attach(fd: int, code: Sequence[bpf.Instruction]) -> None:
    """Give a socket this filter instead of the one it has.

    The old one goes first: one has 11 KB, and Linux before 6.7 lets a socket have 20 KB of options.
    """
    detach(fd)
    bpf.attach_program(fd, bpf.SO_ATTACH_FILTER, code)


def detach(fd: int) -> None:
    """Let a socket have everything that comes."""
    try:
        bpf.set_option(fd, bpf.SO_DETACH_FILTER, 0)
    except OSError as error:
        if error.errno != errno.ENOENT:  # there is none
            raise


class SocketFilter:
    """The filters of the sockets that a worker reads, as its shedder wants them.

    One that has handed its sockets over has no more say: whoever reads them sees to their filters.
    """

    def __init__(
        self,
        shedder: Shedder,
        reading: Callable[[], Sequence[DatagramSocket]],
        counters: Counters,
        log: Log,
    ) -> None:
        self._shedder = shedder
        self._counters = counters
        self._log = log
        self._reading = reading
        self._looked_at = 0.0
        self._below = 0  # of the filters in place
        self._drops = 0
        self._calmed: Sequence[DatagramSocket] = ()  # these have no filters
        self.calm()

    def follow(self, now: float) -> None:
        """Under pressure: bring the filters up to date, and count what they have dropped."""
        if now < self._looked_at + INTERVAL_S:
            return
        self._looked_at = now
        self._count()
        shedder = self._shedder
        below = int(shedder.threshold(REFRESH) * shedder.silent)
        if below < WORTH_IT:
            if self._below or self._reading() is not self._calmed:
                self.calm()
        elif abs(below - self._below) >= WORTH_IT:
            self._put(below)

    def calm(self) -> None:
        """No filters, also none that somebody left who used these sockets before."""
        self._count()
        self._below = 0
        self._calmed = self._reading()
        for each in self._calmed:
            detach(each.fd)

    def _put(self, below: int) -> None:
        if not self._below:
            self._drops = self._dropped()
        self._below = below
        code = program(self._shedder.salt, below)
        try:
            for each in self._reading():
                attach(each.fd, code)
        except OSError as error:  # the worker drops them itself, as far as it has the time
            self._log.warning("overload filter refused", reason=error)

    def _count(self) -> None:
        if self._below:
            before, self._drops = self._drops, self._dropped()
            unread = max(self._drops - before, 0)  # it may read fewer sockets than before
            self._shedder.unread(unread)
            self._counters.add(SHED_UNREAD, unread)

    def _dropped(self) -> int:
        return sum(each.drops() for each in self._reading())
