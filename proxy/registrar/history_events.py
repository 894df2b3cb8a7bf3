"""Has remembered in the history which phones are new, have moved, or are gone."""

from __future__ import annotations

from typing import Any

from proxy.registrar.binding import Binding
from proxy.registrar.registration import Registration
from proxy.shm.history import Event, EventKind

KINDS = (0, EventKind.REGISTERED, EventKind.MOVED, EventKind.UNREGISTERED)


class Witness:
    """Tells the log of a process, which passes it on."""

    def __init__(self, log: Any) -> None:
        self.log = log

    def tell(self, news: int, wanted: Registration) -> None:
        """A registrar is about to change a registration."""
        if self.log.remembers:
            source, agent = wanted.source.hostport, wanted.user_agent
            event = Event(KINDS[news], wanted.now_ms, wanted.aor, source=source, phrase=agent)
            self.log.keep(event)


def expired(aor: bytes, binding: Binding) -> Event:
    """A registration that has run out."""
    named = binding.contact.partition(b":")[2].rpartition(b"@")[2].partition(b";")[0]
    source = binding.received or named
    agent = binding.user_agent
    return Event(EventKind.EXPIRED, binding.expires * 1_000, aor, source=source, phrase=agent)
