"""The log line and the history event for a request that toll-fraud protection has denied."""

from __future__ import annotations

from proxy.core.forwarding import ForwardingState
from proxy.dialog.billing.account import extract_user_at_host
from proxy.shm.history import MAX_BYTES_PER_TEXT_FIELD, EventKind, HistoryEvent


def log_denied_request(
    forwarding_state: ForwardingState, event_name: bytes, status: int, detail: bytes, target_aor: bytes = b""
) -> None:
    """Log a request that toll fraud protection has denied, and add it to the event history.

    If the denied target is a registered contact, `target_aor` is its AoR. The denial gets a history
    event of its own, because the call may still succeed on another branch.
    """
    worker, message = forwarding_state.worker, forwarding_state.message
    worker.log.warning(
        event_name.decode(),
        source=forwarding_state.source.host,
        method=message.method,
        call_id=message.call_id,
        user=target_aor or forwarding_state.authenticated_caller or message.from_uri,
        reason=detail,
    )
    if worker.log.is_event_history_enabled and message.method != "ACK":
        event = HistoryEvent(
            EventKind.CALL,
            worker.wall_ms,
            forwarding_state.authenticated_caller or extract_user_at_host(message.from_uri),
            target_aor or extract_user_at_host(message.to_uri),
            forwarding_state.source.hostport,
            message.call_id,
            event_name,
            detail[:MAX_BYTES_PER_TEXT_FIELD],
            code=status,
            caller_account=forwarding_state.authenticated_caller,
            callee_account=target_aor,
        )
        worker.log.add_to_event_history(event)
