"""The per-worker context that all requests share: its services and the current time."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from proxy.core.emergency import EMERGENCY, EmergencyNames
from proxy.core.local_names import Identity
from proxy.core.pending import Pendings
from proxy.core.policy_errors import PolicyFaults
from proxy.core.registry import Features
from proxy.core.signing.signer import Signer
from proxy.dialog.tracker import Tracker
from proxy.limits.overload import OverloadRules, Shedder
from proxy.registrar.binding import Faults
from proxy.registrar.history_events import Witness
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.shm.flows import Flows
from proxy.shm.history import Event
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.transaction.layer import TransactionLayer
from proxy.versions.hlc import HybridClock

if TYPE_CHECKING:
    from proxy.core.next_hop.large_requests import LargeRequests
    from proxy.registrar.nat_pings import NatPings


class EventLog(Protocol):
    """The logging interface; `event` is a constant phrase, and variable data goes into fields."""

    @property
    def remembers(self) -> bool:
        """True if the event history is enabled; check this before building an `Event`."""

    def keep(self, event: Event) -> None:
        """Add an event to the history."""

    def debug(self, event: str, **fields: object) -> None:
        """Log at level debug."""

    def info(self, event: str, **fields: object) -> None:
        """Log at level info."""

    def warning(self, event: str, **fields: object) -> None:
        """Log at level warning."""

    def error(self, event: str, **fields: object) -> None:
        """Log at level error."""


ReplyHandler = Callable[[Any, Any], None]  # (request, reply)
# resolve(host, port, transport, callback): callback gets one `Located`, possibly at once
Resolve = Callable[[bytes, int, bytes, Callable[[Any], None]], None]


class WorkerContext:
    """One worker's services and clock; `now`, `wall` and `wall_ms` are set each loop iteration."""

    def __init__(
        self,
        layer: TransactionLayer,
        signer: Signer,
        identity: Identity,
        location: LocationTable,
        rules: RegistrarRules,
        counters: Counters,
        log: EventLog,
        resolve: Resolve,
        timer_c: float,
        request_class: Any,
    ) -> None:
        # needed by all requests
        self.layer = layer
        self.signer = signer
        self.identity = identity
        self.counters = counters
        self.log = log
        self.resolve = resolve
        self.request_class = request_class  # the subclass of ProxyRequest that policies receive
        self.features = Features()
        self.literals: dict[bytes, Address] = {}  # cache of IP literal targets
        # handlers for messages from this node's other processes, by first byte
        self.internal_messages: dict[int, Callable[[bytes], None]] = {}
        # hand_over(listener, sockaddr, data): True if it was passed to its owning worker
        self.hand_over: Callable[[int, bytes, bytes], bool] | None = None
        self.tell_nodes: Callable[[bytes], None] | None = None  # sends a message to anycast peers
        # the time of this loop iteration, and timeouts
        self.now, self.wall, self.wall_ms, self.timer_c = 0.0, 0, 0, timer_c
        self.answer_time = 0.0  # default INVITE timeout in seconds; 0: none
        self.trying_after = 0.2  # seconds until 100 Trying (§17.2.1)
        self.failover = 4.0  # seconds without a response until DNS failover
        # admission control
        self.emergency = EmergencyNames(EMERGENCY)
        self.shedder = Shedder(OverloadRules())
        # the policy, and what it waits for
        self.on_reply: ReplyHandler | None = None  # the policy's function, if defined
        self.mistakes = PolicyFaults()
        self.pendings = Pendings(layer.timers, counters)
        # registrar and reachability of phones
        self.clock = HybridClock()
        self.registrar = Registrar(location, rules, self.clock, Faults(), Witness(log).tell)
        self.nat_pings: NatPings | None = None  # set if NAT keepalives are sent
        self.flows: Flows | None = None  # open connections; None: UDP only
        self.large_requests: LargeRequests | None = None  # switches large requests to TCP
        self.dialogs: Tracker | None = None  # None: dialog tracking is off

    def set_time(self, monotonic: float, wall_ms: int) -> None:
        """Set the time of this loop iteration: monotonic seconds and wall-clock milliseconds."""
        self.now = monotonic
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000
        if self.dialogs is not None:
            self.dialogs.store.set_time(wall_ms)
