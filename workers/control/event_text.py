"""Turns history events into English sentences.

The phone or address that the operator searched for is left out of the sentences.
"""

from __future__ import annotations

import time
from typing import Final

from proxy.dialog.profiles import PARKED_PROFILE
from proxy.dialog.rejection_sources import (
    DATABASE,
    FORBIDDEN_REFER,
    FORBIDDEN_TARGET,
    GATEWAY,
    INTERNAL_ERROR,
    LIMIT,
    MEDIA,
    NO_ANSWER,
    NO_GATEWAY,
    NO_PHONE,
    OTHER_USER,
    OVERLOAD,
    PASSWORD,
    PHONE,
    POLICY,
    RATE_LIMIT,
    REQUEST,
    SERVER,
)
from proxy.shm.event_ring import normalize_search_name
from proxy.shm.history import EventKind, HistoryEvent
from workers.control.commands.command import decode_for_json

REQUEST_TERMINATED_STATUS: Final = 487
# prefix of the commands that originate calls; a user would have a domain
B2B_COMMAND_PREFIX: Final = b"b2b_"
REJECTION_TEXTS: Final = {
    PHONE: "the callee responded {said}",
    NO_ANSWER: "no answer",
    NO_PHONE: "not reached: no phone is registered",
    NO_GATEWAY: "rejected locally: no gateway was up with free capacity",
    PASSWORD: "rejected locally: wrong password",
    OTHER_USER: "rejected locally: the address belongs to another user",
    DATABASE: "rejected locally: no database was available for authentication",
    OVERLOAD: "rejected locally: the server was overloaded",
    MEDIA: "rejected locally: no media relay accepted the call",
    REQUEST: "rejected locally as an invalid request: {said}",
    INTERNAL_ERROR: "rejected locally: error in the policy, see the log",
    FORBIDDEN_TARGET: "rejected locally: forbidden target, {said}",
    FORBIDDEN_REFER: "REFER rejected locally: {said}",
    POLICY: "rejected locally: {said}",
    LIMIT + PARKED_PROFILE: "rejected locally: the parking slot is occupied",
}
NAMED_REJECTION_TEXTS: Final = {
    GATEWAY: "rejected by gateway {name}: {said}",
    SERVER: "rejected by {name}: {said}",
    LIMIT: 'rejected locally: the limit "{name}" was reached',
    RATE_LIMIT: 'rejected locally: the rate limit of pipe "{name}" was exceeded',
}
EVENT_TEXTS: Final = {
    EventKind.REGISTERED: "registered from {source}{agent}",
    EventKind.MOVED: "moved to {source}{agent}",
    EventKind.UNREGISTERED: "unregistered from {source}{agent}",
    EventKind.EXPIRED: "registration expired, last at {source}{agent}",
    EventKind.BANNED: "banned for {lasting}: too many requests",
    EventKind.GATEWAY_DOWN: "this gateway is down{agent}",
    EventKind.GATEWAY_UP: "this gateway is up again",
    EventKind.NODE_LOST: "unreachable from node {node}",
    EventKind.NODE_BACK: "reachable from node {node} again",
}


class HistoryEventFormatter:
    """A plain-text formatter for the values in an event description. Subclasses add markup."""

    def format_text(self, text: bytes) -> str:
        """Format text from a SIP message, such as a reason phrase or User-Agent."""
        return decode_for_json(text)

    def format_name(self, name: bytes) -> str:
        """Format a name that an operator can search for: an AoR, a gateway name or a Call-ID."""
        return self.format_text(name)

    def format_address(self, source: bytes) -> str:
        """Format the IP address and port that an event came from.

        A subclass that links the address to a search leaves the port out of the search term.
        """
        return self.format_text(source)


PLAIN_FORMATTER: Final = HistoryEventFormatter()


def format_event_sentence(
    event: HistoryEvent, search_term: bytes, formatter: HistoryEventFormatter = PLAIN_FORMATTER
) -> str:
    """Describe a history event in one English sentence.

    `search_term` is the phone, address or Call-ID that the operator searched for. The sentence is
    worded from its point of view, such as "bob called" in the history of the callee.
    """
    source = formatter.format_address(event.source) if event.source else "here"
    if event.kind == EventKind.CALL:
        sentence = _describe_call(event, search_term, formatter)
    elif event.kind == EventKind.REFUSED:
        sentence = f"registration {format_rejection_sentence(event, formatter)}, from {source}"
    elif event.kind in EVENT_TEXTS:
        agent = f" ({formatter.format_text(event.phrase)})" if event.phrase else ""
        sentence = EVENT_TEXTS[EventKind(event.kind)].format(
            source=source, agent=agent, lasting=format_duration(event.seconds), node=event.node
        )
    else:  # an event type from a newer version
        sentence = f"event {event.kind}"
    if event.occurrences > 1:
        sentence += f", {event.occurrences} times since {format_clock_time(event.at_ms // 1_000)}"
    if event.kind != EventKind.CALL and normalize_search_name(search_term) != normalize_search_name(
        event.user
    ):
        return f"{formatter.format_name(event.user)}: {sentence}"
    return sentence


def _describe_call(
    event: HistoryEvent, search_term: bytes, formatter: HistoryEventFormatter
) -> str:
    subject, other = formatter.format_name(event.user), formatter.format_name(event.callee_aor)
    is_by = b"@" in event.transferred_by and normalize_search_name(
        search_term
    ) == normalize_search_name(event.transferred_by)
    if is_by:
        action = f"transferred {subject} to {other}"
    elif search_term and normalize_search_name(search_term) == normalize_search_name(
        event.callee_aor
    ):
        action = f"{subject} called"
    elif search_term and normalize_search_name(search_term) == normalize_search_name(event.user):
        action = f"called {other}"
    else:
        action = f"{subject} called {other}"
    if event.transferred_by.startswith(B2B_COMMAND_PREFIX):
        action += f", by the command {formatter.format_text(event.transferred_by)}"
    elif event.transferred_by and not is_by:
        action += f", transferred by {formatter.format_name(event.transferred_by)}"
    if event.code != 200:
        return f"{action}: {format_rejection_sentence(event, formatter)}"
    by = (
        f", via {formatter.format_name(event.gateways.rpartition(b' ')[2])}"
        if event.gateways
        else ""
    )
    return f"{action}, talked for {format_duration(event.seconds)}{by}"


def format_rejection_sentence(
    event: HistoryEvent, formatter: HistoryEventFormatter = PLAIN_FORMATTER
) -> str:
    """Describe which party or check rejected a request, and with what response."""
    said = (
        f'{event.code} "{formatter.format_text(event.phrase)}"' if event.phrase else str(event.code)
    )
    if event.details:
        said += f" ({formatter.format_text(event.details)})"
    if not event.rejected_by:
        return (
            "the caller cancelled"
            if event.code == REQUEST_TERMINATED_STATUS
            else f"ended with {said}"
        )
    if event.rejected_by in REJECTION_TEXTS:
        return REJECTION_TEXTS[event.rejected_by].format(said=said)
    for kind, template in NAMED_REJECTION_TEXTS.items():
        if event.rejected_by.startswith(kind):
            name = event.rejected_by[len(kind) :]
            shown = formatter.format_name(name) if kind == GATEWAY else formatter.format_text(name)
            return template.format(name=shown, said=said)
    return f"rejected ({formatter.format_text(event.rejected_by)}): {said}"


def format_duration(seconds: int) -> str:
    """Format a duration in seconds, such as "3 min 20 s"."""
    minutes, seconds = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def format_clock_time(seconds: int) -> str:
    """Format a Unix time as HH:MM, with the date if it is not today."""
    then = time.localtime(seconds)
    is_today = then[:3] == time.localtime()[:3]
    return time.strftime("%H:%M" if is_today else "%Y-%m-%d %H:%M", then)
