"""One worker's gateway sets, and finding the gateway that a request comes from."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

from proxy.constants import TRANSPORT_SPECS
from proxy.core.context import WorkerContext
from proxy.core.default_checks import DefaultChecks
from proxy.core.fork import Fork
from proxy.core.forwarding import ForwardingState
from proxy.core.hooks import Feature, PolicyHandler
from proxy.core.proxy_request import ProxyRequest
from proxy.core.registry import FeatureRegistry
from proxy.core.request import ServerRequest
from proxy.dialog.feature_state.trunk import Trunk
from proxy.features.gateways.affinity import GatewayAuthChallengeTracker
from proxy.features.gateways.channels import active_call_count
from proxy.features.gateways.related_calls import note_hold_state
from proxy.features.gateways.trunk_auth import retry_with_trunk_auth
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses, canonical_uri_host
from proxy.gateways.gateway import Gateway, GatewaySet
from proxy.gateways.rate_table import RateTable
from proxy.gateways.roles import RECORDER, GatewayRoles
from proxy.gateways.routes import DynamicRouter, Routes
from proxy.gateways.selection import ORDER_BY_FREE_CAPACITY, GatewaySelector
from proxy.gateways.sources import GatewaysBySourceAddress
from proxy.registrar.domains import is_ip_address
from proxy.shm.gateway_table import GatewayTable
from proxy.sip.address import Address
from proxy.sip.uri import Uri, parse_uri

_PREFIX_ROUTING_SET_NAME = ""  # used as the set name in prefix-based routing
# interval between recounts of a gateway's calls for load balancing
_ACTIVE_CALLS_RECOUNT_INTERVAL_MS = 200


class ApproximateCallCount:
    """An estimate of a gateway's active calls, which avoids counting them for every request.

    It is the number counted at `counted_at_ms` plus the calls that this worker has routed to the
    gateway since.
    """

    __slots__ = ("counted_at_ms", "estimated_calls")

    def __init__(self, estimated_calls: int, counted_at_ms: int) -> None:
        self.estimated_calls = estimated_calls
        self.counted_at_ms = counted_at_ms


class FailoverTimeouts:
    """The timeouts after which a gateway set fails over. The defaults apply to routes, and equal a set's defaults."""

    def __init__(
        self, response_timeout: float = 4.0, max_post_dial_delay: float = 20.0, is_183_ignored_as_ringing: bool = False
    ) -> None:
        self.response_timeout = response_timeout  # seconds until the first response
        self.max_post_dial_delay = max_post_dial_delay  # seconds until ringing; 0: no limit
        # a 183 does not count as ringing
        self.is_183_ignored_as_ringing = is_183_ignored_as_ringing


class Gateways(Feature):
    """The gateway sets as one worker process has loaded them, and the selection of a gateway from a
    set. The state of each gateway is in a table that all workers share.
    """

    def __init__(
        self,
        sets: dict[str, GatewaySet],
        state_table: GatewayTable,
        random_float_function: Callable[[], float],
        dynamic_router: DynamicRouter | None = None,
    ) -> None:
        self.sets = sets
        self.state_table = state_table
        self.random_float_function = random_float_function
        self.dynamic_router = dynamic_router
        self.rate_tables: dict[str, RateTable] = {}  # by gateway name
        self.timeouts_by_set_name: dict[str, FailoverTimeouts] = {}  # by configured set name
        self._by_name = {member.name: member for group in sets.values() for member in group.members}
        self.index_by_source_address = GatewaysBySourceAddress(
            member for group in sets.values() for member in group.members
        )
        self.roles = GatewayRoles(sets, {})
        self.digest_retry_affinity = GatewayAuthChallengeTracker()
        uris = {member.uri for group in sets.values() for member in group.members}
        # as configured, before any DNS lookup
        self.configured_host_names = frozenset(map(canonical_uri_host, uris))
        self.active_call_estimates: dict[tuple[int, str], ApproximateCallCount] = {}
        self._subsets_by_lb_resource: dict[tuple[int, str], GatewaySet] = {}

    def attach_hooks(self, feature_registry: FeatureRegistry) -> None:
        """Subscribe to the routing hooks, and tell toll fraud protection which gateways exist."""
        Feature.attach_hooks(self, feature_registry)
        checks = feature_registry.get(DefaultChecks)
        self.roles.assign(None if checks is None else checks.recorder_sets)
        feature_registry[GatewayAndTrustedAddresses].set_gateways(self)

    def is_in_trust_domain(self, address: Address) -> bool:
        """Return True if the address belongs to a gateway other than a recorder."""
        return self.index_by_source_address.find_gateway(address, b"") is not None and not self.is_recorder(address)

    def is_recorder(self, address: Address) -> bool:
        """Return True if all gateways at a host are recorders, whose requests count as those of any other host."""
        return self.roles.has_recorders and self.roles.find_role(self._list_gateways_at(address)) == RECORDER

    def find_role(self, address: Address, socket: bytes) -> str:
        """Return the role of the gateway that sends from an address to the listener `socket`; "" if there is none."""
        gateway = self.index_by_source_address.find_gateway(address, socket)
        return self.roles.find_role(self._list_gateways_at(address) if gateway is None else [gateway])

    def list_gateways_named(self, hosts: Collection[bytes]) -> list[Gateway]:
        """Return the gateways whose URI has one of these canonical hosts."""
        if self.configured_host_names.isdisjoint(hosts):
            return []
        return [gateway for gateway in self._by_name.values() if canonical_uri_host(gateway.uri) in hosts]

    def _list_gateways_at(self, address: Address) -> list[Gateway]:
        """Return the gateways that have an address's host, or else a name in its TLS certificate."""
        at_host = self.index_by_source_address.gateways_at_host(address.host)
        return [*at_host] or self.list_gateways_named(address.tls_server_name.split(b","))

    def find_trunk(self, address: Address, socket: bytes) -> Trunk | None:
        """Return the trunk of the gateway with this address or with a name in its certificate, or None."""
        gateway = self.index_by_source_address.find_gateway(address, socket)
        if gateway is None:
            names = self.configured_host_names.intersection(address.tls_server_name.split(b","))
            return Trunk(min(names)) if names else None
        uri = parse_uri(b"sip:" + gateway.address)
        port = uri.port or TRANSPORT_SPECS[address.transport].default_port
        return Trunk(b"" if is_ip_address(uri.host) else uri.host.lower(), port, gateway.advertised_hostport)

    def on_in_dialog_request(self, forwarding_state: ForwardingState, policy: PolicyHandler) -> PolicyHandler:
        """Note whether a phone puts its call on hold, so that its next call can go to the same gateway."""
        if forwarding_state.is_invite and forwarding_state.dialog_id and len(self._by_name) > 1:
            note_hold_state(forwarding_state)
        return policy

    def on_all_branches_failed(self, request: ServerRequest, fork: Fork, now: float) -> bool:
        """Send an in-dialog request again with credentials if a gateway has challenged it."""
        return bool(fork.is_in_dialog) and retry_with_trunk_auth(self, request, fork, now)

    def configure_sets(self, gateway_sets: Mapping[str, Any]) -> None:
        """Load each gateway set's role and failover timeouts from the configuration, before this is installed."""
        self.roles = GatewayRoles(self.sets, gateway_sets)
        for set_name, item in gateway_sets.items():
            timeouts = FailoverTimeouts(item.silence, item.ringing_within, item.next_after_183)
            self.timeouts_by_set_name[set_name] = timeouts
            if item.table == "dr_gateways":
                self.timeouts_by_set_name[_PREFIX_ROUTING_SET_NAME] = timeouts

    def get_gateway_set(self, name: str) -> GatewaySet:
        """Return the gateway set with this name.

        A name such as `set:1` refers to a group in a database table; if the table has no such
        group, the set is empty.
        """
        gateway_set = self.sets.get(name)
        if gateway_set is not None:
            return gateway_set
        set_name, _, group = name.partition(":")
        if group and set_name in self.timeouts_by_set_name and set_name not in self.sets:
            return GatewaySet([], 0)
        raise ValueError(f"there is no [gateways.{name}]")

    def get_timeouts(self, name: str) -> FailoverTimeouts:
        """Return the failover timeouts of a gateway set.

        A group in a database table, named like `set:1`, has the timeouts configured for `set`.
        """
        timeouts = self.timeouts_by_set_name.get(name)
        if timeouts is None:
            timeouts = self.timeouts_by_set_name.get(name.partition(":")[0])
        return FailoverTimeouts() if timeouts is None else timeouts

    def filter_by_load_balancer_resource(self, members: GatewaySet, load_balancer_resource: str) -> GatewaySet:
        """Return the gateways of a set that offer a load_balancer resource, such as transcoding.

        In the result, each gateway's call limit is replaced by its limit for that resource.
        """
        filtered = self._subsets_by_lb_resource.get((id(members), load_balancer_resource))
        if filtered is None:
            gateways = [
                Gateway(
                    item.definition._replace(calls=calls[load_balancer_resource]),
                    item.state_table_row,
                    item.keeps_request_uri,
                )
                for item, calls in ((item, item.definition.call_limits_by_resource) for item in members.members)
                if load_balancer_resource in calls
            ]
            filtered = GatewaySet(gateways, members.selection_strategy, members.balances_across_priorities)
            self._subsets_by_lb_resource[id(members), load_balancer_resource] = filtered
        return filtered

    def create_gateway_selector(
        self, gateway_set: GatewaySet, worker: WorkerContext, hash_key: str | bytes | None, load_balancer_resource: str
    ) -> GatewaySelector:
        """Return the selector that yields the gateways of a set in the order in which one request
        tries them. Requests with the same `hash_key` get the same order.
        """
        calls = (
            partial(self.approximate_active_calls, worker, load_balancer_resource)
            if gateway_set.selection_strategy == ORDER_BY_FREE_CAPACITY
            else None
        )
        hash_key = hash_key.encode() if isinstance(hash_key, str) else hash_key
        return GatewaySelector(
            gateway_set, self.state_table, self.random_float_function, calls, worker.wall_ms, hash_key
        )

    def approximate_active_calls(self, worker: WorkerContext, load_balancer_resource: str, gateway: Gateway) -> int:
        """Return a gateway's approximate number of active calls, which is recounted only periodically.

        It is accurate enough for load balancing, but not for enforcing limits. If
        `load_balancer_resource` names a load_balancer resource, only the calls that use it are
        counted.
        """
        estimate = self.active_call_estimates.get((gateway.state_table_row, load_balancer_resource))
        if estimate is None or not 0 <= worker.wall_ms - estimate.counted_at_ms < _ACTIVE_CALLS_RECOUNT_INTERVAL_MS:
            estimate = ApproximateCallCount(active_call_count(worker, gateway, load_balancer_resource), worker.wall_ms)
            self.active_call_estimates[gateway.state_table_row, load_balancer_resource] = estimate
        return estimate.estimated_calls

    def gateway(self, name: str) -> Gateway | None:
        """Return the gateway with this name, or None."""
        return self._by_name.get(name)


def find_source_gateway(request: ProxyRequest) -> Gateway | None:
    """Return the gateway that sent a request, or None if it did not come from a gateway. The result
    is also None for a recorder, and after a local user's call forwarding has been applied to the request.
    """
    gateways = request.worker.features.get(Gateways)
    if gateways is None or request.forwarded_by is not None or gateways.is_recorder(request.source):
        return None
    listener: Address = request.worker.server_identity.listeners[request.listener]
    return gateways.index_by_source_address.find_gateway(request.source, listener.hostport)


def find_routes(worker: WorkerContext, number: str, caller: Uri, group: int | None) -> Routes:
    """Return the gateways that the dynamic routing table `dr_rules` lists for the called
    `number`. `group` is the rule group; if it is None, the group of `caller` is used.

    An emergency number gets all gateways, unless it has a rule of its own. A rule for a shorter prefix, such as the
    country code 1 for 112, only decides which come first.
    """
    gateways: Gateways | None = worker.features.get(Gateways)
    if gateways is None or gateways.dynamic_router is None:
        raise RuntimeError('no [gateways] set has table = "dr_gateways", or the table is not loaded yet')
    router = gateways.dynamic_router
    if group is None:
        user, host = caller.user.decode("utf-8", "replace"), caller.host.decode("utf-8", "replace")
        group = router.find_caller_group(user, host)
    routes = router.select_gateways(number, group, gateways.random_float_function)
    if not worker.emergency_call_matcher.is_emergency_number(number.encode()):
        return routes
    if routes.members and routes.prefix.lstrip("+") == number.lstrip("+"):
        return routes
    others = [gateway for gateway in router.gateways.values() if gateway not in routes.members]
    return Routes(routes.members + others, routes.prefix, routes.rule)
