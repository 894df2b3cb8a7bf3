"""Events for the history that operators can query: a contact registers, changes its address, unregisters or expires."""

from __future__ import annotations

from typing import Any

from proxy.registrar.binding import Binding
from proxy.registrar.registration import ParsedRegister
from proxy.shm.history import EventKind, HistoryEvent
from proxy.shm.history_codec import encode_event

_EVENT_KIND_BY_BINDING_CHANGE = (0, EventKind.REGISTERED, EventKind.MOVED, EventKind.UNREGISTERED)


class RegistrationEventLogger:
    """A logger that records in the event history when a contact registers, changes its address or unregisters."""

    def __init__(self, history_writer: Any) -> None:
        self.history_writer = history_writer

    def log_change(self, kind: int, registration: ParsedRegister) -> None:
        """Add an event to the registration history for a REGISTER that changes a binding. `kind`
        says whether a contact is added, changes its address or is removed (see
        `BindingUpdate.event_type_for_history`).
        """
        if self.history_writer.is_event_history_enabled:
            # Encoded directly, because a `HistoryEvent` is slow to build.
            source, user_agent = registration.source.hostport, registration.user_agent
            texts = (registration.aor, b"", source, b"", b"", user_agent, b"", b"", b"", b"", b"")
            event = encode_event(_EVENT_KIND_BY_BINDING_CHANGE[kind], registration.now_ms, texts, 0, 0, 1, 0, 0)
            self.history_writer.add_encoded_history_event(event)


def expiry_event(aor: bytes, binding: Binding) -> HistoryEvent:
    """Return the history event for an expired binding."""
    contact_hostport = binding.contact.partition(b":")[2].rpartition(b"@")[2].partition(b";")[0]
    source = binding.received or contact_hostport
    user_agent = binding.user_agent
    return HistoryEvent(EventKind.EXPIRED, binding.expires_at * 1_000, aor, source=source, phrase=user_agent)
