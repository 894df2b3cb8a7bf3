"""A proxy core with a policy but no sockets: tests supply time, DNS and datagrams.

It has the real worker's assembly (workers/runtime/assembly.py), and simulates what a worker does around the core.
This project's tests and `PolicyKit` are built on it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

from proxy.constants import TRANSPORT_NAMES
from proxy.core.local_names import ServerIdentity
from proxy.core.next_hop.locate import NextHop, NextHopResult, hop_address_if_ip_literal
from proxy.core.proxy_core import ProxyCore
from proxy.features.b2bua.bridges import BridgeManager
from proxy.features.b2bua.resume import resume_transfer
from proxy.limits import counters as counter_ids
from proxy.limits import measures
from proxy.registrar.rules import RegistrarRules
from proxy.shm.dialog_table import DialogTable
from proxy.shm.history import HistoryEvent
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import ProcessTable
from proxy.shm.profile_table import DialogProfileTable
from proxy.shm.rate_limit_table import RateLimitTable
from proxy.shm.shared_cluster_state import SharedClusterState
from proxy.sip.address import Address, address_with_transport, parse_hostport_with_uri_params
from proxy.sip.message import Message, parse
from proxy.transaction.states import TransactionEvent
from sipherd.testing.tables import without_descriptor
from workers.policy.policy_script import RoutingScript
from workers.runtime.assembly import WorkerAssembly, WorkerResources, WorkerServices
from workers.runtime.dialogs import DialogTables, WorkerDialogTables
from workers.settings.gateways import GatewaySetSettings
from workers.settings.sections import Config
from workers.settings.storage import DialogSettings
from workers.tables.limits import build_rate_limit_intervals

SIGNING_SECRET: Final = b"sixteen bytes or more"
TRANSPORT_ERROR_STIMULUS: Final = int(TransactionEvent.TRANSPORT_ERROR)
START_UNIX_TIME_MS: Final = 1_700_000_000_000
_RATE_LIMIT_CAPACITY: Final = 1_000


class RecordingLog:
    """Logger that stores log lines and history events in memory for tests to inspect."""

    is_event_history_enabled = True

    def __init__(self) -> None:
        self.history_events: list[HistoryEvent] = []  # for the history
        self.events: list[tuple[str, str, dict[str, object]]] = []

    def admit_event_in_overload(self, cause: bytes, now: float) -> bool:
        """Return True, because a test should see every event."""
        return True

    def add_to_event_history(self, event: HistoryEvent) -> None:
        """Store a history event."""
        self.history_events.append(event)

    def add_encoded_history_event(self, body: bytes) -> None:
        """Decode and store a history event."""
        self.add_to_event_history(HistoryEvent.decode(body))

    def is_level_enabled(self, level: str) -> bool:
        """Return True, because lines of all levels are stored."""
        return True

    def debug(self, event: str, **fields: object) -> None:
        """Store a debug-level log line."""
        self.events.append(("debug", event, fields))

    def info(self, event: str, **fields: object) -> None:
        """Store an info-level log line."""
        self.events.append(("info", event, fields))

    def warning(self, event: str, **fields: object) -> None:
        """Store a warning-level log line."""
        self.events.append(("warning", event, fields))

    def error(self, event: str, **fields: object) -> None:
        """Store an error-level log line and print it, so that pytest shows it on failure."""
        self.events.append(("error", event, fields))
        print(f"{event}:", *(f"{name}={value}" for name, value in fields.items()), file=sys.stderr)


@cache
def get_default_config() -> Config:
    """Return the settings of a test without a configuration file. Its phones need not be on this host."""
    config = Config()
    return config.model_copy(update={"node": config.node.model_copy(update={"protected_mode": False})})


class FakeServices(WorkerServices):
    """The stand-ins for what is outside a simulated worker. This class has none."""

    world: FakeWorker  # set before the worker is assembled

    def complete_resources(self, resources: WorkerResources) -> WorkerResources:
        """Return the resources of a new worker, with those added that the stand-ins provide."""
        return resources


class FakeWorker:
    """A simulated SIP worker without sockets, for tests.

    Pass a datagram to `deliver`, which returns the messages that the proxy sends as a result.

    Args:
        directory: Where the files of the shared-memory tables are created.
        names: The addresses that DNS returns for each host name.
        dialogs: The `[dialog]` settings. If given, dialog tracking is enabled.
        cluster: The cluster state that the worker sees, if it is part of a cluster.
        gateway_sets: The `[gateways]` sections, for their settings that concern tracked calls.
        config: The other settings. By default, they are those of an empty file, without protected mode.
        services: Creates the stand-ins for other processes and servers. By default, there are none.
        **rules: Settings of the registrar.
    """

    def __init__(
        self,
        directory: Path,
        script: RoutingScript,
        listeners: tuple[str, ...] = ("192.0.2.100:5060",),
        streams: tuple[str, ...] = (),  # like listeners, prefixed with tcp:, tls:, ws: or wss:
        domains: tuple[bytes, ...] = (b"example.com",),
        transaction_capacity: int = 1000,
        names: dict[bytes, tuple[Address, ...]] | None = None,
        dialogs: DialogSettings | None = None,
        cluster: SharedClusterState | None = None,
        gateway_sets: Mapping[str, GatewaySetSettings] | None = None,
        location_capacity: int = 1000,
        config: Config | None = None,
        services: FakeServices | None = None,
        **rules: Any,
    ) -> None:
        self.location = without_descriptor(LocationTable.create(str(directory / "location.table"), location_capacity))
        self.process_table = without_descriptor(ProcessTable.create(None, 4, measures.SHM_COLUMNS_FOR_ALL_METRICS))
        self.counters = self.process_table.counters(3)
        self.config = config or get_default_config()
        self.services = services or FakeServices()
        intervals = build_rate_limit_intervals(self.config.ratelimit)
        self.rate_limit_table = without_descriptor(RateLimitTable.create(None, _RATE_LIMIT_CAPACITY, intervals))
        self.dialogs = dialogs
        self.node_id = 1
        self.cluster = cluster
        self.gateway_sets = gateway_sets or {}
        if dialogs is not None:
            self.dialog_table = without_descriptor(
                DialogTable.create(str(directory / "dialogs.table"), dialogs.capacity)
            )
            self.dialog_table.reseed_dialog_id_generator(1)
            self.profile_table = without_descriptor(DialogProfileTable.create(None, 1_000, 1_000))
            self.subscription_table = without_descriptor(
                LocationTable.create(str(directory / "subscriptions.table"), 2_000)
            )
        self.listeners = [address(text.partition("=")[0]) for text in listeners]
        self.advertised_addresses = [address(text.rpartition("=")[2]) for text in listeners]
        self.streams: tuple[Address, ...] = ()
        for transport_name, _, text in (stream.partition(":") for stream in streams):
            local, _, advertised = text.rpartition("=")
            self.streams += (address(f"{local or advertised};transport={transport_name}"),)
            self.advertised_addresses.append(address(f"{advertised};transport={transport_name}"))
        self.domains = domains
        self.script = script
        self.transaction_capacity = transaction_capacity
        self.names = names or {}
        self.registrar_rules = RegistrarRules(
            [*domains, *(listener.host for listener in self.listeners)], **{"expires_jitter": 0.0, **rules}
        )
        self.log = RecordingLog()
        self.now = self.start_time = 1000.0
        self.unreachable_addresses: set[Address] = set()
        self.is_dns_delayed = False
        self.trying_delay_s = 0.0  # no delay, so a test always gets the 100 Trying first
        self.proxy_cores: list[ProxyCore] = []  # the last one is current
        self.dns_queries: list[tuple[bytes, bytes, Callable[[Any], None]]] = []
        self.start_worker()

    @property
    def core(self) -> ProxyCore:
        """The `ProxyCore` of the current simulated worker.

        `start_worker` replaces it to simulate a crash. Replaced cores stay referenced in
        `proxy_cores`, so that their cleanup code never runs, just as in a killed process.
        """
        return self.proxy_cores[-1]

    def start_worker(self) -> None:
        """Start a fresh worker with no transaction state, as after a kill -9."""
        self.services.world = self
        resources = self.services.complete_resources(self._list_resources())
        assembly = WorkerAssembly(self._build_config(), self.script, resources)
        self.worker, self.layer = assembly.worker, assembly.worker.transaction_layer
        self.policy_events = assembly.policy_events
        self.worker.trying_delay_s = self.trying_delay_s
        self.proxy_cores.append(assembly.core)
        if self.dialogs is not None:
            self.bridged_calls = self.worker.features[BridgeManager]
            self.bridged_calls.resume_transfer_callback = partial(resume_transfer, self.core)
        self.sync_clock()
        assembly.install_features(self.services)

    def _build_config(self) -> Config:
        """Return the settings of a single node, with the attributes that a test may have changed."""
        config = self.config
        sections = {
            "node": config.node.model_copy(update={"id": self.node_id}),
            "limits": config.limits.model_copy(update={"transactions": self.transaction_capacity}),
            "dialog": self.dialogs or config.dialog,
            "gateways": self.gateway_sets,
            "cluster": get_default_config().cluster,
        }
        return config.model_copy(update=sections)

    def _list_resources(self) -> WorkerResources:
        select_listeners = self._listeners_for if len(self.listeners) > 1 else None
        dialog_tables = None
        if self.dialogs is not None:
            tracking_tables = DialogTables(self.dialog_table, self.profile_table, self.cluster)
            dialog_tables = WorkerDialogTables(tracking_tables, self.subscription_table)
        return WorkerResources(
            secret=SIGNING_SECRET,
            pid=os.getpid(),
            server_identity=ServerIdentity(
                self.listeners, self.domains, self.streams, self.advertised_addresses, select_listeners
            ),
            registrar_rules=self.registrar_rules,
            counters=self.counters,
            log=self.log,
            resolve=self.resolve,
            location=self.location,
            dialog_tables=dialog_tables,
            stored_requests=None,
            rate_limits=self.rate_limit_table,
            script_tables={},
        )

    def _listeners_for(self, destination: Address) -> int:
        """Return the listeners that are in the same /24 network as `destination`, as a bitmask in
        which bit N stands for `listeners[N]`.
        """
        network = destination.host.rpartition(b".")[0]
        indexed = enumerate(self.listeners)
        return sum(1 << i for i, address in indexed if network and address.host.startswith(network + b"."))

    def sync_clock(self) -> None:
        """Set the worker's clocks to the simulated time `now`."""
        self.worker.set_time(self.now, START_UNIX_TIME_MS + round((self.now - 1000.0) * 1000))

    def resolve(self, host: bytes, port: int, transport: bytes, callback: Callable[[Any], None]) -> None:
        """Simulate the DNS lookup of a next hop, and pass the result to `callback`.

        The addresses come from the constructor's `names` argument. The result is delivered at once,
        unless `is_dns_delayed` is set; the test must then call `complete_dns_queries`. An IP
        address is never delayed.
        """
        literal_address = hop_address_if_ip_literal(NextHop(host, port, transport))
        if literal_address is not None:
            callback(NextHopResult((literal_address,)))
            return
        self.dns_queries.append((host, transport, callback))
        if not self.is_dns_delayed:
            self.complete_dns_queries()

    def complete_dns_queries(self) -> None:
        """Complete all pending DNS queries."""
        queries, self.dns_queries = self.dns_queries, []
        for host, transport, callback in queries:
            addresses = self.names.get(host, ())
            if self.streams and transport in TRANSPORT_NAMES:
                transport_id = TRANSPORT_NAMES.index(transport)
                addresses = tuple(address_with_transport(address, transport_id) for address in addresses)
            callback(NextHopResult(addresses, "" if addresses else "no such name"))

    def deliver(self, data: bytes, source: Address, listener: int = 0) -> list[Sent]:
        """Deliver a datagram to the proxy and return the messages it sends as a result."""
        self.core.receive(data, source, listener)
        return self.collect_sent_messages()

    def collect_sent_messages(self) -> list[Sent]:
        """Remove and return the messages that the proxy has queued for sending. A message to an
        address in `unreachable_addresses` is not returned; its transaction gets a transport error
        instead.
        """
        sent: list[Sent] = []
        while self.layer.outbox:
            outbox, self.layer.outbox = self.layer.outbox, []
            for data, destination, listener, transaction in outbox:
                if destination in self.unreachable_addresses:
                    if transaction is not None:
                        self.layer.apply_event_to_state_machine(transaction, TRANSPORT_ERROR_STIMULUS, None, self.now)
                else:
                    sent.append(Sent(self.now, data, destination, listener))
        return sent

    def wait(self, seconds: float) -> list[Sent]:
        """Advance the simulated clock, firing timers on time; return the messages sent."""
        end = self.now + seconds
        sent: list[Sent] = []
        while True:
            deadline = self.layer.timers.next_deadline()
            if deadline is None or deadline > end:
                break
            self.now = max(self.now, deadline)
            self.sync_clock()
            self.layer.timers.fire_due(self.now)
            sent += self.collect_sent_messages()
        self.now = end
        self.sync_clock()
        return sent

    def transaction_and_timer_counts(self) -> tuple[int, int, int]:
        """Return the numbers of server transactions, client transactions and timers."""
        layer = self.layer
        return len(layer.server_transactions), len(layer.client_transactions), len(layer.timers)

    def count(self, name: str) -> int:
        """Return the value of a statistic, given its OpenSIPS name."""
        return self.process_table.counter_total(counter_ids.SHM_COLUMN_BY_COUNTER_NAME[name])


class Sent:
    """A datagram that the simulated proxy has sent, with its time, destination and listener, for tests to inspect."""

    def __init__(self, at: float, data: bytes, to: Address, listener: int) -> None:
        self.at = at
        self.data = data
        self.to = to
        self.listener = listener

    @property
    def message(self) -> Message:
        """The datagram parsed as a SIP message."""
        return parse(self.data)

    @property
    def line(self) -> str:
        """The message's start line without the SIP version: the method and Request-URI of a
        request, or the status code and reason of a response.
        """
        message = self.message
        if message.is_request:
            return f"{message.method} {message.request_uri.decode()}"
        return f"{message.status} {message.reason.decode()}"

    @property
    def destination(self) -> str:
        """The address to which the datagram was sent, as "host:port"."""
        return self.to.hostport.decode()

    @property
    def body(self) -> bytes:
        """The message body."""
        return self.message.body

    def header(self, name: str) -> str | None:
        """Return the first value of a header, or None if it is absent."""
        values = self.message.named(name.encode())
        return values[0].decode() if values else None

    def __str__(self) -> str:
        return f"{self.to.hostport.decode()} {self.line}"

    __repr__ = __str__


def address(text: str) -> Address:
    """Parse host:port or [host]:port, with an optional `;transport=`, into an `Address`."""
    if parsed := parse_hostport_with_uri_params(text.encode()):
        return parsed
    host, _, port = text.rpartition(":")
    return Address.parse(host.encode(), int(port))
