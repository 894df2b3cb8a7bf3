"""What every request of one worker works with: a passive record of collaborators and the time."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from proxy.core.emergency import EMERGENCY, EmergencyNames
from proxy.core.local_names import Identity
from proxy.core.pending import Pendings
from proxy.core.policy_errors import PolicyFaults
from proxy.core.signing.signer import Signer
from proxy.dialog.tracker import Tracker
from proxy.features.auth.address_groups import AddressGroups
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.features.toll_fraud.protected import ProtectedAddresses
from proxy.limits.overload import OverloadRules, Shedder
from proxy.registrar.binding import Faults
from proxy.registrar.rules import RegistrarRules
from proxy.registrar.save import Registrar
from proxy.registrar.witness import Witness
from proxy.shm.flows import Flows
from proxy.shm.history import Event
from proxy.shm.location_table import LocationTable
from proxy.shm.process_table import Counters
from proxy.sip.address import Address
from proxy.transaction.layer import TransactionLayer
from proxy.versions.hlc import HybridClock

if TYPE_CHECKING:
    from proxy.core.next_hop.large_requests import LargeRequests
    from proxy.features.auth.authentication import Authentication
    from proxy.features.auth.user_lookup import UserLookup
    from proxy.features.dialog_tracking.call_tracker import CallTracker
    from proxy.features.gateways.failover import Gateways
    from proxy.features.home_nodes.forwarding import Homes
    from proxy.features.lookups.http_lookup import Lookups
    from proxy.features.lookups.sql_query import SqlQueries
    from proxy.features.media.anchoring import Anchoring
    from proxy.features.push.wake_up import Waker
    from proxy.features.sql_location.delayed_responses import DelayedAnswers
    from proxy.features.sql_location.sql_only import SqlOnlyClient
    from proxy.features.stored_requests.request_store import KeptRequests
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
    ) -> None:
        # what all requests need
        self.layer = layer
        self.signer = signer
        self.identity = identity
        self.counters, self.log = counters, log
        self.resolve = resolve
        self.literals: dict[bytes, Address] = {}  # URIs and addresses seen as text
        self.addresses = AddressGroups()
        self.protected = ProtectedAddresses(self.addresses)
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
        self.pipes: Ratelimit | None = None  # the worker's, for policies
        self.toolbox = Toolbox()
        # policies, and what they wait for; None: this node does not ask there
        self.on_reply: ReplyHandler | None = None  # the policy's, if it has one
        self.hides = self.transfers = False  # whether it ever does that to the sides of a call
        self.mistakes = PolicyFaults()
        self.pendings = Pendings(layer.timers, counters)
        self.lookups: Lookups | None = None  # web servers
        self.database: SqlQueries | None = None
        self.authentication: Authentication | None = None  # where [auth] is enabled
        self.user_lookup: UserLookup | None = None  # where a database is used
        # phones
        self.clock = HybridClock()
        self.registrar = Registrar(location, rules, self.clock, Faults(), Witness(log).tell)
        self.remote: SqlOnlyClient | None = None  # sql-only: who asks the database instead
        self.delayed_answers: DelayedAnswers | None = None  # those that wait for the database
        self.nat_pings: NatPings | None = None  # of a worker that keeps phones reachable
        self.flows: Flows | None = None  # open connections; None: there is nothing but UDP
        self.large_requests: LargeRequests | None = None  # those that go by TCP
        self.homes: Homes | None = None  # where phones of other nodes are reached
        self.kept: KeptRequests | None = None  # whose callers would not repeat them
        self.waker: Waker | None = None  # of phones that sleep; None: nobody sends pushes
        self.gateways: Gateways = None  # type: ignore[assignment] # until it has read them
        self.dialogs: Tracker | None = None  # None: calls are not tracked
        self.calls: CallTracker | None = None  # hears of them then
        self.media: Anchoring | None = None  # has engines carry their media

    def set_time(self, monotonic: float, wall_ms: int) -> None:
        """The time of this turn: monotonic seconds and wall-clock milliseconds."""
        self.now = monotonic
        self.wall_ms = wall_ms
        self.wall = wall_ms // 1000
        if self.dialogs is not None:
            self.dialogs.store.set_time(wall_ms)
