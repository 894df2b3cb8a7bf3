"""Where traces are sent. Nobody waits for a collector: what it does not take is lost and counted.

Tools that ask for a trace wait for a connection, and end the trace by closing it. The control panel
begins to listen only after its question.
"""

from __future__ import annotations

import errno
import os
import socket
from collections import deque
from contextlib import suppress
from typing import Final

from proxy.tracing.traces import PAGE, Trace

HELD_BYTES: Final = 4 << 20  # for a collector that is slow, or yet to be reached
TRY_S: Final = 0.1  # between two calls to somebody who has asked to be called
ASKER_S: Final = 5.0  # for which that goes on
AGAIN_S: Final = 5.0  # between two calls to the collector of the configuration
UNDER_WAY: Final = {errno.EINPROGRESS, errno.EALREADY}
CONNECTED: Final = {0, errno.EISCONN}


class Collector:
    """One trace's; `ended` says why nobody needs it any more."""

    def __init__(self, trace: Trace, kind: int = socket.SOCK_DGRAM) -> None:
        self.trace = trace
        self.lost = 0  # packets, until somebody counts them
        self.ended = ""
        self.sock: socket.socket | None = None
        if trace.collector == PAGE:  # it is enough that the tracer keeps them
            return
        host, _, port = trace.collector.partition(":")[2].rpartition(":")
        self.address = (host.strip("[]"), int(port))
        self.kind = (socket.AF_INET6 if ":" in self.address[0] else socket.AF_INET, kind)

    def send(self, packet: bytes) -> None:
        """Give it a packet, now or in a moment."""

    def attend(self, now: float) -> None:
        """See to the connection, if it has one."""

    def open(self) -> socket.socket:
        """A socket that waits for nothing."""
        sock = socket.socket(*self.kind)
        sock.setblocking(False)
        return sock

    def close(self) -> None:
        """Leave it alone."""
        if self.sock is not None:
            self.sock.close()
            self.sock = None


class DatagramCollector(Collector):
    """By UDP."""

    def __init__(self, trace: Trace) -> None:
        super().__init__(trace, socket.SOCK_DGRAM)

    def send(self, packet: bytes) -> None:
        """Send it. A refusal is about the packet before, and keeps this one from leaving."""
        for _ in range(2):
            try:
                if self.sock is None:
                    self.sock = self.open()
                    self.sock.connect(self.address)
                self.sock.send(packet)
                return
            except ConnectionRefusedError:
                self.lost += 1
                if self.trace.ends_at:
                    self.ended = "nobody listens there"
            except OSError as error:  # a full buffer, or no way there
                self.lost += 1
                if error.errno != errno.EAGAIN:  # it may not have been connected
                    self.close()
                return


class StreamCollector(Collector):
    """By TCP."""

    def __init__(self, trace: Trace, now: float) -> None:
        super().__init__(trace, socket.SOCK_STREAM)
        self.packets: deque[bytes] = deque()
        self.rest = b""  # of packets that have left in part
        self.resting = 0  # how many these are
        self.held = 0  # bytes of all that
        self.is_up = False
        self.try_at = now
        self.until = now + ASKER_S

    def send(self, packet: bytes) -> None:
        """Keep it until attend(), if there is room."""
        if self.held + len(packet) > HELD_BYTES:
            self.lost += 1
            return
        self.packets.append(packet)
        self.held += len(packet)

    def attend(self, now: float) -> None:
        """Call, write what there is, and notice when the other side hangs up."""
        try:
            if not self.is_up:
                self._call(now)
            if self.is_up:
                self._hear()
                self._write()
        except BlockingIOError:
            return
        except OSError as error:
            self._hang_up(now, error.strerror or "it has hung up")

    def _call(self, now: float) -> None:
        if now < self.try_at:
            return
        if self.sock is None:
            self.sock = self.open()
        found = self.sock.connect_ex(self.address)
        if found in CONNECTED:
            self.is_up = True
        elif found not in UNDER_WAY:
            raise OSError(found, os.strerror(found))

    def _hear(self) -> None:
        assert self.sock is not None
        with suppress(BlockingIOError):
            if not self.sock.recv(4_096):
                raise ConnectionResetError(0, "it has hung up")

    def _write(self) -> None:
        assert self.sock is not None
        while self.packets or self.rest:
            if not self.rest:
                self.rest, self.resting = b"".join(self.packets), len(self.packets)
                self.packets.clear()
            sent = self.sock.send(self.rest)
            self.rest = self.rest[sent:]
            self.held -= sent

    def _hang_up(self, now: float, why: str) -> None:
        """What it had in part it does not get; the rest waits for the next connection."""
        self.close()
        if self.rest:
            self.lost += self.resting
            self.held -= len(self.rest)
            self.rest = b""
        if self.trace.ends_at and (self.is_up or now >= self.until):
            self.ended = why
        self.is_up = False
        self.try_at = now + (TRY_S if self.trace.ends_at else AGAIN_S)


def collector_of(trace: Trace, now: float) -> Collector:
    """The way that a trace's address names."""
    if trace.collector.startswith("tcp:"):
        return StreamCollector(trace, now)
    return Collector(trace) if trace.collector == PAGE else DatagramCollector(trace)
