"""Runs the scenarios in one layout: before any fault, across each fault, and after its repair."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from itertools import product
from typing import Final

from loadtests.reliability.layouts.case import REPLICATION_S, Case
from loadtests.reliability.layouts.definitions import LAYOUTS
from loadtests.reliability.layouts.deployment import Deployment, Failure, Sleep, expect
from loadtests.reliability.layouts.faults import FAULTS, Fault
from loadtests.reliability.layouts.scenarios import SCENARIOS, Scenario

_WAVE_TIMEOUT_S: Final = 400.0
_CDR_DELAY_S: Final = 8.0
_CASE_INTERVAL_S: Final = 0.05


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select a part of the matrix."""
    for name, choices in (("layouts", LAYOUTS), ("scenarios", SCENARIOS), ("faults", ("none", *FAULTS))):
        parser.add_argument(f"--{name}", nargs="+", choices=choices, default=[*choices])
    parser.add_argument("--quick", action="store_true", help="two placements across each fault, and none after it")
    parser.add_argument("--trace", action="store_true", help="print the messages of the cases that fail")


class Matrix:
    """The cases of one deployment."""

    def __init__(self, deployment: Deployment, options: argparse.Namespace) -> None:
        self._deployment, self._options = deployment, options
        self._scenarios = {name: SCENARIOS[name] for name in options.scenarios if self._can_run(SCENARIOS[name])}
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
        for name in self._deployment.layout.faults:
            if name in self._options.faults and self._can_run(FAULTS[name]):
                await self._run_across(name, FAULTS[name])
                if not self._options.quick:
                    await self._finish(await self._start_wave(f"after the {name}"))
        await Sleep(_CDR_DELAY_S)
        self.is_done = True

    async def _run_across(self, name: str, fault: Fault) -> None:
        wave = await self._start_wave(f"across the {name}", fault)
        self.established_calls[name] = [case for case, scenario in wave.items() if scenario is SCENARIOS["call"]]
        await expect("the checkpoints", lambda: all(x.is_at_checkpoint or x.is_done for x in wave), _WAVE_TIMEOUT_S)
        await Sleep(REPLICATION_S)
        self._deployment.trace(f"* {name}")
        async with fault.inject(self._deployment):
            for case in wave:
                case.is_fault_pending = False
            await self._finish({case: scenario for case, scenario in wave.items() if scenario.state != "outage"})
        await self._finish(wave)

    async def _start_wave(self, title: str, fault: Fault | None = None) -> dict[Case, Scenario]:
        wave = {}
        # ringing calls start last, because they cannot wait long for the others
        for name, scenario in sorted(self._scenarios.items(), key=lambda x: x[1].state in ("call setup", "push")):
            for places in self._list_placements(scenario, fault):
                case = Case(f"{name} at {places} {title}", self._deployment, places, fault is not None)
                wave[case] = scenario
                self.cases.append(case)
                self._deployment.spawn(self._run_case(scenario, case))
                await Sleep(_CASE_INTERVAL_S)
            if scenario.state == "user":
                await expect("the new users", lambda: all(x.is_at_checkpoint or x.is_done for x in wave), 60)
        return wave

    def _list_placements(self, scenario: Scenario, fault: Fault | None) -> list[tuple[int, ...]]:
        layout = self._deployment.layout
        placements = list(product(range(len(layout.places)), repeat=scenario.party_count))
        if fault is None:
            placements = [] if scenario.state == "outage" else placements
            return [x for x in placements if not (self._options.quick and x[0])]  # the others are mirror images
        placements = [places for places in placements if fault.preserves(layout, scenario.state, places)]
        if self._options.quick and len(placements) > 2:
            index = 1 + len(self.cases) % (len(placements) - 2)
            return [placements[index], placements[-1 - index]]  # each party at each place
        return placements

    async def _run_case(self, scenario: Scenario, case: Case) -> None:
        try:
            await scenario.run(case)
        except Failure as failure:
            case.problems.append(str(failure))
        for phone in case.phones:
            phone.register(lambda *_: None, expires_s=0)  # ends its keepalives
        await Sleep(2)
        for phone in case.phones:
            self._deployment.remove_party(phone)
        case.is_done = True

    async def _finish(self, wave: dict[Case, Scenario]) -> None:
        await expect("the cases to end", lambda: all(case.is_done for case in wave), _WAVE_TIMEOUT_S)

    def list_problems(self) -> Iterator[str]:
        """Yield what went wrong, and print the traces if they were requested."""
        deployment, cdrs = self._deployment, self._deployment.read_cdrs()
        for case in self.cases:
            for problem in case.problems or case.find_billing_errors(cdrs):
                yield f"{deployment.layout.name}: {case.name}: {problem}"
                if self._options.trace:
                    self._print_trace(case)
        for node in filter(deployment.is_serving, deployment.layout.nodes):
            if stuck := deployment.count_dialogs(node):
                yield f"{deployment.layout.name}: {stuck} stuck dialogs on node {node}"
        yield from deployment.list_errors()

    def _print_trace(self, case: Case) -> None:
        print("Trace of", case.name)
        for text, data in self._deployment.events:
            lines = data.decode().splitlines()
            if not data or any(f"{number}@".encode() in data for number in case.numbers):
                print(text, *lines[:1], *(line for line in lines if line.lower().startswith(("cseq", "call-id"))))
