"""Channels of gateways: their limits on concurrent calls and calls per second (CPS)."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.proxy_request import ProxyRequest
from proxy.dialog.profiles import COUNT_WHEN_QUOTA_IS_FULL, GATEWAY_CALLS_PROFILE, gateway_quota_key
from proxy.features.dialog_tracking.profiles import add_to_profile, remove_from_profile
from proxy.features.policy_tools.ratelimit import Ratelimit
from proxy.gateways.gateway import Gateway, GatewaySet, gateway_call_counter_key
from proxy.shm.gateway_table import (
    CALL_LIMIT_OVERRIDE_FIELD,
    OVER_CALL_LIMIT_COUNTER,
    OVER_CPS_LIMIT_COUNTER,
    GatewayTable,
)

_UNLIMITED_CALLS = -1


def _gateway_profile_value(gateway: Gateway, load_balancer_resource: str) -> bytes:
    """Return the dialog profile value under which a gateway's calls are counted, per load_balancer
    `load_balancer_resource` if one is given.
    """
    if not load_balancer_resource:
        return gateway.name_bytes
    return gateway_call_counter_key(gateway.name, load_balancer_resource).encode()


def active_call_count(worker: WorkerContext, gateway: Gateway, load_balancer_resource: str) -> int:
    """Return the number of active calls on a gateway. If `load_balancer_resource` names a
    load_balancer resource, only the calls that use it are counted.
    """
    if worker.dialog_tracker is None:
        return 0
    value = _gateway_profile_value(gateway, load_balancer_resource)
    return worker.dialog_tracker.store.profiles.count_dialogs(GATEWAY_CALLS_PROFILE, value, worker.wall)


def _call_limit_row_index(table: GatewayTable, gateway: Gateway, load_balancer_resource: str) -> int:
    """Return the index of the shared gateway table's row that holds a gateway's call limit.

    With `load_balancer_resource`, it is the row for that resource of the gateway, or -1 if there is
    none.
    """
    return (
        table.find_row(_gateway_profile_value(gateway, load_balancer_resource))
        if load_balancer_resource
        else gateway.state_table_row
    )


def _call_limit(table: GatewayTable, gateway: Gateway, load_balancer_resource: str) -> int:
    """Return a gateway's concurrent call limit, or `_UNLIMITED_CALLS`."""
    row = _call_limit_row_index(table, gateway, load_balancer_resource)
    override = table.read_u32(row, CALL_LIMIT_OVERRIDE_FIELD) if row >= 0 else 0
    return override - 1 if override else gateway.max_concurrent_calls or _UNLIMITED_CALLS


def is_channel_free(request: ProxyRequest, table: GatewayTable, gateway: Gateway, load_balancer_resource: str) -> bool:
    """Return True if a gateway can take another call: it is not disabled, not considered down, and
    below its concurrent call limit. No channel is reserved, so another call may still take the last
    one.
    """
    worker, row = request.worker, gateway.state_table_row
    if table.is_disabled(row) or not table.is_gateway_available(row, worker.wall_ms):
        return False
    return is_below_call_limit(request, table, gateway, load_balancer_resource)


def is_below_call_limit(
    request: ProxyRequest, table: GatewayTable, gateway: Gateway, load_balancer_resource: str
) -> bool:
    """Return True if a gateway is below its concurrent call limit, or if the request is an
    emergency call. No channel is reserved, so another call may still take the last one.
    """
    limit = _call_limit(table, gateway, load_balancer_resource)
    if limit == _UNLIMITED_CALLS or request.is_emergency:
        return True
    return active_call_count(request.worker, gateway, load_balancer_resource) < limit


def is_node_quota_exhausted(
    worker: WorkerContext, table: GatewayTable, gateway_set: GatewaySet, load_balancer_resource: str
) -> bool:
    """Return True if a gateway is below its call limit, but this node has used up its share.

    In a cluster, a gateway's concurrent call limit is divided into quotas for the nodes.
    """
    if worker.dialog_tracker is None:
        return False
    profiles = worker.dialog_tracker.store.profiles
    for gateway in gateway_set.members if profiles.uses_gateway_quotas else ():
        limit = _call_limit(table, gateway, load_balancer_resource)
        if limit == _UNLIMITED_CALLS or table.is_disabled(gateway.state_table_row):
            continue
        if active_call_count(worker, gateway, load_balancer_resource) >= limit:
            continue
        quota = gateway_quota_key(_gateway_profile_value(gateway, load_balancer_resource))
        if profiles.table.member_count(quota, worker.wall) >= COUNT_WHEN_QUOTA_IS_FULL:
            return True
    return False


def acquire_channel(
    request: ProxyRequest,
    gateway_table: GatewayTable,
    gateway: Gateway,
    load_balancer_resource: str,
    enforces_limits: bool,
) -> bool:
    """Reserve a channel (one concurrent call) on a gateway. Return False if its concurrent call
    limit or CPS limit is reached.

    Emergency calls ignore both limits, and so does every call unless `enforces_limits` is set.
    """
    worker = request.worker
    if not request.forwarding.is_invite:
        return True
    if worker.dialog_tracker is not None:
        limit = _call_limit(gateway_table, gateway, load_balancer_resource) if enforces_limits else _UNLIMITED_CALLS
        value = _gateway_profile_value(gateway, load_balancer_resource)
        if limit == _UNLIMITED_CALLS:
            add_to_profile(request, GATEWAY_CALLS_PROFILE, value, None)
        elif not add_to_profile(request, GATEWAY_CALLS_PROFILE, value, limit) and not request.is_emergency:
            for row in {
                gateway.state_table_row,
                _call_limit_row_index(gateway_table, gateway, load_balancer_resource),
            } - {-1}:
                gateway_table.increment_counter(row, OVER_CALL_LIMIT_COUNTER)
            return False
        if load_balancer_resource:  # also count it in the gateway's total
            add_to_profile(request, GATEWAY_CALLS_PROFILE, gateway.name_bytes, None)
    if enforces_limits and gateway.max_calls_per_second and not request.is_emergency:
        rates = worker.features.get(Ratelimit)
        pipe = "gateway:" + gateway.name
        if rates and not rates.admit_request(pipe, gateway.max_calls_per_second, "SECOND", worker.now):
            release_channel(request, gateway, load_balancer_resource)
            gateway_table.increment_counter(gateway.state_table_row, OVER_CPS_LIMIT_COUNTER)
            return False
    return True


def release_channel(request: ProxyRequest, gateway: Gateway, load_balancer_resource: str) -> None:
    """Stop counting a request's call against a gateway's concurrent call limit."""
    if request.forwarding.is_invite and request.worker.dialog_tracker is not None:
        remove_from_profile(request, GATEWAY_CALLS_PROFILE, gateway.name_bytes)
        if load_balancer_resource:
            remove_from_profile(request, GATEWAY_CALLS_PROFILE, _gateway_profile_value(gateway, load_balancer_resource))
