"""Gateway health: the rules for marking a gateway down and up again.

Both calls and OPTIONS pings count as health checks. Any response from the network is a success
except 503, by which the gateway says that it is unavailable.
"""

from __future__ import annotations

from proxy.shm.gateway_table import (
    ANSWERS,
    ANSWERS_PROBES,
    CHANGED_AT,
    DOWN,
    HEARD_AT,
    MISSES,
    RESTS_UNTIL,
    RETRY_AT,
    GatewayTable,
)

SUSPICIOUS = 2  # consecutive failures after which it is pinged every second
TOO_MANY = 3  # consecutive failures after which it is down
ENOUGH = 2  # successes after which it is up again
RETRY_MS = 30_000  # interval at which one real call may test a gateway that is down
LONGEST_REST_S = 300  # maximum Retry-After that is honoured


def heard(table: GatewayTable, row: int, now_ms: int, wall_ms: int, probed: bool = False) -> bool:
    """Record a gateway's response to a ping or call; return True if it is now up again."""
    table.put_time(row, HEARD_AT, now_ms)
    if probed:
        table.put(row, ANSWERS_PROBES, 1)
    if table.get(row, MISSES):
        table.put(row, MISSES, 0)
    if not table.get(row, DOWN):
        return False
    answers = table.get(row, ANSWERS) + 1
    table.put(row, ANSWERS, answers)
    if answers < ENOUGH:
        table.put_time(row, RETRY_AT, wall_ms)
        return False
    return switch(table, row, False, b"", wall_ms)


def missed(
    table: GatewayTable, row: int, reason: bytes, wall_ms: int, probed: bool = False
) -> bool:
    """Record a failed call or ping; return True if the gateway has now gone down.

    Some carriers accept calls but ignore OPTIONS. Failed pings are therefore ignored for a gateway
    that has responded to a call but never to a ping.
    """
    if probed and table.time(row, HEARD_AT) and not table.get(row, ANSWERS_PROBES):
        return False
    misses = table.get(row, MISSES) + 1
    table.put(row, MISSES, misses)
    if table.get(row, DOWN):
        table.put(row, ANSWERS, 0)
        return False
    return misses >= TOO_MANY and switch(table, row, True, reason, wall_ms)


def switch(table: GatewayTable, row: int, down: bool, reason: bytes, wall_ms: int) -> bool:
    """Mark a gateway as down or up; return True only in the process that changed the state."""
    table.put(row, ANSWERS, 0)
    table.put_time(row, RETRY_AT, wall_ms + RETRY_MS)
    if not table.exchange(row, DOWN, not down, down):
        return False
    table.give_reason(row, reason)
    table.put_time(row, CHANGED_AT, wall_ms // 1_000)
    return True


def rest(table: GatewayTable, row: int, seconds: int, wall_ms: int) -> None:
    """Suspend a gateway for the time that its Retry-After requests (RFC 3261 §21.5.4)."""
    table.put_time(row, RESTS_UNTIL, wall_ms + 1_000 * min(seconds, LONGEST_REST_S))


def try_down(table: GatewayTable, row: int, wall_ms: int) -> None:
    """Record a call attempt to a gateway and, if it is down, delay the next trial call."""
    if table.get(row, DOWN):
        table.put_time(row, RETRY_AT, wall_ms + RETRY_MS)


def retry_after(value: bytes) -> int:
    """Return the seconds in a Retry-After value (RFC 3261 §20.33), or 0 if it is invalid."""
    digits = value.partition(b";")[0].partition(b"(")[0].strip()
    return int(digits) if digits.isdigit() and len(digits) < 10 else 0
