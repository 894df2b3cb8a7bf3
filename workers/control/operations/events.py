"""Turns history events into sentences whose names can be links, without what a tenant's account may not see."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import orjson
from pydantic import Field

from proxy.dialog.billing.rejection_sources import REJECTED_BY_GATEWAY, REJECTED_BY_REMOTE_SERVER
from proxy.features.auth.directory_records import is_public_number
from proxy.limits.causes import remedy_for
from proxy.shm.event_ring import strip_port
from proxy.shm.history import CallAndRegistrationHistory, EventCategory, EventKind, HistoryEvent
from workers.control.call_text import describe_call_summary
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.commands.history import describe_history_event
from workers.control.event_text import HistoryEventFormatter, format_clock_time, format_event_sentence
from workers.control.operations.results import Result

_MARK: Final = "\0"  # surrounds the index of a part in a sentence
_WITHHELD: Final = b"a withheld number"
_AUDIBLE_LOSS_PERCENT: Final = 1
_OUTSIDER: Final = b"an outside party"


class TextPart(Result):
    """A piece of a sentence."""

    text: str
    search: str = ""
    """What to search for to learn more about it; empty if it names nothing."""
    time: int = 0
    """The Unix time that it states, if any."""


class Event(Result):
    """Something that has happened to a phone, a call, a gateway or a node."""

    at_ms: int
    """When it last happened, as a Unix time in milliseconds."""
    kind: str
    text: str
    parts: list[TextPart] = Field(exclude=True, default_factory=list)
    details: list[str]
    """How a call ended, which attempts failed, and what was wrong with its audio."""
    call_id: str
    is_failure: bool
    cause: str
    remedy: str
    cost: str
    """What the carrier charges for a call; empty if it is unknown."""


class _PartCollector(HistoryEventFormatter):
    """Replaces each value in a sentence by the index of its part, so that no text from the network is parsed again."""

    def __init__(self) -> None:
        self._parts: list[TextPart] = []

    def _add(self, text: str, search: str = "", time: int = 0) -> str:
        self._parts.append(TextPart.model_construct(text=text, search=search, time=time))
        return f"{_MARK}{len(self._parts) - 1}{_MARK}"

    def format_text(self, text: bytes) -> str:
        return self._add(bytes_to_json_safe_str(text))

    def format_search_term(self, name: bytes) -> str:
        text = bytes_to_json_safe_str(name)
        return self._add(text or "?", "" if name in (_WITHHELD, _OUTSIDER) else text)

    def format_address(self, source: bytes) -> str:
        return self._add(bytes_to_json_safe_str(source), bytes_to_json_safe_str(strip_port(source)))

    def format_time(self, seconds: int) -> str:
        return self._add(format_clock_time(seconds), time=seconds)

    def format_summary(self, _event: HistoryEvent) -> str:
        return ""  # see `Event.details`

    def split(self, sentence: str) -> list[TextPart]:
        """Return the parts of a sentence that was formatted with this object."""
        return [
            self._parts[int(piece)] if index % 2 else TextPart.model_construct(text=piece, search="", time=0)
            for index, piece in enumerate(sentence.split(_MARK))
            if piece
        ]


def describe_event(history: CallAndRegistrationHistory, event: HistoryEvent, subject: bytes, tenant: str) -> Event:
    """Return an event as seen from a `subject`, such as a user. With a `tenant`, it shows only that tenant's side."""
    collector = _PartCollector()
    if tenant:
        event = restrict_to_tenant(event, tenant)
        sentence = format_event_sentence(event, subject, collector)
    else:
        sentence = describe_history_event(history, event, subject, collector)
    parts = collector.split(sentence)
    return Event(
        at_ms=event.last_occurrence_ms,
        kind=EventKind(event.kind).name.lower() if event.kind in list(EventKind) else "",
        text="".join(part.text for part in parts),
        parts=parts,
        details=describe_call_summary(event, _AUDIBLE_LOSS_PERCENT),
        call_id=bytes_to_json_safe_str(event.call_id),
        is_failure=event.category == EventCategory.FAILURES,
        cause=bytes_to_json_safe_str(event.cause),
        remedy=remedy_for(event.cause),
        cost=bytes_to_json_safe_str(event.cost),
    )


def show_party(name: bytes, tenant: str, is_withheld: bool = False) -> bytes:
    """Return a caller or a callee as a tenant may see it. Of a party outside the tenant, that is the public number."""
    if is_withheld:
        return _WITHHELD
    user, _, domain = bytes_to_json_safe_str(name).partition("@")
    return name if domain == tenant or not name else user.encode() if is_public_number(user) else _OUTSIDER


def restrict_to_tenant(event: HistoryEvent, tenant: str) -> HistoryEvent:
    """Return an event without carriers, costs, withheld numbers and what other tenants' users have done.

    The result is built from the fields that are named here, so a future field is hidden too.
    """

    def keep_own(*accounts: bytes) -> bytes:
        return b"\n".join(each for each in accounts if each.endswith(f"@{tenant}".encode()))

    is_own_request = bool(keep_own(event.caller_account)) or not event.call_id
    is_hidden = event.is_withheld and not is_own_request
    shown: dict[str, Any] = {x: getattr(event, x) for x in ("code", "duration_ms", "occurrences", "repeat_span_s")}
    if not event.callee_account or keep_own(event.callee_account):  # else the outcome would show another's state
        is_carrier = event.rejected_by.startswith((REJECTED_BY_GATEWAY, REJECTED_BY_REMOTE_SERVER))
        shown["rejected_by"] = REJECTED_BY_REMOTE_SERVER + b"the carrier" if is_carrier else event.rejected_by
        shown |= {"cause": event.cause, "phrase": b"" if is_carrier else event.phrase}
    forwards = [x for x in read_json_list(event.forwards) if keep_own(str(x.get("user")).encode())]
    return HistoryEvent(
        event.kind,
        event.at_ms,
        show_party(event.user, tenant, is_hidden),
        show_party(event.callee_aor, tenant),
        source=event.source if is_own_request else b"",
        call_id=b"" if is_hidden else event.call_id,
        transferred_by=keep_own(event.transferred_by),
        reason=event.reason,
        media=event.media,
        caller_account=keep_own(event.caller_account),
        callee_account=keep_own(event.callee_account),
        other_accounts=keep_own(*event.other_accounts.split(b"\n")),
        billed_to=keep_own(event.billed_to),
        forwards=orjson.dumps(forwards) if forwards else b"",
        **shown,
    )


def read_json_list(text: bytes) -> list[dict[str, Any]]:
    """Return the objects in an event's JSON field, which may come from another node."""
    with suppress(orjson.JSONDecodeError):
        items = orjson.loads(text or b"[]")
        if isinstance(items, list):
            return [each for each in items if isinstance(each, dict)]
    return []


def without_repeated_remedies(events: Iterable[Event]) -> list[Event]:
    """Return events of which only the first with each cause has its remedy."""
    seen, result = set(), []
    for event in events:
        result.append(event.model_copy(update={"remedy": ""}) if event.cause in seen else event)
        seen.add(event.cause)
    return result
