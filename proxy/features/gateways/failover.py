"""Gateway routing with failover: `relay_to` tries a set's gateways until one accepts.

The next gateway is tried only after no response, or after 408, 500, 502, 503 or 504. A call that
has rung or been cancelled does not fail over.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from proxy.constants import LOCAL_LISTENER
from proxy.core.branch import Branch
from proxy.core.branch_states import FINAL
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.hooks import Feature
from proxy.core.pending import round_timeout
from proxy.core.registry import Features
from proxy.core.reject_reasons import CHALLENGES, is_ordinary_challenge
from proxy.dialog.profiles import GATEWAY, QUOTA_BASE, gateway_quota_key
from proxy.dialog.rejection_sources import NO_GATEWAY
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile
from proxy.features.gateways.affinity import Challengers, is_user_affine, sending_user
from proxy.features.gateways.trunk_auth import (
    TrunkAuthentication,
    on_credentials_rejected,
    retry_with_trunk_auth,
)
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.features.toll_fraud.protected import ProtectedAddresses, canonical_uri_host
from proxy.gateways import health
from proxy.gateways.choice import GatewaySelector
from proxy.gateways.gateway import Gateway, GatewaySet, gateway_profile_value
from proxy.gateways.routes import DynamicRouter, Routes
from proxy.gateways.sources import GatewaySources
from proxy.registrar.lookup import Target
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE,
    CALLS_ANSWERED,
    CALLS_ATTEMPTED,
    CALLS_RINGING,
    DOWN,
    OVER_CALL_LIMIT,
    OVER_CPS_LIMIT,
    POST_DIAL_DELAY_MS,
    RESPONSE_TIMEOUTS,
    GatewayTable,
)
from proxy.sip.address import Address
from proxy.sip.message import Message
from proxy.sip.uri import Uri
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

GATEWAY_PROFILE = GATEWAY.decode()
PREFIX_ROUTING_KEY = ""  # stands for the set name in prefix-based routing
TRY_NEXT = frozenset({408, 500, 502, 503, 504})
NO_ANSWER = b"no answer"
NO_ADDRESS = b"no address"
UNREACHABLE = b"unreachable"
UNAVAILABLE = 503
NOT_FOUND = 404
NO_DIALOG = 481
# Time to wait for unused channel quota from other nodes. Shorter than the delay before 100 Trying,
# so the caller still retransmits its INVITE if this worker crashes meanwhile.
QUOTA_WAIT_S = 0.1
LOAD_RECOUNT_MS = 200  # interval between recounts of a gateway's calls for load balancing


class GatewayLoad:
    """A gateway's estimated call count: the last count plus the calls routed to it since."""

    __slots__ = ("counted_at_ms", "estimated_calls")

    def __init__(self, estimated_calls: int, counted_at_ms: int) -> None:
        self.estimated_calls = estimated_calls
        self.counted_at_ms = counted_at_ms


class FailoverTimeouts(NamedTuple):
    """The timeouts after which a gateway set fails over to the next gateway."""

    silence: float = 4.0  # seconds until the first response
    ringing_within: float = 0.0  # seconds until ringing; 0: no limit
    next_after_183: bool = False  # a 183 does not count as ringing


class RingingTimer(TimerOwner):
    """Timer that fails over when a gateway does not ring in time and another one is available."""

    def __init__(self, context: Fork, seconds: float, has_alternative: Callable[[], bool]) -> None:
        self.context = context
        self.target = context.branches[-1].target
        self.seconds = seconds
        self.has_alternative = has_alternative
        self.expired = False
        self._start_timer(context.worker.now)

    def _start_timer(self, now: float) -> None:
        """Start the ringing timeout for the gateway's current address."""
        self.branch = _branches_to(self.context, self.target)[-1]
        self.context.worker.layer.timers.start(now, round_timeout(self.seconds), self, 0)

    def on_timer(self, timer: int, now: float) -> None:
        """Fail over unless the branch is ringing or final, or no other gateway is available."""
        branch = _branches_to(self.context, self.target)[-1]
        if branch is not self.branch:  # the previous address timed out
            self._start_timer(now)
            return
        if (
            branch.state == FINAL
            or branch.is_expired
            or branch.rang_at
            or not self.has_alternative()
        ):
            return
        self.expired = True
        self.context.on_response_timeout(branch, now)  # resumes the policy if no branch is left
        if _branches_to(self.context, self.target)[-1] is not branch:
            self.expired = False
            self._start_timer(now)


class Gateways(Feature):
    """One worker's gateway sets, with the shared table of gateway state."""

    def __init__(
        self,
        sets: dict[str, GatewaySet],
        table: GatewayTable,
        uniform: Callable[[], float],
        router: DynamicRouter | None = None,
    ) -> None:
        self.sets = sets
        self.table = table
        self.uniform = uniform
        self.router = router
        self.timeouts: dict[str, FailoverTimeouts] = {}  # by configured set name, plus ROUTED
        self._by_name = {each.name: each for group in sets.values() for each in group.members}
        self.sources = GatewaySources(each for group in sets.values() for each in group.members)
        self.challengers = Challengers()
        uris = {each.uri for group in sets.values() for each in group.members}
        # as configured, before any DNS lookup
        self.host_names = frozenset(map(canonical_uri_host, uris))
        self.loads: dict[tuple[int, str], GatewayLoad] = {}
        self._resource_sets: dict[tuple[int, str], GatewaySet] = {}

    def attach_hooks(self, features: Features) -> None:
        """Subscribe to the routing hooks, and register the gateways with toll fraud protection."""
        super().attach_hooks(features)
        features[ProtectedAddresses].gateways = self

    def is_trusted(self, address: Address) -> bool:
        """Return True if the address belongs to a gateway."""
        return self.sources.find_gateway(address, b"") is not None

    def local_name_for(self, source: Address, socket: bytes) -> bytes:
        """Return the `our_name` setting of the gateway at an address; empty if there is none."""
        gateway = self.sources.find_gateway(source, socket)
        return b"" if gateway is None else gateway.our_name

    def on_fork_failed(self, request: Any, fork: Any, now: float) -> bool:
        """Send an in-dialog request again with credentials if a gateway has challenged it."""
        return bool(fork.is_in_dialog) and retry_with_trunk_auth(self, request, fork, now)

    def load_timeouts(self, sets: Mapping[str, Any]) -> None:
        """Load each gateway set's failover timeouts from the configuration."""
        for title, each in sets.items():
            timeouts = FailoverTimeouts(each.silence, each.ringing_within, each.next_after_183)
            self.timeouts[title] = timeouts
            if each.table == "dr_gateways":
                self.timeouts[PREFIX_ROUTING_KEY] = timeouts

    def get_gateway_set(self, name: str) -> GatewaySet:
        """Return the gateway set with this name; a group missing from its table is an empty set."""
        found = self.sets.get(name)
        title, _, group = name.partition(":")
        if found is None and group and title in self.timeouts and title not in self.sets:
            return GatewaySet([], 0)
        if found is None:
            raise ValueError(f"there is no [gateways.{name}]")
        return found

    def filter_by_resource(self, members: GatewaySet, resource: str) -> GatewaySet:
        """Return the gateways of a set that offer a load_balancer resource, such as transcoding.

        Each gets that resource's call limit in place of its own.
        """
        found = self._resource_sets.get((id(members), resource))
        if found is None:
            made = [
                Gateway(each.entry._replace(calls=calls[resource]), each.row, each.keeps_uri)
                for each, calls in (
                    (each, each.entry.call_limits_by_resource) for each in members.members
                )
                if resource in calls
            ]
            found = GatewaySet(made, members.order, members.first_ignores_priority)
            self._resource_sets[id(members), resource] = found
        return found

    def create_gateway_selector(
        self, members: GatewaySet, worker: WorkerContext, key: str | bytes | None, resource: str
    ) -> GatewaySelector:
        """Return the iterator that selects gateways from a set for one request."""
        calls = partial(self.estimated_calls, worker, resource)
        key = key.encode() if isinstance(key, str) else key
        return GatewaySelector(members, self.table, self.uniform, calls, worker.wall_ms, key)

    def estimated_calls(self, worker: WorkerContext, resource: str, gateway: Gateway) -> int:
        """Return a gateway's approximate call count, for load balancing but not for limits."""
        load = self.loads.get((gateway.row, resource))
        if load is None or not 0 <= worker.wall_ms - load.counted_at_ms < LOAD_RECOUNT_MS:
            load = GatewayLoad(_active_call_count(worker, gateway, resource), worker.wall_ms)
            self.loads[gateway.row, resource] = load
        return load.estimated_calls

    def gateway(self, name: str) -> Gateway | None:
        """Return the gateway with this name, or None."""
        return self._by_name.get(name)


class GatewayResult:
    """The result of routing a request to a gateway set with `relay_to`."""

    def __init__(self, resource: str = "") -> None:
        self.resource = resource  # the resource that the call needs; "" for none
        self.status = UNAVAILABLE  # the final status, as in the result of `relay()`
        self.response: Message | None = None  # the best failure response
        self.gateway: Gateway | None = None  # the gateway that accepted the request
        self.tried: list[Gateway] = []
        self.attempts: list[tuple[Gateway, Branch]] = []

    def set_best_failure(self, context: Fork) -> None:
        """Set `status` and `response` to the best failure of all attempts."""
        first = context.branches.index(self.attempts[0][1])
        self.status = context.best_failure_status(first)
        self.response = context.best_failed_branch(first).response

    def accepting_gateway(self, context: Fork) -> Gateway:
        """Return the gateway that responded with 2xx."""
        for gateway, branch in self.attempts:
            if 200 <= _deciding_branch(context, branch.target).status < 300:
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
) -> GatewayResult:
    """Forward a request to a gateway set, failing over until one gateway accepts it."""
    worker = request.worker
    gateways: Gateways | None = worker.features.get(Gateways)
    if gateways is None:
        raise RuntimeError("this node has no gateways")
    if request.in_dialog:
        return await _relay_in_dialog(request, timeout, silence)
    if resource and isinstance(where, Routes) and not where.set_name:
        raise ValueError("resource cannot be used with routes from dr_rules")
    members = where if isinstance(where, Routes) else gateways.get_gateway_set(where)
    if resource and not isinstance(members, Routes):
        members = gateways.filter_by_resource(members, resource)
    key = key or _default_key(request, members)
    selection = gateways.create_gateway_selector(members, worker, key, resource)
    title = (where.set_name if isinstance(where, Routes) else where).partition(":")[0]
    timeouts = gateways.timeouts.get(title, FailoverTimeouts())
    if silence is not None:
        timeouts = timeouts._replace(silence=silence)
    result = GatewayResult(resource)

    def others() -> bool:
        """Return True if an untried gateway has capacity and another attempt is allowed."""
        if at_most and len(result.tried) >= at_most:
            return False
        return any(
            each not in selection.tried and has_free_channel(request, each, resource)
            for each in members.members
        )

    may_wait = True
    while not request.answered and not request.cancelled:
        gateway = _next_gateway(request, gateways, members, selection)
        none_tried = gateway is None and not result.tried
        if none_tried and may_wait and _is_quota_exhausted(request, members, resource):
            may_wait = False
            await request.pause(QUOTA_WAIT_S)
            selection = gateways.create_gateway_selector(members, worker, key, resource)
            continue
        if gateway is None or (at_most and len(result.tried) >= at_most):
            break
        if not _acquire_channel(request, gateway, resource):
            continue
        result.tried.append(gateway)
        if not await _try_gateway(request, gateway, result, try_next, timeout, timeouts, others):
            break
    if not result.tried:
        request.fallback_status = UNAVAILABLE if members.members else NOT_FOUND
        request.refuser = NO_GATEWAY
    return result


def _default_key(request: ProxyRequest, members: GatewaySet) -> bytes | None:
    """Return the hash key that sends all requests of one user to the same gateway.

    It applies if the policy gives no key. The result is None if the set's normal order is to be
    used.
    """
    if not is_user_affine(members, request.method):
        return None
    if request.method != "REGISTER" and sending_gateway(request) is not None:
        return None  # a trunk may send all its calls with one From
    return sending_user(request.message) or None


def _next_gateway(
    request: ProxyRequest, gateways: Gateways, members: GatewaySet, selection: GatewaySelector
) -> Gateway | None:
    """Return the next gateway to try for a request, or None if none is left.

    A request that responds to a gateway's digest challenge goes to that gateway first.
    """
    wall_ms, table = request.worker.wall_ms, gateways.table
    if not selection.tried:
        gateway = gateways.challengers.pop(request.message.call_id, members)
        if (
            gateway
            and not table.is_disabled(gateway.row)
            and table.is_gateway_available(gateway.row, wall_ms)
        ):
            selection.tried.append(gateway)
            return gateway
    return selection.next_gateway(wall_ms)


async def _relay_in_dialog(
    request: ProxyRequest, timeout: float | None, silence: float | None
) -> GatewayResult:
    """Forward an in-dialog request along its route set, ignoring the gateway set."""
    result = GatewayResult()
    if request.came_by_our_route:
        outcome = await request.relay(None, timeout, silence)
        result.status, result.response = outcome.status, outcome.response
    else:
        result.status = request.fallback_status = NO_DIALOG
    return result


async def _try_gateway(
    request: ProxyRequest,
    gateway: Gateway,
    result: GatewayResult,
    try_next: Collection[int],
    timeout: float | None,
    timeouts: FailoverTimeouts,
    has_alternative: Callable[[], bool],
) -> bool:
    """Send a request to one gateway, resending it with trunk credentials if challenged.

    Return True if it failed in a way that allows failover to the next gateway.
    """
    worker = request.worker
    health.record_trial_call(worker.features[Gateways].table, gateway.row, worker.wall_ms)
    started = worker.now
    number = worker.emergency.dialled_number(request.uri)
    as_dialled = worker.emergency.is_emergency_number(number)
    target = gateway.target(request.relaying.request_uri, number, as_dialled)
    if gateway.our_name and _is_transferred_back(request):
        target = gateway.target_with_uri(request.relaying.request_uri)
    relaying = request.relaying
    relaying.gateways_tried = [*(relaying.gateways_tried or ()), (target, gateway.name.encode())]
    login = TrunkAuthentication(worker.features.get(Gateways), request.relaying, gateway, target)
    ringing: RingingTimer | None = None
    while True:
        relayed = request.relay([target], timeout, timeouts.silence)
        context = request.context
        # the request ended before it could be sent
        if context is None or request.answered or request.dropped:
            result.status = relayed.status
            return False
        result.attempts.append((gateway, context.branches[-1]))
        context.ignored_ring_status = 183 if timeouts.next_after_183 else 0
        if ringing is not None:  # resent with credentials: the original timeout keeps running
            ringing.branch = context.branches[-1]
        elif timeouts.ringing_within and request.method == "INVITE":
            ringing = RingingTimer(context, timeouts.ringing_within, has_alternative)
        outcome = await relayed
        branch = _deciding_branch(context, target)
        result.status, result.response = outcome.status, outcome.response
        if outcome.status >= 300:
            result.set_best_failure(context)
        is_asked = login.is_challenged(branch)
        if is_asked and login.prepare_retry(branch):
            continue
        login.restore_cseq()
        _record_gateway_result(request, gateway, branch, started)
        if is_asked:
            on_credentials_rejected(worker, worker.features.get(Gateways), gateway, branch)
            result.set_best_failure(context)
        if not 200 <= outcome.status < 300:
            _release_channel(request, gateway, result.resource)
            waited_enough = ringing is not None and ringing.expired
            return waited_enough or (not branch.rang_at and branch.status in try_next)
        result.gateway = result.accepting_gateway(context)
        if result.gateway is not gateway:  # a late 2xx from an earlier gateway
            _release_channel(request, gateway, result.resource)
            _acquire_channel(request, result.gateway, result.resource, False)
        return False


def _branches_to(context: Fork, target: Target) -> list[Branch]:
    """Return the branches to a gateway, one per address tried, oldest first."""
    return [each for each in context.branches if each.target is target]


def _deciding_branch(context: Fork, target: Target) -> Branch:
    """Return the branch whose status counts as a gateway's result.

    A gateway has one branch per address tried. One with a 2xx is preferred, otherwise the last one
    counts.
    """
    tried = _branches_to(context, target)
    return next((each for each in tried if 200 <= each.status < 300), tried[-1])


def _is_transferred_back(request: ProxyRequest) -> bool:
    """Return True if an INVITE carries out a gateway's REFER and is addressed to a gateway's host.

    Its Request-URI must then stay as the Refer-To gave it, because Microsoft Teams identifies the
    transfer target by the parameters of that URI.
    """
    server = request.server
    if server is None or server.listener != LOCAL_LISTENER or request.forwarder is not None:
        return False
    is_named = (
        canonical_uri_host(request.relaying.request_uri)
        in request.worker.features[Gateways].host_names
    )
    return is_named and sending_gateway(request) is not None


def sending_gateway(request: ProxyRequest) -> Gateway | None:
    """Return the gateway that sent a request; None if none did, or if a user forwards it."""
    gateways = request.worker.features.get(Gateways)
    if gateways is None or request.forwarder is not None:
        return None
    listener: Address = request.worker.identity.listeners[request.listener]
    return gateways.sources.find_gateway(request.source, listener.hostport)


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
        group = router.find_caller_group(user, host)
    return router.select_gateways(number, group, gateways.uniform)


# -- gateway channels ---------------------------------------------------------------------------


def _active_call_count(worker: WorkerContext, gateway: Gateway, resource: str) -> int:
    """Return a gateway's number of active calls, in total or for one resource."""
    if worker.dialogs is None:
        return 0
    name = gateway_profile_value(gateway.name, resource).encode()
    return worker.dialogs.store.profiles.count_dialogs(GATEWAY, name, worker.wall)


def _capacity_row(table: GatewayTable, gateway: Gateway, resource: str) -> int:
    """Return the index of the shared gateway table's row that holds a gateway's call limit.

    With `resource`, it is the row for that resource of the gateway, or -1 if there is none.
    """
    return (
        table.find_row(gateway_profile_value(gateway.name, resource).encode())
        if resource
        else gateway.row
    )


def _call_limit(table: GatewayTable, gateway: Gateway, resource: str) -> int | None:
    """Return a gateway's concurrent call limit, or None if it is unlimited."""
    row = _capacity_row(table, gateway, resource)
    resized = table.read_u32(row, CALL_LIMIT_OVERRIDE) if row >= 0 else 0
    return resized - 1 if resized else gateway.calls or None


def has_free_channel(request: ProxyRequest, gateway: Gateway, resource: str) -> bool:
    """Return True if a gateway is enabled, ready and probably below its call limit."""
    worker, table = request.worker, request.worker.features[Gateways].table
    if table.is_disabled(gateway.row) or not table.is_gateway_available(
        gateway.row, worker.wall_ms
    ):
        return False
    limit = _call_limit(table, gateway, resource)
    return (
        limit is None
        or request.is_emergency
        or _active_call_count(worker, gateway, resource) < limit
    )


def _is_quota_exhausted(request: ProxyRequest, members: GatewaySet, resource: str) -> bool:
    """Return True if a gateway has room for a call, but this node has used up its share of the
    limit.

    In a cluster, a gateway's concurrent call limit is divided into quotas for the nodes.
    """
    worker = request.worker
    if worker.dialogs is None:
        return False
    profiles, table = worker.dialogs.store.profiles, worker.features[Gateways].table
    for gateway in members.members if profiles.uses_quotas else ():
        limit = _call_limit(table, gateway, resource)
        if limit is None or table.is_disabled(gateway.row):
            continue
        if _active_call_count(worker, gateway, resource) >= limit:
            continue
        place = gateway_quota_key(gateway_profile_value(gateway.name, resource).encode())
        if profiles.table.member_count(place, worker.wall) >= QUOTA_BASE:
            return True
    return False


def _acquire_channel(
    request: ProxyRequest, gateway: Gateway, resource: str, limited: bool = True
) -> bool:
    """Reserve a channel on a gateway; return False if its call or CPS limit is reached.

    Emergency calls ignore both limits.
    """
    worker = request.worker
    table: GatewayTable = worker.features[Gateways].table
    if request.method != "INVITE":
        return True
    limited = limited and not request.is_emergency
    if worker.dialogs is not None:
        limit = _call_limit(table, gateway, resource) if limited else None
        name = gateway_profile_value(gateway.name, resource)
        if not add_to_profile(request, GATEWAY_PROFILE, name, limit) and limit is not None:
            for row in {gateway.row, _capacity_row(table, gateway, resource)} - {-1}:
                table.increment_counter(row, OVER_CALL_LIMIT)
            return False
        if resource:  # also count it in the gateway's total
            add_to_profile(request, GATEWAY_PROFILE, gateway.name, None)
    if limited and gateway.per_second and Ratelimit in worker.features:
        pipe = f"{GATEWAY_PROFILE}:{gateway.name}"
        if not worker.features[Ratelimit].admit_request(
            pipe, gateway.per_second, "SECOND", worker.now
        ):
            _release_channel(request, gateway, resource)
            table.increment_counter(gateway.row, OVER_CPS_LIMIT)
            return False
    load = worker.features[Gateways].loads.get((gateway.row, resource))
    if load is not None:
        load.estimated_calls += 1
    return True


def _release_channel(request: ProxyRequest, gateway: Gateway, resource: str) -> None:
    """Release the request's channel on a gateway."""
    if request.method == "INVITE" and request.worker.dialogs is not None:
        for name in {gateway.name, gateway_profile_value(gateway.name, resource)}:
            remove_from_profile(request, GATEWAY_PROFILE, name)


# -- gateway health and statistics ----------------------------------------------------------------


def _record_gateway_result(
    request: ProxyRequest, gateway: Gateway, branch: Branch, started: float
) -> None:
    """Update a gateway's health and statistics from the result of a branch."""
    worker = request.worker
    table: GatewayTable = worker.features[Gateways].table
    row, status, response = gateway.row, branch.status, branch.response
    now_ms, wall_ms = int(worker.now * 1_000), worker.wall_ms
    is_for_caller = not gateway.username  # otherwise the gateway has rejected our credentials
    if is_for_caller and status in CHALLENGES:
        worker.features[Gateways].challengers.remember(request.message.call_id, gateway)
    will_be_retried = is_for_caller and is_ordinary_challenge(request.relaying, branch)
    if request.method == "INVITE" and not will_be_retried:
        _count_gateway_call(table, row, branch, started, worker.now)
    if (
        200 <= status < 300
        or (response is not None and status != UNAVAILABLE)
        or branch.has_provisional
    ):
        turned = health.record_gateway_success(table, row, now_ms, wall_ms)
    elif response is not None:
        turned = health.record_gateway_failure(table, row, b"503 " + response.reason, wall_ms)
    elif request.cancelled:
        return  # the caller cancelled before the timeout
    else:
        table.increment_counter(row, RESPONSE_TIMEOUTS)
        turned = health.record_gateway_failure(table, row, no_response_reason(branch), wall_ms)
    if response is not None and status == UNAVAILABLE:
        for value in response.named(b"Retry-After"):
            health.suspend_gateway(table, row, health.parse_retry_after(value), wall_ms)
    if turned:
        log_gateway_state(worker, gateway)


def _count_gateway_call(
    table: GatewayTable, row: int, branch: Branch, started: float, now: float
) -> None:
    """Update a gateway's call counters from the result of an INVITE branch."""
    answered = 200 <= branch.status < 300
    table.increment_counter(row, CALLS_ATTEMPTED)
    if answered:
        table.increment_counter(row, CALLS_ANSWERED)
    elif branch.response is not None:
        table.count_failure(row, branch.status)
    if branch.rang_at or answered:
        table.increment_counter(row, CALLS_RINGING)
        table.increment_counter(
            row, POST_DIAL_DELAY_MS, int(((branch.rang_at or now) - started) * 1_000)
        )


def no_response_reason(branch: Branch) -> bytes:
    """Return the failure reason for a branch that got no response from its gateway."""
    if branch.status != UNAVAILABLE:
        return NO_ANSWER
    return UNREACHABLE if branch.address is not None or branch.addresses else NO_ADDRESS


def log_gateway_state(worker: WorkerContext, gateway: Gateway) -> None:
    """Log that a gateway has gone down or come back up."""
    table: GatewayTable = worker.features[Gateways].table
    if table.read_u32(gateway.row, DOWN):
        reason = table.down_reason(gateway.row)
        worker.log.warning("gateway is down", gateway=gateway.name, reason=reason)
    else:
        worker.log.warning("gateway is up again", gateway=gateway.name)
