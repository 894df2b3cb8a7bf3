"""Overwrites what a node's history and its stored SIP messages have about an account."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from proxy.errors import ShmError
from proxy.tracing.message_store import KeptCallStore, TracedMessageStore
from workers.tables.history_files import open_history
from workers.tables.log_files import open_log
from workers.tables.runtime_dir import KEPT_CALL_DIRECTORIES, TRACED_MESSAGES_FILE

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext


def erase_account(process_context: ChildProcessContext, account: bytes, before_ms: int) -> int:
    """Erase the events and messages of user@domain or @domain that began up to a Unix time. Return how many events."""
    directory, tables = process_context.config.node.runtime_dir, process_context.tables
    stores = [KeptCallStore(open_log(directory / name)) for name in KEPT_CALL_DIRECTORIES]
    history, call_ids, count = open_history(process_context.config), set(), 0
    for event in history.erase(account, before_ms):
        if event.call_id:
            call_ids.add(event.call_id)
            for store in stores:
                store.erase(event.call_id, before_ms)
        count += 1
        process_context.heartbeat()
    for store in stores:
        store.erase(account, before_ms)
    with suppress(ShmError):  # nothing has been traced
        TracedMessageStore.open_shared(str(directory / TRACED_MESSAGES_FILE)).erase(account, call_ids, before_ms)
    for queue in (tables.history_event_inbox, tables.tracer_inbox):
        if queue is not None:
            queue.erase_read_messages()
    return count
