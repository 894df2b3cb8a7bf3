"""An automatic dialler that has a user's password, and the comparison of its carriers' bill with that user's cap."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from fractions import Fraction
from typing import Final

from loadtests.reliability.ledger.audio import Period
from loadtests.reliability.ledger.tariffs import find_tariff
from loadtests.reliability.ledger.traffic import STOLEN_CAP_CENTS, STOLEN_PREFIX, Call, SimulatedTraffic
from loadtests.reliability.ledger.violations import Violation

STOLEN_USERS: Final = tuple(f"{STOLEN_PREFIX}{serial:05}" for serial in range(1, 100))
DIALLING_S: Final = 60.0  # the cap is reached in about two thirds of this time
_CHANNELS: Final = 12
_NUMBER_PREFIX: Final = "+4940779"
_SCENARIOS: Final = ("dialler", "dialler", "dialler overflow")
_PAUSE_AFTER_REJECTION_S: Final = 10.0


class Dialler:
    """Keeps its channels busy with short and long calls, for `DIALLING_S` or until `stop`."""

    def __init__(self, traffic: SimulatedTraffic, user: str) -> None:
        self.user = user
        self.calls: list[Call] = []
        self._traffic = traffic
        self._random = random.Random(f"{user} {traffic.scheduler.now}")
        self._phone = traffic.add_shared_phone(user)
        self._stops_at = traffic.scheduler.now + DIALLING_S
        for _ in range(_CHANNELS):
            traffic.scheduler.call_later(self._random.uniform(0, 3), self._dial)

    @property
    def is_dialling(self) -> bool:
        """True while it starts new calls."""
        return self._traffic.scheduler.now < self._stops_at

    def stop(self) -> None:
        """Start no further call."""
        self._stops_at = 0.0

    def list_charges(self, seconds: float | None = None) -> list[Fraction]:
        """Return the cents that the carriers bill for each answer, or that they would for calls of `seconds`."""
        now, decks = self._traffic.scheduler.now, self._traffic.decks
        return [
            find_tariff(decks[leg.agent.role], leg.called_number).charge(
                (leg.ended_at or now) - leg.final_response_at if seconds is None else seconds
            )
            for call in self.calls
            for leg in call.answered_legs
        ]

    def find_overspending(self, split_brains: Iterable[Period]) -> Iterator[Violation]:
        """Yield a violation if the bill exceeds the cap by more than one increment. A split brain may add a cap."""
        legs = [leg for call in self.calls for leg in call.legs]
        is_split = any(leg.started_at <= end and start <= leg.ended_at for start, end in split_brains for leg in legs)
        bill, increment = sum(self.list_charges()), max(self.list_charges(0), default=0)
        if bill > STOLEN_CAP_CENTS * (2 if is_split else 1) + increment:
            yield Violation(f"cap exceeded: the carriers bill {float(bill)} cents for {self.user}")

    def _dial(self) -> None:
        if not self.is_dialling:
            return
        number = f"{_NUMBER_PREFIX}{self.user[-2:]}{len(self.calls):03}"
        ring_s, talk_s = self._random.uniform(0.3, 3), self._random.choice((self._random.uniform(0.2, 14), DIALLING_S))
        hides_topology = self._random.random() < 0.25
        call = Call(
            self._random.choice(_SCENARIOS), number, hides_topology, ring_s, talk_s, self._traffic.scheduler.now
        )
        self.calls.append(call)
        self._traffic.dial_from(self._phone, call)
        self._dial_after(call)

    def _dial_after(self, call: Call) -> None:
        if not call.has_ended:
            self._traffic.scheduler.call_later(0.5, self._dial_after, call)
        else:
            self._traffic.scheduler.call_later(0.0 if call.answered_legs else _PAUSE_AFTER_REJECTION_S, self._dial)


class DiallerSeries:
    """Starts a dialler with the next stolen password whenever the previous one has finished."""

    def __init__(self, traffic: SimulatedTraffic) -> None:
        self.diallers: list[Dialler] = []
        self._traffic = traffic
        self._users = list(STOLEN_USERS)

    def start(self) -> None:
        """Start the next dialler, and schedule the one after it."""
        if self._users:
            self.diallers.append(Dialler(self._traffic, self._users.pop()))
            self._traffic.scheduler.call_later(DIALLING_S, self.start)

    def stop(self) -> None:
        """Start no further call."""
        self._users.clear()
        for dialler in self.diallers:
            dialler.stop()
