"""Commands that show the event history of a phone or call and the state of all phones."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from proxy.dialog.rejection_sources import NO_PHONE, PASSWORD
from proxy.errors import ShmError
from proxy.registrar.binding import Binding
from proxy.registrar.layout import PUSH, SINCE
from proxy.shm.event_ring import stem
from proxy.shm.history import GONE, LOOKED_AT, Event, EventKind, History, Thread
from proxy.sip.address import address_reached
from workers.control.commands.command import (
    NOT_FOUND,
    CommandError,
    CommandGroup,
    command,
    text,
)
from workers.control.commands.location import live_bindings
from workers.control.event_text import WORDS, Words, clock, sentence
from workers.control.number_matching import ALIKE, digits_of, is_meant
from workers.tables.runtime_dir import HISTORY

MOST: Final = 1_000
LATEST: Final = 20_000  # how many recent events are scanned for phones that are not registered
THERE, ASLEEP, AWAY, WRONG = "there", "asleep", "gone", "wrong password"
STATES: Final = (WRONG, AWAY, ASLEEP, THERE)


class Past(CommandGroup):
    """Management commands that read the event history, which the timekeeper writes."""

    @command
    def history(self, about: str, count: int = 50, full: bool = False) -> dict[str, Any]:
        """Show the recent events of an AoR, number, IP address, Call-ID, gateway or node."""
        kept, found = self.kept(), []
        names = self.meant(about)
        who = names[0] if len(names) == 1 else about.strip().encode()
        for event in kept.find(who, max(1, min(count, MOST))):
            row = {"time": stamp(event.last_ms), "event": told(kept, event, who)}
            found.append(row | _fields(event) if full else row)
        since = kept.reaches_back_to()
        answer: dict[str, Any] = {"events": found, "begins": stamp(since) if since else None}
        if len(names) > 1:
            answer["perhaps"] = [text(name) for name in names]
        return answer

    @command
    def phone_list(self, about: str = "", count: int = 200) -> dict[str, Any]:
        """List phones by state: "wrong password", "gone" (unreachable or unregistered), "asleep"
        (reachable by push) or "there" (online). `about` filters by part of the AoR.
        """
        part, rows = about.strip().lower().encode(), []
        here = set()
        for key, payload in self._records(self._child.tables.location):
            if bindings := live_bindings(payload):
                here.add(key)
                if part in key.lower():
                    rows.append(self._row(key, bindings))
        rows += [row for row in self._away(here) if part in row["phone"].lower().encode()]
        rows.sort(key=lambda row: (STATES.index(row["state"]), row["phone"]))
        counts = {state: sum(row["state"] == state for row in rows) for state in STATES}
        return {**counts, "Phones": rows[: max(1, count)]}

    def _row(self, key: bytes, bindings: list[Binding]) -> dict[str, str]:
        """Format a registered phone, using its most reachable contact."""
        states = [(self._state(each), each) for each in bindings]
        state, best = max(states, key=lambda each: STATES.index(each[0]))
        since = int(best.later.get(SINCE, b"0")) or best.modified
        source = best.received or best.contact.partition(b":")[2].rpartition(b"@")[2]
        return {
            "phone": text(key),
            "state": state,
            "since": clock(since),
            "from": text(source.partition(b";")[0]),
            "agent": text(best.user_agent),
        }

    def _state(self, binding: Binding) -> str:
        streams = self._child.streams
        address = address_reached(binding.received)
        flow = address.flow if address is not None else 0
        is_open = not flow or streams is None or streams.flows.is_open(flow)
        if is_open and not binding.silent:
            return THERE
        return ASLEEP if PUSH in binding.later else AWAY

    def _away(self, here: set[bytes]) -> Iterator[dict[str, str]]:
        """Yield a row for each AoR that is not in `here`, based on its most recent event."""
        kept, last = self.known(), dict[bytes, Event]()
        for thread in (Thread.GONE, Thread.FAILURES):
            for event in islice(kept.latest(thread), LATEST):
                if event.kind in GONE or is_wrong_login(event):
                    before = last.get(event.who)
                    if before is None or before.last_ms < event.last_ms:
                        last[event.who] = event
        for who, event in last.items():
            if who not in here:
                yield {
                    "phone": text(who),
                    "state": AWAY if event.kind in GONE else WRONG,
                    "since": clock(event.last_ms // 1_000),
                    "from": text(event.source),
                    "agent": text(event.phrase) if event.kind in GONE else "",
                }

    def meant(self, about: str) -> list[bytes]:
        """Return the AoRs and numbers that match a search term: none, one or several."""
        kept, said = self.known(), about.strip()
        digits = digits_of(said)
        if not digits or kept.find(said.encode(), 1):
            return [said.encode()] if said else []
        names = [key for key, payload in self._registered(digits) if live_bindings(payload)]
        names += [each for each in kept.numbers(digits[-ALIKE:].encode()) if is_meant(each, digits)]
        return list({stem(name): name for name in names}.values())

    def _registered(self, digits: str) -> Iterator[tuple[bytes, bytes]]:
        for key, payload in self._records(self._child.tables.location):
            if is_meant(key, digits):
                yield key, payload

    def known(self) -> History:
        """Open the event history, or return an empty one if it is disabled or unreadable."""
        try:
            return self.kept()
        except CommandError:
            return History.create(None, 0)

    def kept(self) -> History:
        """Open the event history file, or return an empty history if there is no file yet.

        Raise CommandError if the history is disabled or unreadable.
        """
        if self._child.config.control.history_hours == 0:
            raise CommandError(NOT_FOUND, "The history is disabled: [control] history_hours is 0")
        path = self._child.config.node.runtime_dir / HISTORY
        if not path.exists():  # the server has just started for the first time
            return History.create(None, 0)
        try:
            return History.join(str(path))
        except ShmError as error:
            raise CommandError(NOT_FOUND, f"The history cannot be read: {error}") from None


def is_wrong_login(event: Event) -> bool:
    """Return True if the event is a rejection because of a wrong password."""
    return event.kind == EventKind.REFUSED and event.refuser == PASSWORD


def told(kept: History, event: Event, about: bytes, words: Words = WORDS) -> str:
    """Describe an event in one sentence, adding context from related events."""
    since = gone_since(kept, event) if event.refuser == NO_PHONE else ""
    return sentence(event, about, words) + since


def gone_since(kept: History, call: Event) -> str:
    """Return a sentence ending that says since when a call's callee was unregistered."""

    def when(event: Event) -> int:
        return event.last_ms if event.last_ms <= call.at_ms else event.at_ms

    before = (
        event
        for event in islice(kept.of_phone(call.other), MOST)
        if event.kind not in (EventKind.CALL, EventKind.REFUSED) and event.at_ms <= call.at_ms
    )
    # A slightly older event may have recurred after the newest one.
    last = max(islice(before, LOOKED_AT + 1), key=when, default=None)
    if last is None:
        return ", and none was recently"
    return f" since {clock(when(last) // 1_000)}" if last.kind in GONE else ""


def stamp(at_ms: int) -> str:
    """Format a Unix time in milliseconds as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms // 1_000))


def _fields(event: Event) -> dict[str, Any]:
    """Return an event's raw fields for machine-readable output."""
    fields = event._asdict()
    fields["kind"] = EventKind(event.kind).name.lower() if event.kind in list(EventKind) else ""
    return {n: text(each) if isinstance(each, bytes) else each for n, each in fields.items()}
