"""Gateway routing with failover: `relay_to` tries a set's gateways until one accepts.

The next gateway is tried only after no response, or after 408, 500, 502, 503 or 504. A call that
has rung or been cancelled does not fail over.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.hooks import Feature
from proxy.core.pending import rounded
from proxy.core.registry import Features
from proxy.dialog.profiles import GATEWAY, MOST_PLACES, place_of
from proxy.dialog.rejection_sources import NO_GATEWAY
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile
from proxy.features.gateways.trunk_auth import GatewayLogin, logs_in, refuse
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.toll_fraud.protected import ProtectedAddresses, host_in
from proxy.gateways import health
from proxy.gateways.choice import Selection
from proxy.gateways.gateway import Gateway, GatewaySet, counted_as
from proxy.gateways.routes import Router, Routes
from proxy.gateways.sources import GatewaySources
from proxy.registrar.lookup import Target
from proxy.shm.gateway_table import (
    ANSWERED,
    DOWN,
    FULL,
    RANG,
    RESIZED,
    RING_MS,
    TOO_FAST,
    TRIED,
    UNHEARD,
    GatewayTable,
)
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.uri import Uri
from proxy.transaction.timers import Timed

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

PROFILE = GATEWAY.decode()
ROUTED = ""  # stands for the set name in prefix-based routing
TRY_NEXT = frozenset({408, 500, 502, 503, 504})
NO_ANSWER = b"no answer"
NO_ADDRESS = b"no address"
UNREACHABLE = b"unreachable"
UNAVAILABLE = 503
NOT_FOUND = 404
NO_DIALOG = 481
# Time to wait for unused channel quota from other nodes. Shorter than the delay before 100 Trying,
# so the caller still retransmits its INVITE if this worker crashes meanwhile.
SHARE_WAIT_S = 0.1
COUNTED_MS = 200  # interval between recounts of a gateway's calls for load balancing


class Load:
    """A gateway's estimated call count: the last count plus the calls routed to it since."""

    __slots__ = ("calls", "counted_ms")

    def __init__(self, calls: int, counted_ms: int) -> None:
        self.calls = calls
        self.counted_ms = counted_ms


class Patience(NamedTuple):
    """The timeouts after which a gateway set fails over to the next gateway."""

    silence: float = 4.0  # seconds until the first response
    ringing_within: float = 0.0  # seconds until ringing; 0: no limit
    next_after_183: bool = False  # a 183 does not count as ringing


class Ringing(Timed):
    """Timer that fails over when a gateway does not ring in time and another one is available."""

    def __init__(self, context: Fork, seconds: float, others: Callable[[], bool]) -> None:
        self.context = context
        self.target = context.branches[-1].target
        self.seconds = seconds
        self.others = others
        self.over = False
        self.watch(context.worker.now)

    def watch(self, now: float) -> None:
        """Start the ringing timeout for the gateway's current address."""
        self.watched = towards(self.context, self.target)[-1]
        self.context.worker.layer.timers.start(now, rounded(self.seconds), self, 0)

    def fire(self, timer: int, now: float) -> None:
        """Fail over unless the branch is ringing or final, or no other gateway is available."""
        branch = towards(self.context, self.target)[-1]
        if branch is not self.watched:  # the previous address timed out
            self.watch(now)
            return
        if branch.state == FINAL or branch.written_off or branch.rang_at or not self.others():
            return
        self.over = True
        self.context.fall_silent(branch, now)  # resumes the policy if no branch is left
        if towards(self.context, self.target)[-1] is not branch:
            self.over = False
            self.watch(now)


class Gateways(Feature):
    """One worker's gateway sets, with the shared table of gateway state."""

    def __init__(
        self,
        sets: dict[str, GatewaySet],
        table: GatewayTable,
        uniform: Callable[[], float],
        router: Router | None = None,
    ) -> None:
        self.sets = sets
        self.table = table
        self.uniform = uniform
        self.router = router
        self.patience: dict[str, Patience] = {}  # by configured set name, plus ROUTED
        self._by_name = {each.name: each for group in sets.values() for each in group.members}
        self.sources = GatewaySources()
        uris = {each.uri for group in sets.values() for each in group.members}
        self.host_names = frozenset(map(host_in, uris))  # as configured, before any DNS lookup
        self.loads: dict[tuple[int, str], Load] = {}
        self._able: dict[tuple[int, str], GatewaySet] = {}

    def attach_hooks(self, features: Features) -> None:
        """Subscribe to the hooks, and make the gateways' addresses protected against toll fraud."""
        super().attach_hooks(features)
        features[ProtectedAddresses].gateways = self

    def is_trusted(self, address: Address) -> bool:
        """Return True if the address belongs to a gateway."""
        return self.sources.find(address, b"") is not None

    def local_name_for(self, source: Address, socket: bytes) -> bytes:
        """Return the `our_name` setting of the gateway at an address; empty if there is none."""
        gateway = self.sources.find(source, socket)
        return b"" if gateway is None else gateway.our_name

    def on_fork_failed(self, request: Any, fork: Any, now: float) -> bool:
        """Send an in-dialog request again with credentials if a gateway has challenged it."""
        return bool(fork.within) and logs_in(self, request, fork, now)

    def take_patience(self, sets: Mapping[str, Any]) -> None:
        """Load each gateway set's failover timeouts from the configuration."""
        for title, each in sets.items():
            patience = Patience(each.silence, each.ringing_within, each.next_after_183)
            self.patience[title] = patience
            if each.table == "dr_gateways":
                self.patience[ROUTED] = patience

    def named(self, name: str) -> GatewaySet:
        """Return the gateway set with this name; a group missing from its table is an empty set."""
        found = self.sets.get(name)
        title, _, group = name.partition(":")
        if found is None and group and title in self.patience and title not in self.sets:
            return GatewaySet([], 0)
        if found is None:
            raise ValueError(f"there is no [gateways.{name}]")
        return found

    def able(self, members: GatewaySet, resource: str) -> GatewaySet:
        """Return the subset of gateways that offer a resource, with that resource's call limit."""
        found = self._able.get((id(members), resource))
        if found is None:
            made = [
                Gateway(each.entry._replace(calls=calls[resource]), each.row, each.keeps_uri)
                for each, calls in ((each, each.entry.resources) for each in members.members)
                if resource in calls
            ]
            found = GatewaySet(made, members.order, members.by_turns)
            self._able[id(members), resource] = found
        return found

    def select(
        self, members: GatewaySet, worker: WorkerContext, key: str | bytes | None, resource: str
    ) -> Selection:
        """Return the iterator that selects gateways from a set for one request."""
        calls = partial(self.calls_on, worker, resource)
        key = key.encode() if isinstance(key, str) else key
        return Selection(members, self.table, self.uniform, calls, worker.wall_ms, key)

    def calls_on(self, worker: WorkerContext, resource: str, gateway: Gateway) -> int:
        """Return a gateway's approximate call count, for load balancing but not for limits."""
        load = self.loads.get((gateway.row, resource))
        if load is None or not 0 <= worker.wall_ms - load.counted_ms < COUNTED_MS:
            load = Load(calls_on(worker, gateway, resource), worker.wall_ms)
            self.loads[gateway.row, resource] = load
        return load.calls

    def gateway(self, name: str) -> Gateway | None:
        """Return the gateway with this name, or None."""
        return self._by_name.get(name)


class Tried:
    """The result of routing a request to a gateway set with `relay_to`."""

    def __init__(self, resource: str = "") -> None:
        self.resource = resource  # the resource that the call needs; "" for none
        self.status = UNAVAILABLE  # the final status, as in the result of `relay()`
        self.response: Message | None = None  # the best failure response
        self.gateway: Gateway | None = None  # the gateway that accepted the request
        self.tried: list[Gateway] = []
        self.attempts: list[tuple[Gateway, Branch]] = []

    def take_best(self, context: Fork) -> None:
        """Set `status` and `response` to the best failure of all attempts."""
        first = context.branches.index(self.attempts[0][1])
        self.status = context.best_status(first)
        self.response = context.chosen(first).response

    def taker(self, context: Fork) -> Gateway:
        """Return the gateway that responded with 2xx."""
        for gateway, branch in self.attempts:
            if 200 <= decisive(context, branch.target).status < 300:
                return gateway
        return self.tried[-1]

    def __repr__(self) -> str:
        return f"<Way {self.status} gateway={self.gateway} tried={self.tried}>"


async def relay_to(
    request: ProxyRequest,
    where: str | Routes,
    key: str | bytes | None,
    at_most: int,
    try_next: Collection[int],
    timeout: float | None,
    silence: float | None,
    resource: str = "",
) -> Tried:
    """Forward a request to a gateway set, failing over until one gateway accepts it."""
    worker = request.worker
    gateways: Gateways | None = worker.features.get(Gateways)
    if gateways is None:
        raise RuntimeError("this node has no gateways")
    if request.in_dialog:
        return await along_the_route(request, timeout, silence)
    if resource and isinstance(where, Routes):
        raise ValueError("resource cannot be used with routes from dr_rules")
    members = where if isinstance(where, Routes) else gateways.named(where)
    if resource and not isinstance(members, Routes):
        members = gateways.able(members, resource)
    selection = gateways.select(members, worker, key, resource)
    title = ROUTED if isinstance(where, Routes) else where.partition(":")[0]
    patience = gateways.patience.get(title, Patience())
    if silence is not None:
        patience = patience._replace(silence=silence)
    way = Tried(resource)

    def others() -> bool:
        """Return True if an untried gateway has capacity and another attempt is allowed."""
        if at_most and len(way.tried) >= at_most:
            return False
        return any(
            each not in selection.seen and has_room(request, each, resource)
            for each in members.members
        )

    may_wait = True
    while not request.answered and not request.cancelled:
        gateway = selection.next(worker.wall_ms)
        if gateway is None and not way.tried and may_wait and is_short(request, members, resource):
            may_wait = False
            await request.pause(SHARE_WAIT_S)
            selection = gateways.select(members, worker, key, resource)
            continue
        if gateway is None or (at_most and len(way.tried) >= at_most):
            break
        if not enter(request, gateway, resource):
            continue
        way.tried.append(gateway)
        if not await bring(request, gateway, way, try_next, timeout, patience, others):
            break
    if not way.tried:
        request.unplaced = UNAVAILABLE if members.members else NOT_FOUND
        request.refuser = NO_GATEWAY
    return way


async def along_the_route(
    request: ProxyRequest, timeout: float | None, silence: float | None
) -> Tried:
    """Forward an in-dialog request along its route set, ignoring the gateway set."""
    way = Tried()
    if request.came_by_our_route:
        outcome = await request.relay(None, timeout, silence)
        way.status, way.response = outcome.status, outcome.response
    else:
        way.status = request.unplaced = NO_DIALOG
    return way


async def bring(
    request: ProxyRequest,
    gateway: Gateway,
    way: Tried,
    try_next: Collection[int],
    timeout: float | None,
    patience: Patience,
    others: Callable[[], bool],
) -> bool:
    """Send a request to one gateway, resending it with trunk credentials if challenged.

    Return True if it failed in a way that allows failover to the next gateway.
    """
    worker = request.worker
    health.try_down(worker.features[Gateways].table, gateway.row, worker.wall_ms)
    started = worker.now
    number = worker.emergency.dialled(request.uri)
    as_dialled = worker.emergency.is_number(number)
    target = gateway.target(request.relaying.request_uri, number, as_dialled)
    relaying = request.relaying
    relaying.brought = [*(relaying.brought or ()), (target, gateway.name.encode())]
    login = GatewayLogin(worker.features.get(Gateways), request.relaying, gateway, target)
    ringing: Ringing | None = None
    while True:
        relayed = request.relay([target], timeout, patience.silence)
        context = request.context
        # the request ended before it could be sent
        if context is None or request.answered or request.dropped:
            way.status = relayed.status
            return False
        way.attempts.append((gateway, context.branches[-1]))
        context.unheeded = 183 if patience.next_after_183 else 0
        if ringing is not None:  # resent with credentials: the original timeout keeps running
            ringing.watched = context.branches[-1]
        elif patience.ringing_within and request.method == "INVITE":
            ringing = Ringing(context, patience.ringing_within, others)
        outcome = await relayed
        branch = decisive(context, target)
        way.status, way.response = outcome.status, outcome.response
        if outcome.status >= 300:
            way.take_best(context)
        is_asked = login.is_asked(branch)
        if is_asked and login.answers(branch):
            continue
        login.withdraw()
        note(request, gateway, branch, started)
        if is_asked:
            refuse(worker, worker.features.get(Gateways), gateway, branch)
            way.take_best(context)
        if not 200 <= outcome.status < 300:
            leave(request, gateway, way.resource)
            waited_enough = ringing is not None and ringing.over
            return waited_enough or (not branch.rang_at and branch.status in try_next)
        way.gateway = way.taker(context)
        if way.gateway is not gateway:  # a late 2xx from an earlier gateway
            leave(request, gateway, way.resource)
            enter(request, way.gateway, way.resource, False)
        return False


def towards(context: Fork, target: Target) -> list[Branch]:
    """Return the branches to a gateway, one per address tried, oldest first."""
    return [each for each in context.branches if each.target is target]


def decisive(context: Fork, target: Target) -> Branch:
    """Return the branch that determines a gateway's result: one with a 2xx, else the last."""
    tried = towards(context, target)
    return next((each for each in tried if 200 <= each.status < 300), tried[-1])


def sending_gateway(request: ProxyRequest) -> Gateway | None:
    """Return the gateway that sent a request; None if none did, or if a user forwards it."""
    gateways = request.worker.features.get(Gateways)
    if gateways is None or request.forwarder is not None:
        return None
    listener: Address = request.worker.identity.listeners[request.listener]
    return gateways.sources.find(request.source, listener.hostport)


def find_routes(worker: WorkerContext, number: str, caller: Uri, group: int | None) -> Routes:
    """Return the gateways for a number from the dynamic routing tables."""
    gateways: Gateways | None = worker.features.get(Gateways)
    if gateways is None or gateways.router is None:
        raise RuntimeError(
            'no [gateways] set has table = "dr_gateways", or the table is not loaded yet'
        )
    router = gateways.router
    if group is None:
        user, host = (part.decode("utf-8", "replace") for part in (caller.user, caller.host))
        group = router.group_of(user, host)
    return router.routes(number, group, gateways.uniform)


# -- gateway channels ---------------------------------------------------------------------------


def calls_on(worker: WorkerContext, gateway: Gateway, resource: str) -> int:
    """Return a gateway's number of active calls, in total or for one resource."""
    if worker.dialogs is None:
        return 0
    name = counted_as(gateway.name, resource).encode()
    return worker.dialogs.store.profiles.size(GATEWAY, name, worker.wall)


def row_of(table: GatewayTable, gateway: Gateway, resource: str) -> int:
    """Return the table row with the capacity of a gateway or its resource, or -1."""
    return table.find(counted_as(gateway.name, resource).encode()) if resource else gateway.row


def most_calls(table: GatewayTable, gateway: Gateway, resource: str) -> int | None:
    """Return a gateway's concurrent call limit, or None if it is unlimited."""
    row = row_of(table, gateway, resource)
    resized = table.get(row, RESIZED) if row >= 0 else 0
    return resized - 1 if resized else gateway.calls or None


def has_room(request: ProxyRequest, gateway: Gateway, resource: str) -> bool:
    """Return True if a gateway is enabled, ready and probably below its call limit."""
    worker, table = request.worker, request.worker.features[Gateways].table
    if table.is_disabled(gateway.row) or not table.is_ready(gateway.row, worker.wall_ms):
        return False
    limit = most_calls(table, gateway, resource)
    return limit is None or request.is_emergency or calls_on(worker, gateway, resource) < limit


def is_short(request: ProxyRequest, members: GatewaySet, resource: str) -> bool:
    """Return True if a gateway has a free channel, but this node's quota of it is used up."""
    worker = request.worker
    if worker.dialogs is None:
        return False
    profiles, table = worker.dialogs.store.profiles, worker.features[Gateways].table
    for gateway in members.members if profiles.divided else ():
        limit = most_calls(table, gateway, resource)
        if limit is None or table.is_disabled(gateway.row):
            continue
        if calls_on(worker, gateway, resource) >= limit:
            continue
        place = place_of(counted_as(gateway.name, resource).encode())
        if profiles.table.size(place, worker.wall) >= MOST_PLACES:
            return True
    return False


def enter(request: ProxyRequest, gateway: Gateway, resource: str, limited: bool = True) -> bool:
    """Reserve a channel on a gateway; return False if its call or CPS limit is reached.

    Emergency calls ignore both limits.
    """
    worker = request.worker
    table: GatewayTable = worker.features[Gateways].table
    if request.method != "INVITE":
        return True
    limited = limited and not request.is_emergency
    if worker.dialogs is not None:
        limit = most_calls(table, gateway, resource) if limited else None
        name = counted_as(gateway.name, resource)
        if not add_to_profile(request, PROFILE, name, limit) and limit is not None:
            for row in {gateway.row, row_of(table, gateway, resource)} - {-1}:
                table.add(row, FULL)
            return False
        if resource:  # also count it in the gateway's total
            add_to_profile(request, PROFILE, gateway.name, None)
    if limited and gateway.per_second and Ratelimit in worker.features:
        pipe = f"{PROFILE}:{gateway.name}"
        if not worker.features[Ratelimit].check(pipe, gateway.per_second, "SECOND", worker.now):
            leave(request, gateway, resource)
            table.add(gateway.row, TOO_FAST)
            return False
    load = worker.features[Gateways].loads.get((gateway.row, resource))
    if load is not None:
        load.calls += 1
    return True


def leave(request: ProxyRequest, gateway: Gateway, resource: str) -> None:
    """Release the request's channel on a gateway."""
    if request.method == "INVITE" and request.worker.dialogs is not None:
        for name in {gateway.name, counted_as(gateway.name, resource)}:
            remove_from_profile(request, PROFILE, name)


# -- gateway health and statistics ----------------------------------------------------------------


def note(request: ProxyRequest, gateway: Gateway, branch: Branch, started: float) -> None:
    """Update a gateway's health and statistics from the result of a branch."""
    worker = request.worker
    table: GatewayTable = worker.features[Gateways].table
    row, status, response = gateway.row, branch.status, branch.response
    now_ms, wall_ms = int(worker.now * 1_000), worker.wall_ms
    if request.method == "INVITE":
        count(table, row, branch, started, worker.now)
    if 200 <= status < 300 or (response is not None and status != UNAVAILABLE) or branch.heard:
        turned = health.heard(table, row, now_ms, wall_ms)
    elif response is not None:
        turned = health.missed(table, row, b"503 " + response.reason, wall_ms)
    elif request.cancelled:
        return  # the caller cancelled before the timeout
    else:
        table.add(row, UNHEARD)
        turned = health.missed(table, row, why(branch), wall_ms)
    if response is not None and status == UNAVAILABLE:
        for value in response.named(b"Retry-After"):
            health.rest(table, row, health.retry_after(value), wall_ms)
    if turned:
        tell(worker, gateway)


def count(table: GatewayTable, row: int, branch: Branch, started: float, now: float) -> None:
    """Update a gateway's call counters from the result of an INVITE branch."""
    answered = 200 <= branch.status < 300
    table.add(row, TRIED)
    if answered:
        table.add(row, ANSWERED)
    elif branch.response is not None:
        table.add_code(row, branch.status)
    if branch.rang_at or answered:
        table.add(row, RANG)
        table.add(row, RING_MS, int(((branch.rang_at or now) - started) * 1_000))


def why(branch: Branch) -> bytes:
    """Return the failure reason for a branch that got no response from its gateway."""
    if branch.status != UNAVAILABLE:
        return NO_ANSWER
    return UNREACHABLE if branch.address is not None or branch.addresses else NO_ADDRESS


def tell(worker: WorkerContext, gateway: Gateway) -> None:
    """Log that a gateway has gone down or come back up."""
    table: GatewayTable = worker.features[Gateways].table
    if table.get(gateway.row, DOWN):
        reason = table.reason(gateway.row)
        worker.log.warning("gateway is down", gateway=gateway.name, reason=reason)
    else:
        worker.log.warning("gateway is up again", gateway=gateway.name)
