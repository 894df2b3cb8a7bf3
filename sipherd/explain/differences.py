"""Compares two outcomes of a call, and groups equal differences in bounded memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final, NamedTuple

from proxy.sip.message import Message
from sipherd.explain.simulation import Attempt, Outcome

MAX_GROUPS: Final = 500
_MAX_PREFIXES_PER_GROUP: Final = 100
_PREFIX_LENGTH: Final = 5


class Difference(NamedTuple):
    """A change, in words that fit many calls, and its values for one call."""

    change: str
    current: str
    new: str


def describe_route(outcome: Outcome) -> str:
    """Return the destinations in failover order, or else the status code. Balanced gateways read `a or b`."""
    if outcome.error:
        return f"policy error at {outcome.error.partition('(')[0]}"
    steps: list[str] = []
    for _, attempts in groupby(outcome.attempts, lambda attempt: attempt.step):
        text = " and ".join(sorted({_name_destination(attempt) for attempt in attempts}))
        if steps[-1:] != [text]:
            steps.append(text)
    return ", then ".join(steps) or str(outcome.status or "no response")


def _name_destination(attempt: Attempt) -> str:
    return "phones" if attempt.kind in ("phone", "push") else " or ".join(attempt.balanced) or attempt.name


def _list_values(outcome: Outcome, read: Callable[[Message], bytes]) -> str:
    """Return a value of each INVITE in failover order, but in no order among balanced gateways or parallel branches."""
    groups = groupby(outcome.attempts, lambda attempt: attempt.balanced or attempt.step)
    values = [sorted({read(each.invite) for each in group if each.invite is not None}) for _, group in groups]
    return b", then ".join(map(b", ".join, values)).decode(errors="replace")


def _read_called_number(invite: Message) -> bytes:
    return invite.request_uri.partition(b":")[2].partition(b"@")[0]


def _read_caller_id(invite: Message) -> bytes:
    return b" ".join([invite.from_uri, *invite.named(b"P-Asserted-Identity"), *invite.named(b"Privacy")])


_DETAILS: Final[dict[str, Callable[[Outcome], str]]] = {
    "other phones": lambda outcome: ", ".join(
        sorted(f"{each.name} at {each.address}" for each in outcome.attempts if each.kind == "phone")
    ),
    "another called number": lambda outcome: _list_values(outcome, _read_called_number),
    "another caller ID": lambda outcome: _list_values(outcome, _read_caller_id),
    "another number of attempts": lambda outcome: str(len(outcome.attempts)),
    "another authenticated user": lambda outcome: (outcome.account or "none") if outcome.attempts else "",
    "another final response": lambda outcome: " ".join([str(outcome.status), *outcome.redirects]),
}


def _collect_compared_values(outcome: Outcome) -> list[object]:
    values: list[object] = [outcome.status, outcome.error, outcome.account, outcome.redirects]
    for each in outcome.attempts:
        values += each.step, each.name, each.address, each.balanced
        if each.invite is not None:
            values += each.invite.request_uri, _read_caller_id(each.invite)
    return values


def find_difference(current: Outcome, new: Outcome) -> Difference | None:
    """Return the most important difference between two outcomes, or None if they are equivalent."""
    if _collect_compared_values(current) == _collect_compared_values(new):
        return None
    before, after = describe_route(current), describe_route(new)
    if before != after:
        is_forwarded = new.attempts and not new.error
        change = f"{before} → {after}" if is_forwarded else f"now {after} (was {before})"
        return Difference(change, current.error or before, new.error or after)
    for label, describe in _DETAILS.items():
        if (old_value := describe(current)) != (new_value := describe(new)):
            return Difference(f"still {after}, with {label}", old_value, new_value)
    return None


@dataclass
class _Group:
    example: dict[str, str]
    calls: int = 0
    prefixes: dict[str, tuple[int, str]] = field(default_factory=dict)
    """By the first characters of the number: the count of calls, and the number or the longest common prefix."""


class CallGroups:
    """Counts calls by a text, such as a change, and by the prefix of the called number."""

    def __init__(self) -> None:
        self.calls = 0
        self._groups: dict[str, _Group] = {}

    def add(self, text: str, number: str, example: dict[str, str]) -> None:
        """Count a call. The first `example` of each group is kept."""
        if text not in self._groups and len(self._groups) >= MAX_GROUPS:
            text = "various others"
        group, key = self._groups.setdefault(text, _Group(example)), number[:_PREFIX_LENGTH]
        self.calls += 1
        group.calls += 1
        if key in group.prefixes or len(group.prefixes) < _MAX_PREFIXES_PER_GROUP:
            calls, prefix = group.prefixes.get(key, (0, number))
            if prefix != number:
                prefix = _common_prefix(prefix, number) + "…"
            group.prefixes[key] = calls + 1, prefix

    def report(self) -> list[dict[str, Any]]:
        """Return the groups as JSON data, the largest first."""
        return [
            {
                "calls": group.calls,
                "text": text,
                "numbers": {prefix: calls for calls, prefix in sorted(group.prefixes.values(), reverse=True)},
                "example": group.example,
            }
            for text, group in sorted(self._groups.items(), key=lambda item: -item[1].calls)
        ]


def _common_prefix(first: str, second: str) -> str:
    return next(first[:length] for length in range(len(first), -1, -1) if second.startswith(first[:length]))
