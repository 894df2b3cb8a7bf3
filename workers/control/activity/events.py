"""Finds the history events of an account or a call. An account is a user's `user@domain`, or a tenant's domain."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.shm.history import CallAndRegistrationHistory, HistoryEvent
from workers.tables.runtime_dir import EVENT_HISTORY_FILE

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


def _open(process_context: ChildProcessContext) -> CallAndRegistrationHistory:
    path = process_context.config.node.runtime_dir / EVENT_HISTORY_FILE
    return (
        CallAndRegistrationHistory.open_shared(str(path))
        if path.exists()
        else CallAndRegistrationHistory.create(None, 0)
    )


def list_account_events(
    process_context: ChildProcessContext, account: str, since_ms: int, before: str, limit: int
) -> tuple[list[HistoryEvent], str | None]:
    """Return a page of an account's events, newest first, and the cursor of the next page or None.

    Args:
        since_ms: Leave out what happened before this Unix time, such as the events of a number's last owner.
        before: The cursor from the previous page, or "" for the first one. A malformed one raises ValueError.
    """
    start = int(before or 0)
    events = (
        event
        for event in reversed([*_open(process_context).events()])
        if event.at_ms >= since_ms and any(account in (x, x.rpartition("@")[2]) for x in list_accounts(event))
    )
    page = [*islice(events, start, start + limit + 1)]
    return page[:limit], str(start + limit) if len(page) > limit else None


def list_call_events(process_context: ChildProcessContext, call_id: str) -> list[HistoryEvent]:
    """Return the events with a Call-ID, newest first. The sender chooses that, so they may be several tenants'."""
    return [x for x in _open(process_context).search(call_id.encode(), 100) if x.call_id == call_id.encode()]


def list_accounts(event: HistoryEvent) -> set[str]:
    """Return the local users to whom an event belongs. No header of a call can add one."""
    return set(map(decode_utf8_for_json, event.accounts))
