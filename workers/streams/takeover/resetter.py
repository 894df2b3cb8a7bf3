"""Probes the lost connections when a sharing tag becomes active."""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Container
from typing import Final

from proxy.limits import counters
from workers.runtime.child import ChildProcessContext
from workers.streams.takeover.ack_probes import AckProber
from workers.streams.takeover.lost_connections import InboundConnection, LostConnectionScan
from workers.streams.takeover.schedule import ProbeSchedule
from workers.system.kernel_sockets import is_local_address
from workers.system.listener_handover import shared_port

_ACCEPT_QUEUE_IN_TCP_INFO: Final = struct.Struct("24xI")  # a listener reports it as tcpi_unacked


class ConnectionResetter:
    """The part of a streams process that acts on a takeover. `open_peers` has the addresses of its connections."""

    def __init__(self, context: ChildProcessContext, open_peers: Container[bytes]) -> None:
        assert context.stream_tables is not None
        self._context, self._streams = context, context.stream_tables
        self._counters = context.tables.process_table.counters(context.process_table_row)
        self._tags = [name.encode() for name in context.config.cluster.sharing_tag_names]
        self._ack_prober = AckProber(context, open_peers) if self._tags else None
        self._activations: set[tuple[bytes, int]] = set()
        self._schedule: ProbeSchedule[InboundConnection] | None = None

    def tick(self, now: float, wall_s: int, is_first_process: bool) -> None:
        """Send the probes that are due. Only the first of the streams processes does so."""
        if self._ack_prober is not None:
            self._ack_prober.tick(now, wall_s)
        activations = self._read_activations() if is_first_process else set()
        if activations != self._activations:
            is_needed = bool(activations - self._activations or (activations and self._schedule))
            self._activations, self._schedule = activations, self._start(now, wall_s) if is_needed else None
        if self._schedule is not None:
            self._send_probes(self._schedule, now)

    def _read_activations(self) -> set[tuple[bytes, int]]:
        """Return the active sharing tags with their epochs."""
        state = self._context.tables.cluster_state
        if state is None:
            return set()
        return {(tag, state.version_of_sharing_tag(tag)) for tag in self._tags if state.is_sharing_tag_active_here(tag)}

    def _start(self, now: float, wall_s: int) -> ProbeSchedule[InboundConnection]:
        config, tables = self._context.config, self._context.tables
        listeners = [listener for listener in self._streams.listeners if is_local_address(listener.endpoint.host)]
        scan = LostConnectionScan(tables.location, listeners, self._streams.flow_tables.is_open, config.node.id, wall_s)
        return ProbeSchedule(scan.run(tables.dialogs), config.streams.takeover_rate, now)

    def _send_probes(self, schedule: ProbeSchedule[InboundConnection], now: float) -> None:
        count_before = schedule.count
        due = schedule.pop_due(now, self._count_unaccepted() > self._context.config.streams.handshakes)
        self._counters.add(counters.TAKEOVER_CONNECTIONS, schedule.count - count_before)
        for connection in due if self._ack_prober is None else self._ack_prober.send(due):
            try:
                send_syn(connection)
            except OSError as error:
                self._counters.add(counters.TAKEOVER_ERRORS)
                self._context.log.warning("cannot reset connection", source=connection.peer.hostport, reason=error)
        if schedule.is_done:
            self._schedule = None
            if schedule.count:
                self._context.log.notice("lost connections probed", connections=schedule.count)

    def _count_unaccepted(self) -> int:
        layout = _ACCEPT_QUEUE_IN_TCP_INFO
        return sum(
            layout.unpack(listener.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, layout.size))[0]
            for listener in self._streams.listeners
        )


def send_syn(connection: InboundConnection) -> None:
    """Send one SYN from the listener's port, which the peer challenges with an ACK (RFC 5961 §4). May raise OSError."""
    listener, peer = connection
    with socket.socket(listener.sock.family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        with shared_port(listener):
            probe.bind((listener.endpoint.host, listener.endpoint.port))
        try:
            probe.connect((peer.host.decode(), peer.port))
        except OSError as error:
            # EADDRNOTAVAIL: the peer has already reconnected from the same port.
            if error.errno not in (errno.EINPROGRESS, errno.EADDRNOTAVAIL):
                raise
