"""Trace collectors. Sending never blocks: packets not accepted are dropped and counted.

Tools that request a trace wait for a connection and end the trace by closing it. The control panel
only starts listening after it has made its request.
"""

from __future__ import annotations

import errno
import os
import socket
from collections import deque
from contextlib import suppress
from typing import Final

from proxy.tracing.traces import PAGE, Trace

HELD_BYTES: Final = 4 << 20  # buffer for a collector that is slow or not yet connected
TRY_S: Final = 0.1  # connect retry interval for an on-demand trace
ASKER_S: Final = 5.0  # how long those retries continue
AGAIN_S: Final = 5.0  # reconnect interval for the configured collector
UNDER_WAY: Final = {errno.EINPROGRESS, errno.EALREADY}
CONNECTED: Final = {0, errno.EISCONN}


class Collector:
    """Destination of one trace; `ended` holds the reason once the trace is over."""

    def __init__(self, trace: Trace, kind: int = socket.SOCK_DGRAM) -> None:
        self.trace = trace
        self.lost = 0  # dropped packets not yet added to the counter
        self.ended = ""
        self.sock: socket.socket | None = None
        if trace.collector == PAGE:  # status page traces are only stored by the tracer
            return
        host, _, port = trace.collector.partition(":")[2].rpartition(":")
        self.address = (host.strip("[]"), int(port))
        self.kind = (socket.AF_INET6 if ":" in self.address[0] else socket.AF_INET, kind)

    def send(self, packet: bytes) -> None:
        """Send or queue a HEP packet; the base class discards it."""

    def attend(self, now: float) -> None:
        """Maintain the connection and flush queued packets; the base class does nothing."""

    def open(self) -> socket.socket:
        """Create a non-blocking socket for this collector."""
        sock = socket.socket(*self.kind)
        sock.setblocking(False)
        return sock

    def close(self) -> None:
        """Close the collector's socket, if it is open."""
        if self.sock is not None:
            self.sock.close()
            self.sock = None


class DatagramCollector(Collector):
    """Trace collector that receives HEP packets over UDP."""

    def __init__(self, trace: Trace) -> None:
        super().__init__(trace, socket.SOCK_DGRAM)

    def send(self, packet: bytes) -> None:
        """Send a HEP packet, retrying once on ECONNREFUSED, which concerns the previous packet."""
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
                    self.ended = "the collector is not listening"
            except OSError as error:  # buffer full or no route
                self.lost += 1
                if error.errno != errno.EAGAIN:  # connect() may have failed
                    self.close()
                return


class StreamCollector(Collector):
    """Trace collector that receives HEP packets over TCP."""

    def __init__(self, trace: Trace, now: float) -> None:
        super().__init__(trace, socket.SOCK_STREAM)
        self.packets: deque[bytes] = deque()
        self.rest = b""  # unsent remainder of partly written packets
        self.resting = 0  # number of packets in that write
        self.held = 0  # total buffered bytes
        self.is_up = False
        self.try_at = now
        self.until = now + ASKER_S

    def send(self, packet: bytes) -> None:
        """Queue a HEP packet until `attend()`, or drop it if the buffer is full."""
        if self.held + len(packet) > HELD_BYTES:
            self.lost += 1
            return
        self.packets.append(packet)
        self.held += len(packet)

    def attend(self, now: float) -> None:
        """Connect if needed, detect a closed connection and write the queued packets."""
        try:
            if not self.is_up:
                self._call(now)
            if self.is_up:
                self._hear()
                self._write()
        except BlockingIOError:
            return
        except OSError as error:
            self._hang_up(now, error.strerror or "the collector closed the connection")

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
                raise ConnectionResetError(0, "the collector closed the connection")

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
        """Handle a lost connection: drop partly sent packets, keep the rest for the next one."""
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
    """Create the collector that matches a trace's address: TCP, UDP or the status page."""
    if trace.collector.startswith("tcp:"):
        return StreamCollector(trace, now)
    return Collector(trace) if trace.collector == PAGE else DatagramCollector(trace)
