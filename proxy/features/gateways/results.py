"""Updates a gateway's health and call statistics from the result of each request.

Only a request that has left this node counts. One that failed before, as at the media relay or at the transaction
limit, says nothing about the gateway. A gateway without a usable address is marked down, but is charged with no call.
"""

from __future__ import annotations

import cython

from proxy.constants import UDP
from proxy.core.branch import CHALLENGE_STATUSES, Branch
from proxy.core.context import WorkerContext
from proxy.core.diagnosis import has_unresolved_host
from proxy.core.proxy_request import ProxyRequest
from proxy.core.reject_reasons import is_challenge_meant_for_caller
from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.gateway import Gateway
from proxy.gateways.health import (
    parse_retry_after,
    record_gateway_failure,
    record_gateway_success,
    record_rejected_call,
    suspend_gateway,
)
from proxy.shm.gateway_table import (
    CALLS_ANSWERED_COUNTER,
    CALLS_ATTEMPTED_COUNTER,
    CALLS_RINGING_OR_ANSWERED_COUNTER,
    IS_DOWN_FIELD,
    POST_DIAL_DELAY_MS_COUNTER,
    RESPONSE_TIMEOUTS_COUNTER,
    GatewayTable,
)

REASON_NO_RESPONSE = b"no answer"
REASON_GATEWAY_HAS_NO_ADDRESS = b"no address"
REASON_UNREACHABLE = b"unreachable"
# Only the reason, which is replicated, shows that a gateway is down although it responds.
REASON_PREFIX_OF_503 = b"503 "
STATUS_UNAVAILABLE = 503


def record_gateway_result(
    request: ProxyRequest, gateways: Gateways, gateway: Gateway, branch: Branch, started_at: float
) -> None:
    """Update a gateway's health and statistics from the result of a branch."""
    worker, table = request.worker, gateways.state_table
    row, status, response = gateway.state_table_row, branch.status, branch.response
    now_ms, wall_ms = cython.cast(cython.longlong, worker.now * 1_000), worker.wall_ms
    if response is None and status >= 300 and not _has_left(branch):
        _record_unsent_request(worker, table, gateway, branch)
        return
    will_be_retried = False
    # With a `username`, a challenge means that the gateway has rejected our credentials.
    if status >= 300 and status in CHALLENGE_STATUSES and not gateway.username:
        gateways.digest_retry_affinity.record_challenge(request.message.call_id, gateway)
        will_be_retried = is_challenge_meant_for_caller(request.forwarding, branch)
    if request.forwarding.is_invite and not will_be_retried:
        _count_gateway_call(table, row, branch, started_at, worker.now)
    if (
        200 <= status < 300
        or (response is not None and status != STATUS_UNAVAILABLE)
        or branch.has_provisional_response
    ):
        has_changed = record_gateway_success(table, row, now_ms, wall_ms)
    elif response is not None and request.forwarding.is_invite and not response.named(b"Retry-After"):
        has_changed = record_rejected_call(table, row, REASON_PREFIX_OF_503 + response.reason, wall_ms)
    elif response is not None:
        has_changed = record_gateway_failure(table, row, REASON_PREFIX_OF_503 + response.reason, wall_ms)
    elif request.cancelled:
        return  # the caller cancelled before the timeout
    else:
        table.increment_counter(row, RESPONSE_TIMEOUTS_COUNTER)
        reason = REASON_UNREACHABLE if status == STATUS_UNAVAILABLE else REASON_NO_RESPONSE
        has_changed = record_gateway_failure(table, row, reason, wall_ms)
    if response is not None and status == STATUS_UNAVAILABLE:
        for value in response.named(b"Retry-After"):
            suspend_gateway(table, row, parse_retry_after(value), wall_ms)
    if has_changed:
        log_gateway_state(worker, gateway)


def _count_gateway_call(table: GatewayTable, row: int, branch: Branch, started_at: float, now: float) -> None:
    """Update a gateway's call counters from the result of an INVITE branch."""
    is_answered = 200 <= branch.status < 300
    table.increment_counter(row, CALLS_ATTEMPTED_COUNTER)
    if is_answered:
        table.increment_counter(row, CALLS_ANSWERED_COUNTER)
    elif branch.response is not None:
        table.count_failure(row, branch.status)
    if branch.ringing_since or is_answered:
        table.increment_counter(row, CALLS_RINGING_OR_ANSWERED_COUNTER)
        delay_ms = cython.cast(cython.longlong, ((branch.ringing_since or now) - started_at) * 1_000)
        table.increment_counter(row, POST_DIAL_DELAY_MS_COUNTER, delay_ms)


def _has_left(branch: Branch) -> bool:
    """Return True if a branch without a final response was sent. For TCP and TLS, a connection attempt counts."""
    if branch.destination is None:
        return False
    is_send_error = branch.failure_status == STATUS_UNAVAILABLE and not branch.failure_response
    return branch.has_provisional_response or branch.destination.transport != UDP or not is_send_error


def _record_unsent_request(worker: WorkerContext, table: GatewayTable, gateway: Gateway, branch: Branch) -> None:
    """Count a failed health check if the gateway's own address is the reason why nothing was sent."""
    if branch.destination is not None:
        reason = REASON_UNREACHABLE
    elif branch.status == STATUS_UNAVAILABLE and has_unresolved_host(branch):
        reason = REASON_GATEWAY_HAS_NO_ADDRESS
    else:
        return
    if record_gateway_failure(table, gateway.state_table_row, reason, worker.wall_ms):
        log_gateway_state(worker, gateway)


def log_gateway_state(worker: WorkerContext, gateway: Gateway) -> None:
    """Log that a gateway has gone down or come back up."""
    table: GatewayTable = worker.features[Gateways].state_table
    if table.read_u32(gateway.state_table_row, IS_DOWN_FIELD):
        reason = table.down_reason(gateway.state_table_row)
        worker.log.warning("gateway is down", gateway=gateway.name, reason=reason)
    else:
        worker.log.warning("gateway is up again", gateway=gateway.name)
