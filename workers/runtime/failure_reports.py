"""Counts and logs failures under the cause that the history and the CDR show."""

from __future__ import annotations

from typing import TYPE_CHECKING

from proxy.limits.causes import CAUSES
from proxy.limits.measures import BASE_COLUMN_OF_FAILURE_CAUSES
from proxy.shm.history import EventKind, HistoryEvent

if TYPE_CHECKING:
    from proxy.shm.process_table import Counters
    from workers.runtime.logs import Log


def count_failure(counters: Counters, cause_name: bytes) -> None:
    """Count a failure under its cause, if it has one."""
    if (cause := CAUSES.get(cause_name)) is not None:
        counters.add(BASE_COLUMN_OF_FAILURE_CAUSES + cause.position, 1)


def report_failure(log: Log, counters: Counters, event: HistoryEvent) -> None:
    """Count and log an event that has a cause. An ordinary outcome, such as a busy callee, is logged at debug level."""
    cause = CAUSES.get(event.cause)
    if cause is None:
        return
    count_failure(counters, event.cause)
    write = log.info if cause.remedy else log.debug
    if event.kind == EventKind.UNREADABLE:
        write("client failed", cause=event.cause, source=event.source, reason=event.phrase, remedy=cause.remedy)
    elif event.call_id:
        write("call failed", cause=event.cause, source=event.source, call_id=event.call_id, remedy=cause.remedy)
    else:
        write("registration failed", cause=event.cause, source=event.source, user=event.user, remedy=cause.remedy)
