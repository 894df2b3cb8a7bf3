"""The per-worker context that all requests share: its services and the current time."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from proxy.core.async_operations import RunningAsyncOperations
from proxy.core.emergency import DEFAULT_EMERGENCY_DESTINATIONS, EmergencyMatcher
from proxy.core.local_names import ServerIdentity
from proxy.core.policy_errors import PolicyErrorCounter
from proxy.core.registry import FeatureRegistry
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.tracker import DialogTracker
from proxy.limits.overload import LoadShedder, OverloadRules
from proxy.registrar.binding import LocationErrorCounts
from proxy.registrar.history_events import RegistrationEventLogger
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.shm.flows import FlowTables
from proxy.shm.history import HistoryEvent
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.transaction.layer import TransactionLayer
from proxy.versions.hlc import HybridClock

if TYPE_CHECKING:
    from proxy.core.next_hop.large_requests import TcpFallbackForLargeRequests
    from proxy.registrar.nat_pings import NatPingScheduler


class EventLog(Protocol):
    """The logging interface; `event` is a constant phrase, and variable data goes into fields."""

    @property
    def is_event_history_enabled(self) -> bool:
        """Return True if registration and call events are recorded in the history that operators
        can query. Check this before building a `HistoryEvent`.
        """

    def add_to_event_history(self, event: HistoryEvent) -> None:
        """Add a registration or call event to the event history that operators can query."""

    def admit_event_in_overload(self, cause: bytes, now: float) -> bool:
        """Return True if a rejection may be added to the history. Otherwise only count it, under its cause."""

    def is_level_enabled(self, level: str) -> bool:
        """Return True if lines of `level` are logged."""

    def debug(self, event: str, **fields: object) -> None:
        """Log at level debug."""

    def info(self, event: str, **fields: object) -> None:
        """Log at level info."""

    def warning(self, event: str, **fields: object) -> None:
        """Log at level warning."""

    def error(self, event: str, **fields: object) -> None:
        """Log at level error."""


ReplyHandler = Callable[[Any, Any], None]  # (request, reply)
# resolve(host, port, transport, callback): callback gets one `NextHopResult`, possibly at once
NextHopResolver = Callable[[bytes, int, bytes, Callable[[Any], None]], None]


class WorkerContext:
    """The services and the clock that all requests in one worker process share.

    The services include the transaction layer, DNS, the location table and the log. The times
    `now`, `wall` and `wall_ms` are set once per iteration of the event loop.
    """

    def __init__(
        self,
        transaction_layer: TransactionLayer,
        branch_and_route_signer: BranchAndRouteSigner,
        server_identity: ServerIdentity,
        location: LocationTable,
        rules: RegistrarRules,
        counters: Counters,
        log: EventLog,
        next_hop_resolver: NextHopResolver,
        timer_c_s: float,
    ) -> None:
        # needed by all requests
        self.transaction_layer = transaction_layer
        self.branch_and_route_signer = branch_and_route_signer
        self.server_identity = server_identity
        self.counters = counters
        self.log = log
        self.next_hop_resolver = next_hop_resolver
        self.features = FeatureRegistry()
        self.ip_literal_address_cache: dict[bytes, Address] = {}  # cache of IP literal targets
        # handlers for messages from this node's other processes, by first byte
        self.internal_message_handlers: dict[int, Callable[[bytes], None]] = {}
        # called with (listener, sockaddr, data): True if it was passed to its owning worker
        self.hand_over_to_call_id_owner: Callable[[int, bytes, bytes], bool] | None = None
        # sends a message to anycast peers
        self.send_to_anycast_peers: Callable[[bytes], None] | None = None
        # the time of this loop iteration, and timeouts
        self.now, self.wall, self.wall_ms, self.timer_c_s = 0.0, 0, 0, timer_c_s
        self.forwards_503 = False
        self.invite_timeout_s = 0.0  # default INVITE timeout in seconds; 0: none
        self.trying_delay_s = 0.2  # seconds until 100 Trying (§17.2.1)
        self.dns_failover_timeout_s = 4.0  # seconds without a response until DNS failover
        # admission control
        self.emergency_call_matcher = EmergencyMatcher(DEFAULT_EMERGENCY_DESTINATIONS)
        self.load_shedder = LoadShedder(OverloadRules())
        # the policy's hooks and pending operations
        self.running_policy: Any = None  # the `PolicyRunner` whose coroutine is executing
        self.policy_reply_handler: ReplyHandler | None = None  # the policy's function, if defined
        self.policy_error_counter = PolicyErrorCounter()
        self.pending_policy_operations = RunningAsyncOperations(transaction_layer.timers, counters)
        # registrar and reachability of phones
        self.record_version_clock = HybridClock()
        self.registrar = Registrar(
            location, rules, self.record_version_clock, LocationErrorCounts(), RegistrationEventLogger(log).log_change
        )
        self.nat_ping_scheduler: NatPingScheduler | None = None  # set if NAT keepalives are sent
        self.open_connection_tables: FlowTables | None = None  # open connections; None: UDP only
        # switches large requests to TCP
        self.tcp_selector_for_large_requests: TcpFallbackForLargeRequests | None = None
        self.dialog_tracker: DialogTracker | None = None  # None: dialog tracking is off

    def set_time(self, monotonic: float, wall_ms: int) -> None:
        """Set the time of this loop iteration: monotonic seconds and wall-clock milliseconds."""
        self.now = monotonic
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000
        if self.dialog_tracker is not None:
            self.dialog_tracker.store.set_time(wall_ms, monotonic)
