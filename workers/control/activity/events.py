"""Finds the history events of an account or a call. An account is a user's `user@domain`, or a tenant's domain."""

from __future__ import annotations

import re
from itertools import islice
from typing import TYPE_CHECKING, Final

from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.shm.history import HistoryEvent
from workers.tables.history_files import open_history

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

_MAX_EVENTS_PER_CALL: Final = 100
_CURSOR_PATTERN: Final = re.compile(r"[0-9]{0,18}")


def make_account_key(account: str) -> bytes:
    """Return an account as the history and the dialog table select by it: user@domain, or @domain for a tenant."""
    name, _, domain = account.rpartition("@")
    return f"{name}@{domain.lower()}".encode(errors="replace")


def list_account_events(
    process_context: ChildProcessContext, account: str, since_ms: int, before: str, limit: int
) -> tuple[list[HistoryEvent], str | None]:
    """Return a page of an account's events, newest first, and the cursor of the next page or None.

    A call has its place by its end, and repeated events by the first of them.

    Args:
        since_ms: Leave out what began before this Unix time, such as the events of a number's last owner.
        before: The cursor from this node's previous page, or "" for the first one. A malformed one raises ValueError.
        limit: The most events on a page, at least 1.
    """
    if not _CURSOR_PATTERN.fullmatch(before) or limit < 1:
        raise ValueError("the cursor or the limit is invalid")
    history = open_history(process_context.config)
    found = [*islice(history.events_of_account(make_account_key(account), since_ms, int(before or 0)), limit + 1)]
    return [event for _, event in found[:limit]], str(found[limit - 1][0]) if len(found) > limit else None


def list_call_events(process_context: ChildProcessContext, call_id: str) -> list[HistoryEvent]:
    """Return the events with a Call-ID, newest first. The sender chooses that, so they may be several tenants'."""
    events = open_history(process_context.config).events_of_call(call_id.encode(errors="replace"))
    return [*islice(events, _MAX_EVENTS_PER_CALL)]


def list_accounts(event: HistoryEvent) -> set[str]:
    """Return the local users to whom an event belongs. No header of a call can add one."""
    return set(map(decode_utf8_for_json, event.accounts))
