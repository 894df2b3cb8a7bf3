"""Keeps a worker from receiving and sending on a virtual IP without its lease (rule R13 in ARCHITECTURE.md)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Mapping

from proxy.limits.counters import DATAGRAMS_DROPPED_WITHOUT_LEASE, DATAGRAMS_HELD_WITHOUT_LEASE
from proxy.shm.process_table import Counters
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.address import address_from_sockaddr
from proxy.transaction.layer import QueuedOutgoingDatagram
from workers.udp.loop_io import IncomingDatagram

_MAX_HELD_DATAGRAMS = 1_000
_MAX_HOLD_S = 1.5  # the address can arrive a little before the lease


class LeaseFence:
    """The listeners that are closed because their sharing tag is not active here.

    `on_change` is called after any sharing tag has changed, before the worker handles another message.
    `read_own_hosts` returns this machine's addresses, as in `Address.host`.
    """

    def __init__(
        self,
        cluster_state: SharedClusterState,
        tag_by_listener: Mapping[int, bytes],
        counters: Counters,
        on_change: Callable[[], None],
        read_own_hosts: Callable[[], Container[bytes]],
    ) -> None:
        self.cluster_state, self.tag_by_listener, self.counters = cluster_state, tag_by_listener, counters
        self.on_change = on_change
        self.read_own_hosts = read_own_hosts
        self.own_hosts: Container[bytes] = ()
        self.closed_listeners: set[int] = set()
        self.held_datagrams: deque[tuple[float, IncomingDatagram]] = deque()
        self.change_count = -1
        self.is_restricting = False  # the loop must call `filter_received` and `filter_outgoing`

    def follow_sharing_tags(self) -> None:
        """Open or close the listeners if a sharing tag has changed."""
        if self.cluster_state.sharing_tag_change_count() != self.change_count:
            self._update_closed_listeners()

    def _update_closed_listeners(self) -> None:
        self.change_count = self.cluster_state.sharing_tag_change_count()
        self.closed_listeners = set()
        for listener, tag in self.tag_by_listener.items():
            if not self.cluster_state.is_sharing_tag_active_here(tag):
                self.closed_listeners.add(listener)
        self.is_restricting = bool(self.closed_listeners or self.held_datagrams)
        self.on_change()

    def filter_received(self, batch: list[IncomingDatagram], now: float) -> list[IncomingDatagram]:
        """Return the messages that may be handled now. Those for a closed listener are held for a moment."""
        held, admitted, dropped_count = self.held_datagrams, [], 0
        while held and held[0][0] < now - _MAX_HOLD_S:
            held.popleft()
            dropped_count += 1
        while held and held[0][1][0] not in self.closed_listeners:
            admitted.append(held.popleft()[1])
        for datagram in batch:
            if datagram[0] not in self.closed_listeners:
                admitted.append(datagram)
            elif len(held) < _MAX_HELD_DATAGRAMS:
                self._hold(datagram, now)
            else:
                dropped_count += 1
        if dropped_count:
            self.counters.add(DATAGRAMS_DROPPED_WITHOUT_LEASE, dropped_count)
        self.is_restricting = bool(self.closed_listeners or held)
        return admitted

    def _hold(self, datagram: IncomingDatagram, now: float) -> None:
        """Keep a datagram until the lease arrives, and tell the clusterer if it shows that phones reach this node.

        One from this machine does not. The clusterer's own probe of the virtual IP arrives here just after keepalived
        has assigned that address.
        """
        if not self.held_datagrams:
            self.own_hosts = self.read_own_hosts()
        self.held_datagrams.append((now, datagram))
        if address_from_sockaddr(datagram[1]).host not in self.own_hosts:
            self.counters.add(DATAGRAMS_HELD_WITHOUT_LEASE, 1)

    def filter_outgoing(
        self, outbox: list[QueuedOutgoingDatagram], failed: list[QueuedOutgoingDatagram]
    ) -> list[QueuedOutgoingDatagram]:
        """Return the messages that may leave. The others fail, as they would without the address."""
        failed += [entry for entry in outbox if entry[2] in self.closed_listeners]
        return [entry for entry in outbox if entry[2] not in self.closed_listeners]
