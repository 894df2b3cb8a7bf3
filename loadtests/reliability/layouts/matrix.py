"""Runs the scenarios in one layout: before any fault, across each fault, and after its repair."""

from __future__ import annotations

import argparse
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from itertools import product
from typing import Final

from loadtests.phones.wire import T2
from loadtests.reliability.layouts import anycast_messages, call_states, fraud, scenarios, traffic
from loadtests.reliability.layouts.case import REPLICATION_S, Case
from loadtests.reliability.layouts.definitions import LAYOUTS, Layout
from loadtests.reliability.layouts.deployment import Deployment, Failure, Sleep, expect
from loadtests.reliability.layouts.faults import FAULTS, Fault
from loadtests.reliability.layouts.scenarios import Scenario
from loadtests.reliability.ledger.audit import merge_cdrs

_WAVE_TIMEOUT_S: Final = 400.0
_CDR_DELAY_S: Final = 8.0
_CASE_INTERVAL_S: Final = 0.05  # for each place, because every node handles each call's record on the same cores
_LAST_STEP_S: Final = 0.2  # until each case has begun its last step before the fault
_LAST_MOMENT_S: Final = 0.3  # enough for replication, but too short for a retransmission
_TRACED_LINES: Final = ("cseq", "call-id", "c=", "m=")
_SILENCE_ATTEMPTS: Final = 5  # a transaction lives for 32 s
# By state. Replays take a minute to prepare, and ringing calls cannot wait long for the others.
_START_ORDER: Final = {"replays": -1, "call setup": 1, "push": 2}
_GROUPS: Final = {
    "features": scenarios.SCENARIOS,
    "states": call_states.SCENARIOS,
    "messages": anycast_messages.SCENARIOS,
    "traffic": traffic.SCENARIOS,
    "fraud": fraud.SCENARIOS,
}
_SCENARIOS: Final = {name: scenario for group in _GROUPS.values() for name, scenario in group.items()}


def add_options(parser: argparse.ArgumentParser, faults: Mapping[str, Fault] = FAULTS) -> None:
    """Add the options that select a part of the matrix, and vary it."""
    with_failover = [name for name, layout in LAYOUTS.items() if not layout.has_own_addresses]
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=with_failover)
    parser.add_argument("--scenarios", nargs="+", choices=[*_GROUPS, *_SCENARIOS], default=[*_GROUPS])
    parser.add_argument("--faults", nargs="+", choices=["none", *faults], default=["none", *faults])
    parser.add_argument("--quick", action="store_true", help="two placements across each fault, and none after it")
    parser.add_argument("--repeat", type=int, default=1, help="how many of each case run at once")
    parser.add_argument("--nodes", type=int, choices=(2, 3), default=2, help="of the anycast layout")
    routings = "fixed", "random", "alternating"
    parser.add_argument("--routing", choices=routings, default="fixed", help="which anycast node gets each datagram")
    parser.add_argument("--strict", action="store_true", help="phones do not retransmit unless there is a fault")
    parser.add_argument("--ping-interval", type=int, default=Layout.ping_interval_s, help="shortens `pinged`")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--trace", action="store_true", help="print the messages of the cases that fail")


def select_layout(name: str, options: argparse.Namespace) -> Layout:
    """Return a layout as the options vary it."""
    return replace(LAYOUTS[name].spread(options.nodes, options.routing), ping_interval_s=options.ping_interval)


def _select_scenarios(options: argparse.Namespace) -> dict[str, Scenario]:
    return {name: _SCENARIOS[name] for word in options.scenarios for name in _GROUPS.get(word, [word])}


def count_users(layout: Layout, options: argparse.Namespace) -> int:
    """Return a number of subscribers that is enough for a run."""
    faults = [name for name in options.faults if name in layout.faults] or options.faults[:1]
    waves = ["", *faults, *("" for _ in faults if not options.quick)]
    return int(options.repeat) * sum(
        scenario.user_count * len(scenario.list_placements(layout, fault))
        for fault, scenario in product(waves, _select_scenarios(options).values())
    )


class Matrix:
    """The cases of one deployment. `faults` replaces the layout's own."""

    def __init__(
        self, deployment: Deployment, options: argparse.Namespace, faults: Mapping[str, Fault] | None = None
    ) -> None:
        self._deployment, self._options = deployment, options
        self._scenarios = {name: each for name, each in _select_scenarios(options).items() if self._can_run(each)}
        self._faults = {name: FAULTS[name] for name in deployment.layout.faults} if faults is None else faults
        self._problems: list[str] = []
        self.cases: list[Case] = []
        self.established_calls: dict[str, list[Case]] = {}  # by fault: the cases that only talk across it
        self.is_done = False

    def _can_run(self, item: Scenario | Fault) -> bool:
        return self._deployment.has_real_processes or not item.needs_real_processes

    async def run(self) -> None:
        """Start the nodes and run all cases."""
        await self._deployment.boot()
        if "none" in self._options.faults:
            await self._finish(await self._start_wave("without a fault"))
        for name, fault in self._faults.items():
            if name in self._options.faults and self._can_run(fault):
                await self._run_across(name, fault)
                if not self._options.quick:
                    await self._finish(await self._start_wave(f"after the {name}"))
        await Sleep(_CDR_DELAY_S)
        await self._compare_nodes("in the end")
        self.is_done = True

    def abort(self, failure: Failure) -> None:
        """Record why the run cannot continue, and drop the cases that it has interrupted."""
        self._problems.append(f"aborted: {failure}")
        self.cases = [case for case in self.cases if case.is_done]

    async def _run_across(self, name: str, fault: Fault) -> None:
        wave = await self._start_wave(f"across the {name}", name)
        self.established_calls[name] = [case for case, scenario in wave.items() if scenario is _SCENARIOS["call"]]
        await _wait_for_checkpoints(wave)
        await Sleep(REPLICATION_S - _LAST_STEP_S - _LAST_MOMENT_S)
        await self._compare_nodes(f"before the {name}")
        for case in wave:
            case.is_fault_near = True
        await Sleep(_LAST_STEP_S)
        await _wait_for_checkpoints(wave)
        await Sleep(_LAST_MOMENT_S)
        self._deployment.trace(f"* {name}")
        async with fault.inject(self._deployment):
            await self._resume(wave, fault)
            await self._finish({case: scenario for case, scenario in wave.items() if scenario.state != "outage"})
        if fault.is_repaired_mid_call:
            await self._compare_nodes(f"after the {name}")
        for case in wave:
            case.is_repair_pending = False
        await self._finish(wave)

    async def _resume(self, wave: dict[Case, Scenario], fault: Fault) -> None:
        """Resume the cases after a fault. With more nodes than cores, stagger those that have no running SIP timer."""
        for case, scenario in sorted(wave.items(), key=lambda item: _can_wait(item[1])):
            if _can_wait(scenario) and self._deployment.resume_interval_s:
                await Sleep(self._deployment.resume_interval_s)
            case.is_fault_pending, case.is_repair_pending = False, fault.is_repaired_mid_call

    async def _compare_nodes(self, moment: str) -> None:
        if difference := await self._deployment.compare_nodes():
            self._problems.append(f"{moment}: {difference}")

    async def _start_wave(self, title: str, fault: str = "") -> dict[Case, Scenario]:
        wave = {}
        for name, scenario in sorted(self._scenarios.items(), key=lambda item: _START_ORDER.get(item[1].state, 0)):
            for places in self._list_placements(scenario, fault) * self._options.repeat:
                case = Case(f"{name} at {places} {title}", self._deployment, places, fault)
                case.phones_retransmit = bool(fault) or not self._options.strict
                wave[case] = scenario
                self.cases.append(case)
                self._deployment.spawn(self._run_case(scenario, case))
                await Sleep(_CASE_INTERVAL_S * len(self._deployment.serving))
            if scenario.state in ("user", "pings", "replays") and fault:
                await _wait_for_checkpoints(wave)
        return wave

    def _list_placements(self, scenario: Scenario, fault: str) -> list[tuple[int, ...]]:
        layout = self._deployment.layout
        placements = scenario.list_placements(layout, fault)
        if not fault:
            placements = [] if scenario.state == "outage" else placements
            return [x for x in placements if not (self._options.quick and x[0])]  # the others are mirror images
        placements = [places for places in placements if self._faults[fault].preserves(layout, scenario.state, places)]
        if self._options.quick and len(placements) > 2:
            index = 1 + len(self.cases) % (len(placements) - 2)
            return [placements[index], placements[-1 - index]]  # each party at each place
        return placements

    async def _run_case(self, scenario: Scenario, case: Case) -> None:
        try:
            await scenario.run(case)
            if not case.phones_retransmit:
                await _expect_silence(case)
        except Failure as failure:
            case.problems.append(str(failure))
        for phone in case.phones:
            phone.register(lambda *_: None, expires_s=0)  # ends its keepalives
        await Sleep(2)
        for phone in case.phones:
            case.problems += phone.irregularities
            self._deployment.remove_party(phone)
        case.is_done = True

    async def _finish(self, wave: dict[Case, Scenario]) -> None:
        """Wait until each case has ended, or is waiting for the repair."""

        def is_idle(case: Case) -> bool:
            return case.is_done or (case.awaits_repair and case.is_repair_pending)

        await expect("the cases to end", lambda: all(map(is_idle, wave)), _WAVE_TIMEOUT_S)

    def list_problems(self) -> Iterator[str]:
        """Yield what went wrong, and print the traces if they were requested."""
        deployment, cdrs = self._deployment, self._deployment.read_cdrs()
        merged = merge_cdrs(cdrs)
        if len({cdr["did"] for cdr in merged}) < len(merged):
            yield f"{deployment.layout.name}: two calls have the same did"
        for case in self.cases:
            for problem in case.problems or case.find_billing_errors(cdrs, merged):
                yield f"{deployment.layout.name}: {case.name}: {problem}"
                if self._options.trace:
                    self._print_trace(case)
        irregularities = [text for gateway in deployment.gateways.values() for text in gateway.irregularities]
        yield from (f"{deployment.layout.name}: {problem}" for problem in self._problems + irregularities)
        for node in filter(deployment.is_serving, deployment.layout.nodes):
            if stuck := deployment.count_dialogs(node):
                yield f"{deployment.layout.name}: {stuck} stuck dialogs on node {node}"
        yield from deployment.list_errors()

    def _print_trace(self, case: Case) -> None:
        print("Trace of", case.name)
        for text, data in self._deployment.events:
            lines = data.decode().splitlines()
            if not data or any(f"{number}@".encode() in data for number in case.numbers):
                print(text, *lines[:1], *(line for line in lines if line.lower().startswith(_TRACED_LINES)))


def _can_wait(scenario: Scenario) -> bool:
    return scenario in scenarios.SCENARIOS.values() and scenario.state not in ("call setup", "push", "outage")


async def _wait_for_checkpoints(cases: Collection[Case]) -> None:
    await expect("the checkpoints", lambda: all(x.is_at_checkpoint or x.is_done for x in cases), _WAVE_TIMEOUT_S)


async def _expect_silence(case: Case) -> None:
    """Check that no node keeps retransmitting to the phones, which have responded to each message once."""
    for _ in range(_SILENCE_ATTEMPTS):
        for phone in case.phones:
            phone.received.clear()
        await Sleep(1.1 * T2)
        if not (late := [x for phone in case.phones for x in phone.received if x.method != "OPTIONS"]):
            return
    raise Failure(f"the nodes keep retransmitting {late}")
