"""Gateway health: the rules for marking a gateway down and up again.

Both calls and OPTIONS pings count as health checks. Any response from the network is a success
except 503, by which the gateway says that it is unavailable. Wholesale carriers also send 503 for a number to which
they have no route, so for calls only a long series of them counts.
"""

from __future__ import annotations

from proxy.shm.gateway_table import (
    CONSECUTIVE_503S_FIELD,
    CONSECUTIVE_RESPONSES_FIELD,
    CONSECUTIVE_TIMEOUTS_FIELD,
    IS_DOWN_FIELD,
    LAST_RESPONSE_AT_FIELD,
    NEXT_TRIAL_CALL_AT_FIELD,
    PAUSED_UNTIL_FIELD,
    RECOVERED_AT_FIELD,
    RESPONDS_TO_OPTIONS_FIELD,
    STATE_CHANGED_AT_FIELD,
    GatewayTable,
)

FAILURES_BEFORE_FASTER_PINGS = 2  # consecutive failures after which it is pinged every second
_FAILURES_TO_MARK_DOWN = 3  # consecutive failures after which it is down
_REJECTED_CALLS_TO_MARK_DOWN = 30
_SUCCESSES_TO_MARK_UP = 2  # successes after which it is up again
# interval at which one real call may test a gateway that is down
_DOWN_GATEWAY_TRIAL_INTERVAL_MS = 30_000
_MAX_RETRY_AFTER_S = 300  # maximum Retry-After that is honoured


def record_gateway_success(table: GatewayTable, row: int, now_ms: int, wall_ms: int, is_ping: bool = False) -> bool:
    """Record a gateway's response to a ping or call; return True if it is now up again."""
    table.write_u64(row, LAST_RESPONSE_AT_FIELD, now_ms)
    if is_ping:
        table.write_u32(row, RESPONDS_TO_OPTIONS_FIELD, 1)
    if table.read_u32(row, CONSECUTIVE_TIMEOUTS_FIELD):
        table.write_u32(row, RECOVERED_AT_FIELD, wall_ms // 1_000)
        table.write_u32(row, CONSECUTIVE_TIMEOUTS_FIELD, 0)
    if table.read_u32(row, CONSECUTIVE_503S_FIELD):
        table.write_u32(row, CONSECUTIVE_503S_FIELD, 0)
    if not table.read_u32(row, IS_DOWN_FIELD):
        return False
    responses = table.read_u32(row, CONSECUTIVE_RESPONSES_FIELD) + 1
    table.write_u32(row, CONSECUTIVE_RESPONSES_FIELD, responses)
    if responses < _SUCCESSES_TO_MARK_UP:
        table.write_u64(row, NEXT_TRIAL_CALL_AT_FIELD, wall_ms)
        return False
    return set_gateway_health(table, row, False, b"", wall_ms)


def record_gateway_failure(table: GatewayTable, row: int, reason: bytes, wall_ms: int, is_ping: bool = False) -> bool:
    """Record a failed call or ping; return True if the gateway has now gone down.

    Some carriers accept calls but ignore OPTIONS. Failed pings are therefore ignored for a gateway
    that has responded to a call but never to a ping.
    """
    if is_ping and table.read_u64(row, LAST_RESPONSE_AT_FIELD) and not table.read_u32(row, RESPONDS_TO_OPTIONS_FIELD):
        return False
    timeout_count = table.read_u32(row, CONSECUTIVE_TIMEOUTS_FIELD) + 1
    table.write_u32(row, CONSECUTIVE_TIMEOUTS_FIELD, timeout_count)
    if table.read_u32(row, IS_DOWN_FIELD):
        table.write_u32(row, CONSECUTIVE_RESPONSES_FIELD, 0)
        return False
    return timeout_count >= _FAILURES_TO_MARK_DOWN and set_gateway_health(table, row, True, reason, wall_ms)


def record_rejected_call(table: GatewayTable, row: int, reason: bytes, wall_ms: int) -> bool:
    """Record a 503 without Retry-After in response to a call; return True if the gateway has now gone down."""
    if table.read_u32(row, IS_DOWN_FIELD):
        table.write_u32(row, CONSECUTIVE_RESPONSES_FIELD, 0)
        return False
    count = table.read_u32(row, CONSECUTIVE_503S_FIELD) + 1
    table.write_u32(row, CONSECUTIVE_503S_FIELD, count % _REJECTED_CALLS_TO_MARK_DOWN)
    return count >= _REJECTED_CALLS_TO_MARK_DOWN and set_gateway_health(table, row, True, reason, wall_ms)


def set_gateway_health(table: GatewayTable, row: int, is_down: bool, reason: bytes, wall_ms: int) -> bool:
    """Mark a gateway as down or up, and return True if that changed its state.

    If several processes report the same change, only one of them gets True.
    """
    table.write_u32(row, CONSECUTIVE_RESPONSES_FIELD, 0)
    table.write_u64(row, NEXT_TRIAL_CALL_AT_FIELD, wall_ms + _DOWN_GATEWAY_TRIAL_INTERVAL_MS)
    if not table.compare_swap_u32(row, IS_DOWN_FIELD, not is_down, is_down):
        return False
    table.set_down_reason(row, reason)
    table.write_u64(row, STATE_CHANGED_AT_FIELD, wall_ms // 1_000)
    return True


def read_recovery_time(table: GatewayTable, row: int) -> int:
    """Return the Unix time before which a gateway may have restarted, and lost its registrations; 0 if never."""
    return max(table.read_u32(row, RECOVERED_AT_FIELD), table.read_u64(row, STATE_CHANGED_AT_FIELD))


def suspend_gateway(table: GatewayTable, row: int, seconds: int, wall_ms: int) -> None:
    """Suspend a gateway for the time that its Retry-After requests (RFC 3261 §21.5.4)."""
    table.write_u64(row, PAUSED_UNTIL_FIELD, wall_ms + 1_000 * min(seconds, _MAX_RETRY_AFTER_S))


def postpone_next_probe_call(table: GatewayTable, row: int, wall_ms: int) -> None:
    """Record that a call is being sent to a gateway, to limit test calls while it is down.

    A gateway that is down gets one real call per interval as a test. This postpones its next test
    call by that interval. Nothing is recorded for a gateway that is up.
    """
    if table.read_u32(row, IS_DOWN_FIELD):
        table.write_u64(row, NEXT_TRIAL_CALL_AT_FIELD, wall_ms + _DOWN_GATEWAY_TRIAL_INTERVAL_MS)


def parse_retry_after(value: bytes) -> int:
    """Return the seconds in a Retry-After value (RFC 3261 §20.33), or 0 if it is invalid."""
    digits = value.partition(b";")[0].partition(b"(")[0].strip()
    return int(digits) if digits.isdigit() and len(digits) < 10 else 0
