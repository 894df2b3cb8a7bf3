"""Senders of HEP packets to trace collectors.

Sending never blocks. A packet that cannot be sent or buffered is dropped and counted.

A tool that requests a trace listens for a connection from the tracer, and ends the trace by closing
that connection. The OpenSIPS Control Panel starts listening only after it has made its request, so
connecting is retried for a few seconds.
"""

from __future__ import annotations

import errno
import os
import socket
from collections import deque
from contextlib import suppress
from typing import Final

from proxy.tracing.traces import STATUS_PAGE_AS_TRACE_DESTINATION, Trace
from workers.runtime.watched_names import WatchedNames
from workers.settings.host_values import family_of

MAX_BUFFERED_BYTES: Final = 4 << 20  # buffer for a collector that is slow or not yet connected
_ON_DEMAND_TRACE_RECONNECT_DELAY_S: Final = 0.1  # connect retry interval for an on-demand trace
_ON_DEMAND_TRACE_CONNECT_TIMEOUT_S: Final = 5.0  # how long those retries continue
RECONNECT_INTERVAL_S: Final = 5.0  # reconnect interval for the configured collector
_CONNECT_IN_PROGRESS_ERRNOS: Final = {errno.EINPROGRESS, errno.EALREADY}
_ERRNOS_MEANING_CONNECTED: Final = {0, errno.EISCONN}


class TraceCollector:
    """Base class for the destination of a SIP trace, such as a HEP server.

    Once the trace is over, `trace_end_reason` says why.
    """

    def __init__(self, sip_trace: Trace, socket_type: int = socket.SOCK_DGRAM) -> None:
        self.sip_trace = sip_trace
        self.dropped_packet_count = 0  # dropped packets not yet added to the counter
        self.trace_end_reason = ""
        self.sock: socket.socket | None = None
        # console traces are only stored by the tracer
        if sip_trace.collector == STATUS_PAGE_AS_TRACE_DESTINATION:
            return
        host, _, port = sip_trace.collector.partition(":")[2].rpartition(":")
        self._host, self._socket_type, self._names = host.strip("[]"), socket_type, WatchedNames()
        self.address = (self._names.find_address(self._host, 0.0), int(port))  # the host is empty until it resolves

    def _update_address(self, now: float) -> bool:
        """Follow the collector's host name; return True if its address has changed."""
        previous, self.address = self.address, (self._names.find_address(self._host, now), self.address[1])
        return self.address != previous

    def send(self, packet: bytes) -> None:
        """Send or queue a HEP packet; the base class discards it."""

    def poll(self, now: float) -> None:
        """Maintain the connection and flush queued packets; the base class does nothing."""

    def _create_socket(self) -> socket.socket:
        """Create a non-blocking socket for this collector."""
        if not self.address[0]:
            raise OSError(errno.EHOSTUNREACH, f"{self._host} does not resolve")
        sock = socket.socket(family_of(self.address[0]), self._socket_type)
        sock.setblocking(False)
        return sock

    def close(self) -> None:
        """Close the collector's socket, if it is open."""
        if self.sock is not None:
            self.sock.close()
            self.sock = None


class _UdpHepCollector(TraceCollector):
    """Sends a trace's HEP packets over UDP to a collector such as Homer."""

    def __init__(self, trace: Trace) -> None:
        super().__init__(trace, socket.SOCK_DGRAM)

    def poll(self, now: float) -> None:
        """Close the socket if the collector has a new address."""
        if self._update_address(now):
            self.close()

    def send(self, packet: bytes) -> None:
        """Send a HEP packet over UDP, retrying once on ECONNREFUSED.

        That error reports the failure of the previous packet, not of this one.
        """
        for _ in range(2):
            try:
                if self.sock is None:
                    self.sock = self._create_socket()
                    self.sock.connect(self.address)
                self.sock.send(packet)
                return
            except ConnectionRefusedError:
                self.dropped_packet_count += 1
                if self.sip_trace.ends_at:
                    self.trace_end_reason = "the collector is not listening"
            except OSError as error:  # buffer full or no route
                self.dropped_packet_count += 1
                if error.errno != errno.EAGAIN:  # connect() may have failed
                    self.close()
                return


class _TcpHepCollector(TraceCollector):
    """Sends a trace's HEP packets over TCP to a collector, buffering them while it is slow."""

    def __init__(self, trace: Trace, now: float) -> None:
        super().__init__(trace, socket.SOCK_STREAM)
        self.queued_packets: deque[bytes] = deque()
        self.remainder_of_partial_write = b""  # unsent remainder of partly written packets
        self.unsent_packet_count = 0  # number of packets in that write
        self.buffered_bytes = 0  # total buffered bytes
        self.is_connected = False
        self.next_connect_at = now
        self.connect_deadline = now + _ON_DEMAND_TRACE_CONNECT_TIMEOUT_S

    def send(self, packet: bytes) -> None:
        """Queue a HEP packet until `poll()`, or drop it if the buffer is full."""
        if self.buffered_bytes + len(packet) > MAX_BUFFERED_BYTES:
            self.dropped_packet_count += 1
            return
        self.queued_packets.append(packet)
        self.buffered_bytes += len(packet)

    def poll(self, now: float) -> None:
        """Connect if needed, detect a closed connection and write the queued packets."""
        if self._update_address(now) and self.sock is not None:
            self._on_disconnect(now, "the collector's address has changed")
        try:
            if not self.is_connected:
                self._connect(now)
            if self.is_connected:
                self._check_peer_closed()
                self._write()
        except BlockingIOError:
            return
        except OSError as error:
            self._on_disconnect(now, error.strerror or "the collector closed the connection")

    def _connect(self, now: float) -> None:
        if now < self.next_connect_at:
            return
        if self.sock is None:
            self.sock = self._create_socket()
        error_code = self.sock.connect_ex(self.address)
        if error_code in _ERRNOS_MEANING_CONNECTED:
            self.is_connected = True
        elif error_code not in _CONNECT_IN_PROGRESS_ERRNOS:
            raise OSError(error_code, os.strerror(error_code))

    def _check_peer_closed(self) -> None:
        assert self.sock is not None
        with suppress(BlockingIOError):
            if not self.sock.recv(4_096):
                raise ConnectionResetError(0, "the collector closed the connection")

    def _write(self) -> None:
        assert self.sock is not None
        while self.queued_packets or self.remainder_of_partial_write:
            if not self.remainder_of_partial_write:
                self.remainder_of_partial_write, self.unsent_packet_count = (
                    b"".join(self.queued_packets),
                    len(self.queued_packets),
                )
                self.queued_packets.clear()
            sent = self.sock.send(self.remainder_of_partial_write)
            self.remainder_of_partial_write = self.remainder_of_partial_write[sent:]
            self.buffered_bytes -= sent

    def _on_disconnect(self, now: float, reason: str) -> None:
        """Handle the loss of the TCP connection to the collector.

        Packets that were partly written are dropped, and the other queued packets wait for the next
        connection. An on-demand trace ends instead, unless its first connection is still being
        attempted.
        """
        self.close()
        if self.remainder_of_partial_write:
            self.dropped_packet_count += self.unsent_packet_count
            self.buffered_bytes -= len(self.remainder_of_partial_write)
            self.remainder_of_partial_write = b""
        if self.sip_trace.ends_at and (self.is_connected or now >= self.connect_deadline):
            self.trace_end_reason = reason
        self.is_connected = False
        self.next_connect_at = now + (
            _ON_DEMAND_TRACE_RECONNECT_DELAY_S if self.sip_trace.ends_at else RECONNECT_INTERVAL_S
        )


def create_trace_collector(trace: Trace, now: float) -> TraceCollector:
    """Create the object that sends a SIP trace's HEP packets over TCP or UDP, according to the
    trace's destination. A trace that is only shown in the console gets a collector that sends
    nothing.
    """
    if trace.collector.startswith("tcp:"):
        return _TcpHepCollector(trace, now)
    return TraceCollector(trace) if trace.collector == STATUS_PAGE_AS_TRACE_DESTINATION else _UdpHepCollector(trace)
