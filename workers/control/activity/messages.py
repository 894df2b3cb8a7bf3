"""Reads the stored SIP messages of a call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError
from proxy.tracing.message_store import TracedMessage, TracedMessageStore
from workers.tables.runtime_dir import TRACED_MESSAGES_FILE

if TYPE_CHECKING:
    from workers.runtime.child import ChildProcessContext

MAX_MESSAGES: Final = 200


def read_call_messages(process_context: ChildProcessContext, call_id: str) -> list[TracedMessage]:
    """Return the messages that this node has stored under a Call-ID, oldest first."""
    try:
        store = TracedMessageStore.open_shared(str(process_context.config.node.runtime_dir / TRACED_MESSAGES_FILE))
    except ShmError:  # nothing has been traced
        return []
    return store.messages_for_call(call_id.encode(), MAX_MESSAGES)
