"""Carries messages between the node and the parties, over datagrams and over connections that can be lost."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import count
from math import inf
from random import Random
from typing import Any, Final, NamedTuple

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.scheduler import Scheduler
from proxy.constants import TRANSPORT_NAMES
from proxy.dialog.states import EndReason
from proxy.sip.address import Address, address_with_transport, parse_address
from tests.simulation.billing.billable import Delivery
from tests.simulation.billing.failing_writes import FailingWrites
from tests.simulation.billing.misbehaviour import ACCOMPLICE_IP, Misbehaviour
from tests.simulation.billing.node import Node, trunk_name
from tests.simulation.billing.party import Party, build_response
from tests.simulation.billing.sites import DEAD_IP
from workers.udp.stream_sender import on_request_send_failed

LATENCY_S: Final = 0.004
_TICK_S: Final = 0.05  # of a worker's loop
_NAT_PORT: Final = 40_000


class Results(NamedTuple):
    """The server's CDRs, its logged errors, and the number of dialogs that it still has."""

    cdrs: list[dict[str, Any]]
    errors: list[str]
    dialog_count: int


def needs_response(message: ReceivedSipMessage) -> bool:
    return not message.status and message.method != "ACK"


def respond_as_accomplice(request: ReceivedSipMessage) -> bytes:
    return build_response(request, 200, f"Contact: <sip:{ACCOMPLICE_IP}>\r\n")


class Network(ABC):
    """The parties' side of the network. `problems` lists the messages that could not be routed."""

    def __init__(self, scheduler: Scheduler, misbehaviour: Misbehaviour, is_tracing: bool) -> None:
        self.scheduler, self._misbehaviour, self._is_tracing = scheduler, misbehaviour, is_tracing
        self.parties: dict[str, Party] = {}  # by IP address
        self.abandoned_hosts: set[str] = set()  # which phones have left; they drop everything
        self.problems: list[str] = []
        self.deliveries: list[Delivery] = []

    def trace(self, text: str) -> None:
        """Print a line if tracing is on."""
        if self._is_tracing:
            print(f"{self.scheduler.now:9.3f} {text}")

    def _trace_message(self, text: str, data: bytes) -> None:
        if self._is_tracing:
            message = ReceivedSipMessage(data)
            self.trace(f"{text} {message.start_line} ({message.get('cseq')}) {message.get('call-id')[:20]}")

    def send(self, party: Party, data: bytes) -> None:
        """Send a party's message, or whatever its misbehaviour makes of it."""
        message = party.pass_edge(data)
        if error := party.find_routing_error(message):
            self.problems.append(f"{party.role} {error} with {message.start_line}")
            return
        for delay_s, altered in self._misbehaviour.alter(party, message):
            self.scheduler.call_later(LATENCY_S + delay_s, self._arrive, party, message, altered)

    def _arrive(self, party: Party, original: ReceivedSipMessage, data: bytes) -> None:
        fault = self._misbehaviour.find_fault(original)
        self.deliveries.append(Delivery(self.scheduler.now, party, True, original, fault))
        self._deliver_from_party(party, data)

    def _deliver_to_party(self, party: Party, message: ReceivedSipMessage) -> None:
        self._trace_message(f"{party.user} gets", message.data)
        self.deliveries.append(Delivery(self.scheduler.now, party, False, message))
        if status := party.check_message(message):
            self.problems.append(f"{party.role} rejects {message.start_line} with {status}")
        elif not needs_response(message) or not (status := self._misbehaviour.reject(party, message)):
            party.receive(message.data)
        if status and needs_response(message):
            self.send(party, build_response(message, status))

    @abstractmethod
    def _deliver_from_party(self, party: Party, data: bytes) -> None: ...

    @abstractmethod
    def disconnect(self, party: Party) -> None:
        """Close a party's connection, if it has one."""

    @abstractmethod
    def end_all_calls(self) -> None:
        """End every call, as an operator's command does."""

    @abstractmethod
    def fail_some_writes(self, rng: Random) -> None:
        """Let a few of the following writes to the dialog table fail."""

    @abstractmethod
    def read_results(self) -> Results:
        """Return what the server has recorded so far."""


class WorkerNetwork(Network):
    """The event loop of a single worker, with all transports."""

    def __init__(self, node: Node, misbehaviour: Misbehaviour, is_tracing: bool) -> None:
        super().__init__(Scheduler(), misbehaviour, is_tracing)
        self.node = node
        self._slots = count()
        self._timer_at = self._sweep_at = inf
        self.paused_until = 0.0

    def pause(self, seconds: float) -> None:
        """Stop the node. Its messages and timers wait meanwhile."""
        self.trace(f"* the node pauses for {seconds:.1f} s")
        self.paused_until = self.scheduler.now + seconds

    def _postpone(self, callback: Callable[..., None], *arguments: object) -> bool:
        """Schedule a callback for the end of the pause. Return False if the node is running."""
        if is_paused := self.scheduler.now < self.paused_until:
            self.scheduler.call_at(self.paused_until, callback, *arguments)
        return is_paused

    def _arrive(self, party: Party, original: ReceivedSipMessage, data: bytes) -> None:
        if not self._postpone(self._arrive, party, original, data):
            super()._arrive(party, original, data)

    def end_all_calls(self) -> None:
        self.node.set_time(self.scheduler.now)
        for key, _ in self.node.list_dialogs():
            self.node.bridged_calls.end_call(key, EndReason.MI_TERMINATION)
        self.flush()

    def fail_some_writes(self, rng: Random) -> None:
        FailingWrites(self.node.dialog_table, rng, self._on_write_failed)

    def _on_write_failed(self, error: str) -> None:
        self.trace(f"* a write fails with {error}")
        self.scheduler.call_later(_TICK_S, self._retry_writes)

    def _retry_writes(self) -> None:
        store = self.node.bridged_calls.dialog_tracker.store
        self.node.set_time(self.scheduler.now)
        store.retry_failed_commits(self.node.now)
        self.flush()
        if store.commit_retry_queue:
            self.scheduler.call_later(_TICK_S, self._retry_writes)

    def read_results(self) -> Results:
        errors = [f"{event} {fields}" for level, event, fields in self.node.log.events if level == "error"]
        return Results(self.node.cdrs, errors, len(self.node.list_dialogs()))

    def _listener_of(self, party: Party) -> int:
        return self.node.worker.server_identity.listener_by_socket[
            (party.site.listener + party.site.uri_parameter).encode()
        ]

    # -- connections ---------------------------------------------------------------------------------------------------

    def _connect(self, party: Party, port: int = 0) -> Address:
        """Return the party's source address. A connection is opened to its `port`, or else from an ephemeral one."""
        if party.site.transport == "udp":
            return parse_address(party.host.encode(), _NAT_PORT if party.site.network == "nat" else party.site.port)
        if party.connection is None:
            slot, transport = next(self._slots), TRANSPORT_NAMES.index(party.site.transport.encode())
            peer = parse_address(party.host.encode(), port or _NAT_PORT + slot)
            flow = self.node.flows.add_connection(slot, self._listener_of(party), transport, port > 0, 0, peer.sockaddr)
            party.connection = address_with_transport(peer, transport, flow)
        return party.connection

    def disconnect(self, party: Party) -> None:
        if party.connection is not None:
            self.node.flows.mark_connection_closed(party.connection.flow >> 32)
            party.connection = None

    def _can_reach(self, party: Party, address: Address) -> bool:
        if party.is_offline or TRANSPORT_NAMES[address.transport].decode() != party.site.transport:
            return False
        if not address.transport:
            return address == self._connect(party)
        if address.flow:
            return party.connection is not None and address.flow == party.connection.flow
        is_verified = party.site.transport == "tcp" or address.tls_server_name == trunk_name(party.role).encode()
        if party.is_phone or address.port != party.site.port or not is_verified:
            return False
        self._connect(party, address.port)
        return True

    # -- to the node ---------------------------------------------------------------------------------------------------

    def _deliver_from_party(self, party: Party, data: bytes) -> None:
        self._trace_message(f"{party.user} sends", data)
        self._deliver_to_node(data, self._connect(party), self._listener_of(party))

    def _deliver_to_node(self, data: bytes, source: Address, listener: int) -> None:
        self.node.set_time(self.scheduler.now)
        self.node.core.receive(data, source, listener)
        self.flush()

    # -- from the node -------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Send the node's queued messages, and schedule its timers and its sweep."""
        node, scheduler = self.node, self.scheduler
        for sent in node.collect_sent_messages():
            scheduler.call_later(LATENCY_S, self._deliver_from_node, sent.data, sent.to, sent.listener)
        timer_at = (node.layer.timers.next_deadline() or inf) - node.start_time + LATENCY_S
        if timer_at < self._timer_at:
            self._timer_at = timer_at
            scheduler.call_at(timer_at, self._fire_timers)
        self._schedule_sweep(0)

    def _fire_timers(self) -> None:
        if self.scheduler.now >= self._timer_at and not self._postpone(self._fire_timers):
            self._timer_at = inf
            self.node.set_time(self.scheduler.now)
            self.node.layer.timers.fire_due(self.node.now)
            self.flush()

    def _schedule_sweep(self, time: float) -> None:
        """Let the sweep run at a whole second, as in the timekeeper, but only if it may have work."""
        time = max(time, int(self.scheduler.now) + 1)
        if time < self._sweep_at:
            self._sweep_at = time
            self.scheduler.call_at(time, self._sweep)

    def _sweep(self) -> None:
        if self.scheduler.now >= self._sweep_at and not self._postpone(self._sweep):
            self._sweep_at, due_at = inf, self.node.next_sweep_time()
            if due_at <= self.scheduler.now:
                self.node.set_time(self.scheduler.now)
                self.node.sweep.process_due_dialogs()
                self.flush()
            self._schedule_sweep(due_at)

    def _deliver_from_node(self, data: bytes, address: Address, listener: int) -> None:
        message, host = ReceivedSipMessage(data), address.hostport.decode().rpartition(":")[0]
        party = self.parties.get(host)
        if party is not None and self._can_reach(party, address) and listener == self._listener_of(party):
            self._deliver_to_party(party, message)
            return
        self._trace_message(f"no party at {address.hostport_with_uri_params.decode()} gets", data)
        is_away = host in self.abandoned_hosts or (party is not None and party.is_offline)
        if not is_away and not (host == DEAD_IP and self._may_try_any_address(message)):
            self.problems.append(f"{message.start_line} is sent to {address.hostport_with_uri_params.decode()}")
        if needs_response(message) and host == ACCOMPLICE_IP:
            self._deliver_to_node(respond_as_accomplice(message), address, listener)
        elif needs_response(message) and address.transport and not self._is_open(address):
            self.node.set_time(self.scheduler.now)
            on_request_send_failed(self.node.worker, data)
            self.flush()

    def _is_open(self, address: Address) -> bool:
        """Return True for a connection whose loss the server has not noticed."""
        return bool(address.flow) and self.node.worker.open_connection_tables.is_open(address.flow)

    def _may_try_any_address(self, request: ReceivedSipMessage) -> bool:
        """Return False if a request belongs to the server that has answered or challenged the call."""
        has_failed = any(leg.invite_final_status == 503 for party in self.parties.values() for leg in party.legs)
        return not request.tag("to") and (has_failed or not request.get("proxy-authorization"))
