"""History events for registrations that are added, moved, removed or expired."""

from __future__ import annotations

from typing import Any

from proxy.registrar.binding import Binding
from proxy.registrar.registration import Registration
from proxy.shm.history import Event, EventKind

KINDS = (0, EventKind.REGISTERED, EventKind.MOVED, EventKind.UNREGISTERED)


class Witness:
    """Reports registration changes to the process's log, which passes them to the history."""

    def __init__(self, log: Any) -> None:
        self.log = log

    def tell(self, news: int, wanted: Registration) -> None:
        """Log a history event for a registration change that is about to be committed."""
        if self.log.remembers:
            source, agent = wanted.source.hostport, wanted.user_agent
            event = Event(KINDS[news], wanted.now_ms, wanted.aor, source=source, phrase=agent)
            self.log.keep(event)


def expired(aor: bytes, binding: Binding) -> Event:
    """Return the history event for an expired binding."""
    named = binding.contact.partition(b":")[2].rpartition(b"@")[2].partition(b";")[0]
    source = binding.received or named
    agent = binding.user_agent
    return Event(EventKind.EXPIRED, binding.expires * 1_000, aor, source=source, phrase=agent)
