"""Reads the stored SIP messages of a call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError
from proxy.tracing.hep import redact_media_keys
from proxy.tracing.message_store import KeptCallStore, TracedMessage, TracedMessageStore
from workers.tables.log_files import open_log
from workers.tables.runtime_dir import KEPT_CALL_DIRECTORIES, TRACED_MESSAGES_FILE

if TYPE_CHECKING:
    from pathlib import Path

    from workers.runtime.child import ChildProcessContext

MAX_MESSAGES: Final = 200


def read_call_messages(process_context: ChildProcessContext, call_id: str) -> list[TracedMessage]:
    """Return this node's messages with a Call-ID, oldest first: those of a trace, or else those of a failed call.

    They have no credentials or media keys, but they name all parties, also a caller who withholds its number.
    """
    directory, key = process_context.config.node.runtime_dir, call_id.encode(errors="replace")
    return _read_traced_messages(directory, key) or _read_kept_messages(directory, key)


def _read_traced_messages(directory: Path, call_id: bytes) -> list[TracedMessage]:
    try:
        store = TracedMessageStore.open_shared(str(directory / TRACED_MESSAGES_FILE))
    except ShmError:  # nothing has been traced
        return []
    messages = store.messages_for_call(call_id, MAX_MESSAGES)
    return [message._replace(data=redact_media_keys(message.data)) for message in messages if message.data]


def _read_kept_messages(directory: Path, call_id: bytes) -> list[TracedMessage]:
    stores = (KeptCallStore(open_log(directory / name)) for name in KEPT_CALL_DIRECTORIES)
    messages = [message for store in stores for message in store.messages_for_call(call_id)]
    messages.sort(key=lambda message: message.timestamp_us)
    distinct: dict[tuple[bytes, bytes], TracedMessage] = {}  # a retransmission is rejected again
    for message in messages:
        distinct.setdefault((message.destination, message.data), message)
    return [*distinct.values()][:MAX_MESSAGES]
