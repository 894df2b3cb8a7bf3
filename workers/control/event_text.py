"""Describes the entries of the event history (registrations, calls, failures) in English sentences.

The sentences are shown as search results, so they do not repeat the phone or address that the
operator searched for.
"""

from __future__ import annotations

import time
from typing import Final

from proxy.dialog.billing.call_detail import decode_utf8_for_json
from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rejection_sources import (
    REJECTED_AS_WRONG_USER,
    REJECTED_AT_SHUTDOWN,
    REJECTED_BAD_REQUEST,
    REJECTED_BY_AUTHENTICATION,
    REJECTED_BY_CALL_LIMIT,
    REJECTED_BY_GATEWAY,
    REJECTED_BY_OVERLOAD_CONTROL,
    REJECTED_BY_PHONE,
    REJECTED_BY_POLICY,
    REJECTED_BY_RATE_LIMIT,
    REJECTED_BY_REMOTE_SERVER,
    REJECTED_DATABASE_FAILURE,
    REJECTED_FORBIDDEN_REFER,
    REJECTED_FORBIDDEN_TARGET,
    REJECTED_INTERNAL_ERROR,
    REJECTED_MEDIA_RELAY_FAILURE,
    REJECTED_NO_ANSWER,
    REJECTED_NO_GATEWAY,
    REJECTED_NO_REGISTERED_PHONE,
    REMOTE_REJECTION_SOURCES,
)
from proxy.dialog.profiles import PARKED_CALLS_PROFILE
from proxy.limits.causes import CAUSES, TRUNK_CREDENTIALS, UNKNOWN_NUMBER
from proxy.shm.event_ring import normalize_search_term
from proxy.shm.history import EventKind, HistoryEvent
from workers.control.call_text import describe_call_summary, describe_forwards

_ERASED: Final = "an erased user"
_REQUEST_TERMINATED_STATUS: Final = 487
# prefix of the commands that originate calls; a user would have a domain
_B2B_COMMAND_PREFIX: Final = b"b2b_"
_TEMPLATE_BY_REJECTION_SOURCE: Final = {
    REJECTED_BY_PHONE: "the callee responded {said}",
    REJECTED_NO_ANSWER: "no answer",
    REJECTED_NO_REGISTERED_PHONE: "not reached: no phone is registered",
    REJECTED_NO_GATEWAY: "rejected locally: no gateway was up with free capacity",
    REJECTED_BY_AUTHENTICATION: "rejected locally: wrong password",
    REJECTED_AS_WRONG_USER: "rejected locally: the address belongs to another user",
    REJECTED_DATABASE_FAILURE: "rejected locally: no database was available for authentication",
    REJECTED_BY_OVERLOAD_CONTROL: "rejected locally: the server was overloaded",
    REJECTED_AT_SHUTDOWN: "rejected locally: the server was shutting down",
    REJECTED_MEDIA_RELAY_FAILURE: "rejected locally: no media relay accepted the call",
    REJECTED_BAD_REQUEST: "rejected locally as an invalid request: {said}",
    REJECTED_INTERNAL_ERROR: "rejected locally: error in the policy, see the log",
    REJECTED_FORBIDDEN_TARGET: "rejected locally: forbidden target, {said}",
    REJECTED_FORBIDDEN_REFER: "REFER rejected locally: {said}",
    REJECTED_BY_POLICY: "rejected locally: {said}",
    REJECTED_BY_CALL_LIMIT + PARKED_CALLS_PROFILE: "rejected locally: the parking slot is occupied",
}
_TEMPLATE_WITH_NAME_BY_REJECTION_SOURCE: Final = {
    REJECTED_BY_GATEWAY: "rejected by gateway {name}: {said}",
    REJECTED_BY_REMOTE_SERVER: "rejected by {name}: {said}",
    REJECTED_BY_CALL_LIMIT: 'rejected locally: the limit "{name}" was reached',
    REJECTED_BY_RATE_LIMIT: 'rejected locally: the rate limit of pipe "{name}" was exceeded',
}
TEMPLATE_BY_EVENT_KIND: Final = {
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
    """Formats the names, addresses and SIP text that appear in the description of a history event.
    This class produces plain text, and a subclass produces HTML.
    """

    def format_text(self, text: bytes) -> str:
        """Decode text from a SIP message, such as a reason phrase or User-Agent, for use in a sentence."""
        return decode_utf8_for_json(text)

    def format_search_term(self, name: bytes) -> str:
        """Format a name that an operator can search for: an AoR, a gateway name or a Call-ID."""
        return self.format_text(name)

    def format_address(self, source: bytes) -> str:
        """Format the IP address and port that an event came from.

        A subclass may turn the address into a link to a history search. That search uses only the
        IP address, without the port.
        """
        return self.format_text(source)

    def format_time(self, seconds: int) -> str:
        """Format a Unix time."""
        return format_clock_time(seconds)

    def format_summary(self, event: HistoryEvent) -> str:
        """Format the clauses that follow the outcome of a call."""
        return "".join(f"; {self.format_text(clause.encode())}" for clause in describe_call_summary(event))


PLAIN_TEXT_FORMATTER: Final = HistoryEventFormatter()


def format_event_sentence(
    event: HistoryEvent, search_term: bytes, formatter: HistoryEventFormatter = PLAIN_TEXT_FORMATTER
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
    elif event.kind == EventKind.ABANDONED:
        attempt = f"call to {formatter.format_search_term(event.callee_aor)}" if event.call_id else "registration"
        sentence = f"{attempt} stopped at {event.code}: {_describe_cause(event, formatter)}, from {source}"
    elif event.kind == EventKind.UNREADABLE:
        sentence = f"{_describe_cause(event, formatter)} ({formatter.format_text(event.phrase)})"
    elif event.kind == EventKind.UNREGISTERED and not event.source:
        sentence = "unregistered by an operator"
    elif event.kind in TEMPLATE_BY_EVENT_KIND:
        agent = f" ({formatter.format_text(event.phrase)})" if event.phrase else ""
        sentence = TEMPLATE_BY_EVENT_KIND[EventKind(event.kind)].format(
            source=source, agent=agent, lasting=format_duration(event.duration_s), node=event.node
        )
    else:  # an event type from a newer version
        sentence = f"event {event.kind}"
    if event.occurrences > 1:
        sentence += f", {event.occurrences} times since {formatter.format_time(event.at_ms // 1_000)}"
    sentence += formatter.format_summary(event)
    if event.kind != EventKind.CALL and normalize_search_term(search_term) != normalize_search_term(event.user):
        return f"{formatter.format_search_term(event.user)}: {sentence}"
    return sentence


def _describe_call(event: HistoryEvent, search_term: bytes, formatter: HistoryEventFormatter) -> str:
    subject, other_party = (formatter.format_search_term(x) if x else _ERASED for x in (event.user, event.callee_aor))
    is_transferor = b"@" in event.transferred_by and _is_about(search_term, event.transferred_by, b"", event)
    if is_transferor:
        action = f"transferred {subject} to {other_party}"
    elif _is_about(search_term, event.callee_aor, event.callee_account, event):
        is_alias = normalize_search_term(search_term) != normalize_search_term(event.callee_aor)
        action = f"{subject} called {other_party}" if is_alias else f"{subject} called"
    elif _is_about(search_term, event.user, event.caller_account, event):
        action = f"called {other_party}"
    else:
        action = f"{subject} called {other_party}"
    if event.transferred_by.startswith(_B2B_COMMAND_PREFIX):
        action += f", by the command {formatter.format_text(event.transferred_by)}"
    elif event.transferred_by and not is_transferor:
        action += f", transferred by {formatter.format_search_term(event.transferred_by)}"
    action += "".join(f", {formatter.format_text(clause.encode())}" for clause in describe_forwards(event))
    if event.code != 200:
        return f"{action}: {format_rejection_sentence(event, formatter)}"
    duration = format_duration(event.duration_s)
    if event.number or not event.failed_attempts:  # otherwise a phone has answered after the gateways failed
        duration += _describe_gateway(event, formatter)
    if event.details:
        duration += f" ({formatter.format_text(event.details)})"
    if event.cause:
        return f"{action}, answered and ended after {duration}: {_describe_cause(event, formatter)}"
    return f"{action}, talked for {duration}"


def _is_about(search_term: bytes, name: bytes, account: bytes, event: HistoryEvent) -> bool:
    """Return True if a search is for the party with this name and account. Two tenants may have the same names."""
    if search_term in event.accounts:
        return search_term == (account or name)
    return bool(search_term) and normalize_search_term(search_term) == normalize_search_term(name)


def _describe_gateway(event: HistoryEvent, formatter: HistoryEventFormatter) -> str:
    return f", via {formatter.format_search_term(event.gateways.rpartition(b' ')[2])}" if event.gateways else ""


def _describe_cause(event: HistoryEvent, formatter: HistoryEventFormatter) -> str:
    return formatter.format_text(CAUSES[event.cause].text.encode() if event.cause in CAUSES else event.cause)


def format_rejection_sentence(event: HistoryEvent, formatter: HistoryEventFormatter = PLAIN_TEXT_FORMATTER) -> str:
    """Describe why a request failed."""
    is_remote = event.rejected_by.startswith(REMOTE_REJECTION_SOURCES)
    if not is_remote and event.cause not in (b"", default_cause(event.rejected_by, event.code)):
        outcome = "not reached" if event.rejected_by == REJECTED_NO_ANSWER else "rejected locally"
        return f"{outcome}{_describe_gateway(event, formatter)}: {_describe_cause(event, formatter)}"
    sentence = _describe_rejection_source(event, formatter)
    if event.cause == UNKNOWN_NUMBER and event.number:
        return f"{sentence}, sent as {formatter.format_text(event.number)}"
    return f"{sentence}: {_describe_cause(event, formatter)}" if event.cause == TRUNK_CREDENTIALS else sentence


def _describe_rejection_source(event: HistoryEvent, formatter: HistoryEventFormatter) -> str:
    """Describe which party or check rejected a request, and with what response."""
    response = f'{event.code} "{formatter.format_text(event.phrase)}"' if event.phrase else str(event.code)
    if event.details:
        response += f" ({formatter.format_text(event.details)})"
    if not event.rejected_by:
        return "the caller cancelled" if event.code == _REQUEST_TERMINATED_STATUS else f"ended with {response}"
    if event.rejected_by in _TEMPLATE_BY_REJECTION_SOURCE:
        return _TEMPLATE_BY_REJECTION_SOURCE[event.rejected_by].format(said=response)
    for kind, template in _TEMPLATE_WITH_NAME_BY_REJECTION_SOURCE.items():
        if event.rejected_by.startswith(kind):
            name = event.rejected_by[len(kind) :]
            formatted_name = (
                formatter.format_search_term(name) if kind == REJECTED_BY_GATEWAY else formatter.format_text(name)
            )
            return template.format(name=formatted_name, said=response)
    return f"rejected ({formatter.format_text(event.rejected_by)}): {response}"


def format_duration(seconds: int) -> str:
    """Format a duration in seconds, such as "3 min 20 s"."""
    minutes, seconds = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def format_clock_time(seconds: int) -> str:
    """Format a Unix time as HH:MM, with the date if it is not today."""
    local_time = time.localtime(seconds)
    is_today = local_time[:3] == time.localtime()[:3]
    return time.strftime("%H:%M" if is_today else "%Y-%m-%d %H:%M", local_time)
