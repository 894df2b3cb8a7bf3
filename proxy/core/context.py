"""What every request of one worker works with: a passive record of collaborators and the time."""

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
    """Where events go; `event` is a constant phrase, what varies goes into fields."""

    @property
    def remembers(self) -> bool:
        """Whether there is a history: ask before composing an event."""

    def keep(self, event: Event) -> None:
        """Have something remembered in it."""

    def debug(self, event: str, **fields: object) -> None:
        """Log at level debug."""

    def info(self, event: str, **fields: object) -> None:
        """Log at level info."""

    def warning(self, event: str, **fields: object) -> None:
        """Log at level warning."""

    def error(self, event: str, **fields: object) -> None:
        """Log at level error."""


ReplyHandler = Callable[[Any, Any], None]  # (request, reply)
# resolve(host, port, transport, callback): callback gets a Located, once, perhaps at once
Resolve = Callable[[bytes, int, bytes, Callable[[Any], None]], None]


class WorkerContext:
    """One worker's collaborators. The worker sets `now`, `wall` and `wall_ms` each turn."""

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
        # what all requests need
        self.layer = layer
        self.signer = signer
        self.identity = identity
        self.counters = counters
        self.log = log
        self.resolve = resolve
        self.request_class = request_class  # the subclass of ProxyRequest that policies receive
        self.features = Features()
        self.literals: dict[bytes, Address] = {}  # URIs and addresses seen as text
        # what other processes of this node tell a worker: the first byte says which of these it is
        self.internal_messages: dict[int, Callable[[bytes], None]] = {}
        # hand_over(listener, sockaddr, data): whether it was another worker's and has gone there
        self.hand_over: Callable[[int, bytes, bytes], bool] | None = None
        self.tell_nodes: Callable[[bytes], None] | None = None  # with our address, of a message
        # the time of this turn of the worker, and how long others may take
        self.now, self.wall, self.wall_ms, self.timer_c = 0.0, 0, 0, timer_c
        self.answer_time = 0.0  # seconds that an INVITE may wait for one, if no policy says it
        self.trying_after = 0.2  # seconds for an INVITE's first answer (§17.2.1)
        self.failover = 4.0  # seconds of silence until the next address of a name is tried
        # what is admitted
        self.emergency = EmergencyNames(EMERGENCY)
        self.shedder = Shedder(OverloadRules())
        # the policy, and what it waits for
        self.on_reply: ReplyHandler | None = None  # the policy's, if it has one
        self.mistakes = PolicyFaults()
        self.pendings = Pendings(layer.timers, counters)
        # phones
        self.clock = HybridClock()
        self.registrar = Registrar(location, rules, self.clock, Faults(), Witness(log).tell)
        self.nat_pings: NatPings | None = None  # of a worker that keeps phones reachable
        self.flows: Flows | None = None  # open connections; None: there is nothing but UDP
        self.large_requests: LargeRequests | None = None  # those that go by TCP
        self.dialogs: Tracker | None = None  # None: calls are not tracked

    def set_time(self, monotonic: float, wall_ms: int) -> None:
        """The time of this turn: monotonic seconds and wall-clock milliseconds."""
        self.now = monotonic
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000
        if self.dialogs is not None:
            self.dialogs.store.set_time(wall_ms)
