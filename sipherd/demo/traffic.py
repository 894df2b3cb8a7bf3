"""The calls of the demo's provider: one of each kind, and a steady random mix."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from random import Random
from typing import Final, NamedTuple

from sipherd.demo import population
from sipherd.demo.population import Account
from sipherd.demo.provider import Provider
from sipherd.demo.simulated_phone import ANSWERED, CallScript, PlacedCall, Reaction

_MEAN_CALL_INTERVAL_S: Final = 5.0
_MAX_CONCURRENT_CALLS: Final = 30
_MEDIAN_TALK_S: Final = 35.0
_TALK_RANGE_S: Final = 4.0, 300.0
_RING_RANGE_S: Final = 1.5, 4.5  # less than a member of the hunt group has
_EXAMPLE_INTERVAL_S: Final = 0.1
_EXAMPLE_RING_S: Final = 0.7
_EXAMPLE_TALK_S: Final = 3.5  # the relay needs a few RTCP reports for its statistics
_MAX_MESSAGE_S: Final = 20.0  # also limits the call that has RTP at the full rate
_MAX_FRAUD_CALLS: Final = 8  # in one burst
_FRAUD_TALK_S: Final = 0.6
_AREA_CODES: Final = ("202", "212", "415", "617", "773")
_RINGS_OUT: Final = Reaction("480 Temporarily Unavailable", ring_s=60.0)
_CALLERS: Final = (*population.ORDINARY_LINES, *population.DENTAL_EXTENSIONS, *population.FREIGHT_EXTENSIONS)


class CallPlanner:
    """Chooses the parties and the times of one call, and places it. An example is over within seconds."""

    def __init__(self, provider: Provider, rng: Random, is_example: bool) -> None:
        self._provider, self.rng = provider, rng
        talk_s = min(max(rng.lognormvariate(math.log(_MEDIAN_TALK_S), 1), _TALK_RANGE_S[0]), _TALK_RANGE_S[1])
        self._talk_s = _EXAMPLE_TALK_S if is_example else talk_s
        self.answer = Reaction(ring_s=_EXAMPLE_RING_S if is_example else rng.uniform(*_RING_RANGE_S))

    def pick(self, accounts: Sequence[Account]) -> Account:
        """Return one of the accounts whose phones have the fewest calls."""
        return min(accounts, key=lambda each: (len(self._provider.phones[each.aor].calls), self.rng.random()))

    def pick_number(self, area_code: str = "") -> str:
        """Return a number of another provider, in national format."""
        return f"{area_code or self.rng.choice(_AREA_CODES)}55501{self.rng.randrange(100):02}"

    def script(self, *reactions: Reaction, is_short: bool = False, drop_every: int = 0) -> CallScript:
        """Return a call's script. By default, the callee rings and answers."""
        talk_s = min(self._talk_s, _MAX_MESSAGE_S) if is_short else self._talk_s
        is_ended_by_callee = self.rng.random() < 0.4
        return CallScript(
            list(reactions or [self.answer]), talk_s, is_ended_by_callee=is_ended_by_callee, drop_every=drop_every
        )

    async def call_in(self, callee: Account | str, script: CallScript | None = None) -> PlacedCall:
        """Call an account or a number from a carrier."""
        number = callee if isinstance(callee, str) else callee.fields.get("number", callee.aor.partition("@")[0])
        carrier = self.rng.choice([self._provider.north, self._provider.south])
        return await carrier.caller.play_call(number, script or self.script(), caller_id=f"+1{self.pick_number()}")

    async def dial(
        self, dialled: str = "", script: CallScript | None = None, callers: Sequence[Account] = _CALLERS
    ) -> PlacedCall:
        """Call from the phone of one of `callers`, by default to a number of another provider."""
        phone = self._provider.phones[self.pick(callers).aor]
        return await phone.play_call(dialled or self.pick_number(), script or self.script())

    async def call_colleague(self) -> PlacedCall:
        """Call from one extension of a tenant to another."""
        extensions = self.rng.choice([population.DENTAL_EXTENSIONS, population.FREIGHT_EXTENSIONS])
        callee = self.pick(extensions)
        return await self.dial(callee.aor.partition("@")[0], callers=[each for each in extensions if each != callee])

    async def give_up(self) -> PlacedCall:
        """Call a line that nobody answers, and cancel before its voicemail does."""
        script = CallScript([_RINGS_OUT], patience_s=4 * self.answer.ring_s)
        return await self.call_in(self.pick(population.ORDINARY_LINES), script)

    async def run_dialler(self) -> PlacedCall:
        """Call expensive numbers with a stolen password until the server rejects a call, and return the last one."""
        dialler = self._provider.dialler
        for _ in range(_MAX_FRAUD_CALLS):
            call = await dialler.play_call(f"1{self.pick_number('876')}", CallScript(talk_s=_FRAUD_TALK_S))
            if call.status != ANSWERED:
                break
        return call


class CallKind(NamedTuple):
    """A kind of call, with its share of the random traffic."""

    weight: int
    place: Callable[[CallPlanner], Coroutine[None, None, PlacedCall]]


# The longest examples come first.
CALL_KINDS: Final = {
    "hunt group": CallKind(3, lambda plan: plan.call_in(population.HUNT_GROUP, plan.script(_RINGS_OUT, plan.answer))),
    "fraud": CallKind(1, CallPlanner.run_dialler),
    "incoming": CallKind(16, lambda plan: plan.call_in(plan.pick(population.ORDINARY_LINES))),
    "outgoing": CallKind(24, CallPlanner.dial),
    "internal": CallKind(8, CallPlanner.call_colleague),
    "international": CallKind(
        2, lambda plan: plan.dial(f"011442079460{plan.rng.randrange(1000):03}", callers=population.FREIGHT_EXTENSIONS)
    ),
    "forwarded": CallKind(3, lambda plan: plan.call_in(population.FORWARDED_LINE)),
    "ring group": CallKind(5, lambda plan: plan.call_in(population.RING_GROUP, plan.script(plan.answer, _RINGS_OUT))),
    "opening hours": CallKind(
        5, lambda plan: plan.call_in(population.GROUP_WITH_HOURS, plan.script(plan.answer, _RINGS_OUT))
    ),
    "to the PBX": CallKind(3, lambda plan: plan.call_in(f"{population.PBX_NUMBER_BLOCK}{plan.rng.randrange(10)}")),
    "from the PBX": CallKind(3, lambda plan: plan.dial(callers=[population.PBX])),
    "poor line": CallKind(2, lambda plan: plan.dial(script=plan.script(is_short=True, drop_every=20))),
    "carrier failover": CallKind(
        3, lambda plan: plan.dial(script=plan.script(Reaction("503 Service Unavailable"), plan.answer))
    ),
    "do not disturb": CallKind(
        2, lambda plan: plan.call_in(population.DO_NOT_DISTURB_LINE, plan.script(is_short=True))
    ),
    "offline": CallKind(2, lambda plan: plan.call_in(population.OFFLINE_LINE, plan.script(is_short=True))),
    "unanswered": CallKind(5, CallPlanner.give_up),
    "busy": CallKind(
        3, lambda plan: plan.call_in(population.NO_VOICEMAIL_LINE, plan.script(Reaction("486 Busy Here")))
    ),
    "carrier rejection": CallKind(2, lambda plan: plan.dial(script=plan.script(Reaction("404 Not Found")))),
    "misdialled": CallKind(2, lambda plan: plan.dial(plan.pick_number()[-5:])),
    "barred": CallKind(1, lambda plan: plan.dial(f"1{plan.pick_number('900')}")),
    "suspended": CallKind(1, lambda plan: plan.dial(callers=[population.SUSPENDED_LINE])),
}


async def place_one_of_each(provider: Provider, rng: Random) -> dict[str, PlacedCall]:
    """Place a short call of each kind, and return them by kind once all are over, after about ten seconds."""
    calls = {}
    async with asyncio.TaskGroup() as group:
        for name, kind in CALL_KINDS.items():
            calls[name] = group.create_task(kind.place(CallPlanner(provider, rng, is_example=True)))
            await asyncio.sleep(_EXAMPLE_INTERVAL_S)
    return {name: task.result() for name, task in calls.items()}


async def place_random_calls(provider: Provider, rng: Random) -> None:
    """Place calls at random intervals for ever."""
    kinds = list(CALL_KINDS.values())
    free_slots = asyncio.Semaphore(_MAX_CONCURRENT_CALLS)
    async with asyncio.TaskGroup() as group:
        while True:
            await free_slots.acquire()
            [kind] = rng.choices(kinds, [each.weight for each in kinds])
            call = group.create_task(kind.place(CallPlanner(provider, rng, is_example=False)))
            call.add_done_callback(lambda _: free_slots.release())
            await asyncio.sleep(rng.expovariate(1 / _MEAN_CALL_INTERVAL_S))
