"""The recent failures: grouped by cause, and those that say that the service is impaired now."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from proxy.dialog.billing.default_cause import default_cause
from proxy.dialog.billing.rejection_sources import REJECTED_BY_GATEWAY
from proxy.limits.causes import CAUSES, remedy_for
from proxy.shm.history import CallAndRegistrationHistory, EventCategory, EventKind, HistoryEvent
from workers.control.call_text import list_failed_attempts, list_failed_gateways, list_uncontacted_gateways
from workers.control.commands.command import bytes_to_json_safe_str
from workers.control.operations.events import Event, describe_event
from workers.control.operations.results import Result

MAX_EVENTS_SCANNED: Final = 1_500  # of each category; the overview reads them every five seconds
MAX_GROUPS: Final = 30
_EXAMPLES_PER_CAUSE: Final = 2
_DAY_MS: Final = 86_400_000
_HOUR_MS: Final = 3_600_000
# consecutive rejected calls that indicate a gateway problem
_GATEWAY_REJECTIONS_BEFORE_ALERT: Final = 3
# Causes that are the service's own, unlike a wrong password or a busy callee.
_SERVICE_CAUSES: Final = frozenset(
    b"no_audio one_way_audio media_lost media_relay no_gateway database overload policy_error".split()
)
_RECENT_MS: Final = 15 * 60_000
_RECENT_CALLS: Final = 20
_MIN_FAILURES_FOR_HEADLINE: Final = 2
_TITLE_BY_KIND: Final[dict[int, str]] = {
    EventKind.BANNED: "a source was banned",
    EventKind.GATEWAY_DOWN: "a gateway went down",
    EventKind.NODE_LOST: "a node became unreachable",
}


class FailureGroup(Result):
    """The failures with one cause."""

    title: str
    count: int
    user_count: int
    """The number of different users, or 0 if the failures concern none."""
    remedy: str
    examples: list[Event]
    """The latest ones."""


class _Group(NamedTuple):
    """The properties that the failures in one row share."""

    title: str
    cause: bytes = b""


class FailureReport:
    """The newest failures and gateway calls in the history."""

    def __init__(self, history: CallAndRegistrationHistory, now_ms: int) -> None:
        self._history, self._now_ms = history, now_ms
        self._failures, self._gateway_calls = (
            list(islice(history.newest_events_in_category(category), MAX_EVENTS_SCANNED))
            for category in (EventCategory.FAILURES, EventCategory.GATEWAY_CALLS)
        )

    def _newest_first(self, events: Iterable[HistoryEvent], max_age_ms: int) -> list[HistoryEvent]:
        recent = (event for event in events if event.last_occurrence_ms > self._now_ms - max_age_ms)
        return sorted(recent, key=lambda event: event.last_occurrence_ms, reverse=True)

    def find_service_problems(self) -> Iterator[str]:
        """Yield a text for each cause of the service's own that has hit at least half of the latest calls.

        The calls that count as good are those which a gateway answered, because the history lists no others by time.
        """
        failed = [each for each in self._failures if each.kind == EventKind.CALL and each.cause in _SERVICE_CAUSES]
        answered = [each for each in self._gateway_calls if each.code == 200]
        latest = self._newest_first([*failed, *answered], _RECENT_MS)[:_RECENT_CALLS]
        counts = Counter[bytes]()
        for event in latest:
            counts[event.cause if event.cause in _SERVICE_CAUSES else b""] += event.occurrences
        good_count = counts.pop(b"", 0)
        if counts.total() >= max(good_count, _MIN_FAILURES_FOR_HEADLINE):
            for cause, count in counts.most_common():
                yield f"in {count} recent call{'s' * (count > 1)}, {CAUSES[cause].text}"

    def find_rejecting_gateways(self) -> dict[str, str]:
        """Return the gateways that have rejected all their recent calls, each with a description."""
        since_ms = self._now_ms - _HOUR_MS
        if len(self._gateway_calls) == MAX_EVENTS_SCANNED:  # the scan does not reach older successful calls
            since_ms = max(since_ms, self._gateway_calls[-1].at_ms)
        last_success_ms: dict[bytes, int] = {}
        for event in self._gateway_calls:
            last_success_ms.setdefault(event.gateways.split()[-1], event.at_ms)
        rejections: Counter[bytes] = Counter()
        failures: dict[bytes, str] = {}
        for event in (*self._gateway_calls, *self._failures):
            for name in _gateways_that_rejected(event):
                if event.last_occurrence_ms > max(since_ms, last_success_ms.get(name, 0)):
                    rejections[name] += event.occurrences
                    failures[name] = failures.get(name) or _format_rejection_suffix(event, name)
        return {
            name.decode(): f"rejected the last {count} calls" + failures[name]
            for name, count in rejections.items()
            if count >= _GATEWAY_REJECTIONS_BEFORE_ALERT
        }

    @property
    def counted_since_ms(self) -> int:
        """The Unix time from which `list_groups` counts: a day ago, or later if there have been many failures."""
        is_cut = len(self._failures) == MAX_EVENTS_SCANNED
        return max(self._now_ms - _DAY_MS, self._failures[-1].at_ms if is_cut else 0)

    def list_groups(self) -> list[FailureGroup]:
        """Return the failures of the last 24 hours by cause, the latest first."""
        unnoticed = (call for call in self._gateway_calls if list_failed_gateways(call))
        groups: dict[_Group, list[HistoryEvent]] = {}
        for event in self._newest_first([*self._failures, *unnoticed], _DAY_MS):
            groups.setdefault(_find_group(event), []).append(event)
        return [self._describe_group(*item) for item in islice(groups.items(), MAX_GROUPS)]

    def _describe_group(self, group: _Group, events: list[HistoryEvent]) -> FailureGroup:
        return FailureGroup(
            title=group.title[:1].upper() + group.title[1:],
            count=sum(event.occurrences for event in events),
            user_count=0 if events[0].kind in _TITLE_BY_KIND else len({event.user for event in events}),
            remedy=remedy_for(group.cause),
            examples=[describe_event(self._history, event, b"", "") for event in events[:_EXAMPLES_PER_CAUSE]],
        )


def _find_group(event: HistoryEvent) -> _Group:
    """Return the row of a failure. Only a gateway's name divides a cause, because each needs its own remedy."""
    gateways = bytes_to_json_safe_str(b", ".join(_gateways_that_rejected(event)))
    if event.category == EventCategory.GATEWAY_CALLS:
        return _Group(f"calls failed over from {gateways or 'a gateway'}")
    if cause := event.cause or (event.rejected_by and default_cause(event.rejected_by, event.code)):
        text = CAUSES[cause].text if cause in CAUSES else bytes_to_json_safe_str(cause)
        return _Group(f"gateway {gateways}: {text}" if gateways else text, cause)
    if event.kind in _TITLE_BY_KIND:
        return _Group(_TITLE_BY_KIND[event.kind])
    subject = f"calls to {gateways}" if gateways else "calls" if event.kind == EventKind.CALL else "requests"
    return _Group(f"{subject} ended with {event.code}")


def _gateways_that_rejected(event: HistoryEvent) -> list[bytes]:
    """Return the gateways that rejected a call, even if another gateway then accepted it."""
    if event.kind != EventKind.CALL:
        return []
    if event.category == EventCategory.GATEWAY_CALLS:
        failed = {name for name, _ in list_failed_attempts(event)}
        excused = {*list_uncontacted_gateways(event), *failed.difference(list_failed_gateways(event))}
        return [name for name in event.gateways.split()[:-1] if bytes_to_json_safe_str(name) not in excused]
    return event.gateways.split() if event.rejected_by.startswith(REJECTED_BY_GATEWAY) else []


def _format_rejection_suffix(event: HistoryEvent, gateway: bytes) -> str:
    """Return a gateway's response to a call as the end of a sentence, such as ": 403 Forbidden"; "" if unknown."""
    if result := dict(list_failed_attempts(event)).get(bytes_to_json_safe_str(gateway)):
        return f": {result}"
    if event.category != EventCategory.FAILURES:
        return ""
    phrase = event.phrase.decode("utf-8", "backslashreplace")
    return f": {event.code} {phrase}".rstrip()
