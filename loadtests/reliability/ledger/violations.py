"""The kinds of violation that the ledger reports, and the excuses that a fault can give for some of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from loadtests.reliability.ledger.traffic import Call


class Kind(Enum):
    """What went wrong. The value begins the violation's text."""

    FAILED = "failed"  # a request failed or timed out, or the wrong callee answered
    DROPPED = "dropped"  # the server ended an established call that both parties wanted to continue
    LEFT_OPEN = "left open"  # a party stayed in a call that the other one had left
    LEFT_RINGING = "left ringing"
    RING_TIMEOUT = "ring timeout wrong"
    SILENT = "silent"
    NOT_ANCHORED = "not anchored"
    CDR_MISSING = "CDR missing"
    CDR_CONFLICT = "CDRs conflict"
    CDR_WRONG = "CDR wrong"
    OTHER = ""  # a violation of the nodes, such as a stuck dialog or a logged error


CDR_KINDS: Final = frozenset({Kind.CDR_MISSING, Kind.CDR_CONFLICT, Kind.CDR_WRONG})
# What lost or misrouted SIP messages can do to a call, whatever the server does.
SIGNALLING_KINDS: Final = frozenset({Kind.FAILED, Kind.LEFT_RINGING, Kind.RING_TIMEOUT})


class Violation(NamedTuple):
    """A mismatch between what the user agents observed and what was planned or what the nodes recorded."""

    detail: str
    call: Call | None = None
    kind: Kind = Kind.OTHER

    @property
    def text(self) -> str:
        """The kind and the detail, without the call."""
        return ": ".join(filter(None, (self.kind.value, self.detail)))

    def __str__(self) -> str:
        if self.call is None:
            return self.text
        layout = "hidden " if self.call.hides_topology else ""
        return f"{self.call.dialled_number} {layout}{self.call.scenario_name}: {self.text}"


@dataclass(frozen=True)
class Excuse:
    """A circumstance in which no server could have avoided some kinds of violation.

    No excuse covers a CDR, because the CDR audit demands only what the parties' messages prove.
    """

    name: str
    kinds: frozenset[Kind]
    applies_to: Callable[[Call], bool]  # gets the original call of a transfer

    def __post_init__(self) -> None:
        if forbidden := self.kinds & {*CDR_KINDS, Kind.LEFT_OPEN, Kind.OTHER}:
            raise ValueError(f"{self.name} cannot excuse {sorted(kind.name for kind in forbidden)}")

    def covers(self, violation: Violation) -> bool:
        """Return True if the violation is of one of the kinds, and its call met the circumstance."""
        call = violation.call
        return violation.kind in self.kinds and call is not None and self.applies_to(call.call_before_transfer or call)


def excuse_unreplicated_change(applies_to: Callable[[Call], bool]) -> Excuse:
    """Return the excuse for a call that changed just before its node was cut off, so that the peer lacks the change."""
    return Excuse("unreplicated change", SIGNALLING_KINDS | {Kind.SILENT}, applies_to)


def excuse_split_brain(applies_to: Callable[[Call], bool]) -> Excuse:
    """Return the excuse for a call that both nodes handled while they could not reach each other."""
    return Excuse("split brain", SIGNALLING_KINDS | {Kind.SILENT, Kind.DROPPED}, applies_to)


def excuse_lost_messages(applies_to: Callable[[Call], bool]) -> Excuse:
    """Return the excuse for a call whose SIP messages the network lost, as it would have with a single server."""
    return Excuse("lost messages", SIGNALLING_KINDS, applies_to)


def apply_excuses(found: Iterable[Violation], excuses: Iterable[Excuse]) -> tuple[list[Violation], list[Violation]]:
    """Return the violations that no excuse covers, and the others with the name of their excuse."""
    violations, excused, excuses = [], [], [*excuses]
    for violation in found:
        if excuse := next((each for each in excuses if each.covers(violation)), None):
            excused.append(violation._replace(detail=f"{violation.detail} [{excuse.name}]"))
        else:
            violations.append(violation)
    return violations, excused
