"""One run of the simulation: a seed determines the calls, the faults and the timing."""

from __future__ import annotations

import random
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import cycle, islice, product
from math import inf
from pathlib import Path
from typing import Final

from loadtests.nodes.tutorial import add_anchoring, basic_provider_policy
from loadtests.reliability.ledger import audit, setup
from loadtests.reliability.ledger.cdr_audit import Cdr
from loadtests.reliability.ledger.habits import Habit
from loadtests.reliability.ledger.tariffs import DECKS
from loadtests.reliability.ledger.traffic import (
    CALL_SCENARIOS,
    GATEWAY_IP_BY_ROLE,
    SERVICE_SCENARIOS,
    Call,
)
from loadtests.reliability.ledger.violations import (
    Excuse,
    Kind,
    Violation,
    apply_excuses,
    excuse_lost_messages,
    excuse_split_brain,
    excuse_unreplicated_change,
)
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from tests.simulation.nodes.faults import FAULTS, SYNC_S, Faults, Steps
from tests.simulation.nodes.link_faults import LINK_FAULTS, MAX_SILENCE_S, run_link_fault
from tests.simulation.nodes.network import LATENCY_S, Network
from tests.simulation.nodes.relay_faults import RELAY_FAULTS
from tests.support.cluster.simulated_machine import Machine
from tests.support.cluster.simulated_node import MAX_REPLICATION_DELAY_S, SimulatedNode

BOOT_S: Final = 2.0
CALLS_PER_FAULT: Final = 4
CALL_LEAD_S: Final = 8.0  # calls begin up to this long before a fault, so that it hits every phase
SETTLE_S: Final = 8.0  # the nodes must be idle for this long, so that every CDR is written
LATE_CDR_S: Final = 45.0  # a CDR waits while the server's BYE has no response
MAX_WAIT_S: Final = 150.0  # after the last fault
LOST_CANCEL_S: Final = 180.0  # Timer C ends a call whose CANCEL or final response an outage has swallowed
ROUND_TRIPS_S: Final = 5 * LATENCY_S  # until both SDPs of a re-INVITE have passed the relay
UNREPLICATED_S: Final = 2 * MAX_REPLICATION_DELAY_S


@dataclass(frozen=True)
class Scenario:
    """The parameters of a run."""

    seed: int
    faults: tuple[str, ...]
    is_anycast: bool
    workers: int
    kinds: tuple[str, ...] = tuple(CALL_SCENARIOS)
    hidden_share: float = 0.25
    is_b2bua: bool = False  # for the calls with topology hiding
    is_short: bool = False
    has_witness: bool = False
    router_probes: tuple[str, ...] = ()  # those to which the router responds
    has_audio: bool = False
    moves_calls: bool = True
    habits: tuple[Habit, ...] = ()  # of the callers, in turn

    @classmethod
    def from_seed(cls, seed: int, faults: tuple[str, ...] = tuple(FAULTS)) -> Scenario:
        """Choose a scenario with one or two of the given faults."""
        rng = random.Random(seed)
        is_anycast, workers = rng.random() < 0.2, rng.choice((1, 1, 2))
        chosen = rng.choices(faults, k=rng.choice((1, 1, 2))) if faults else ()
        scenario = cls(seed, tuple(chosen), is_anycast, workers, has_witness=rng.random() < 0.3)
        link_faults = [LINK_FAULTS[name] for name in chosen if name in LINK_FAULTS]
        routers = [("TCP", "ARP"), ("ARP",)] + [()] * (not link_faults)
        has_audio = any(name in LINK_FAULTS or name in RELAY_FAULTS for name in chosen)
        return replace(
            scenario,
            is_anycast=is_anycast and not has_audio,
            has_witness=scenario.has_witness or any(fault.needs_witness for fault in link_faults),
            router_probes=rng.choice(routers),
            has_audio=has_audio,
        )

    @property
    def has_service(self) -> bool:
        """True if the nodes run the tutorial's policy.

        Other scenarios run the basic one, so that a recorded seed keeps its course when the tutorial changes.
        """
        return not SERVICE_SCENARIOS.keys().isdisjoint(self.kinds)

    def shortened(self) -> Scenario:
        """Return a cheaper scenario: one brief fault, and no calls that wait for a timeout."""
        kinds = tuple(kind for kind in self.kinds if kind not in ("unanswered", "dead"))
        return replace(self, faults=self.faults[:1], kinds=kinds, is_short=True)

    def __str__(self) -> str:
        layout = "anycast" if self.is_anycast else "witness" if self.has_witness else "pair"
        router = "/".join(self.router_probes) or "silent"
        return f"seed {self.seed} ({layout}, router {router}: {'+'.join(self.faults)})"


class Simulation:
    """Two nodes and their users, from the boot until the last CDR."""

    def __init__(self, scenario: Scenario, machine: Machine, directory: Path, is_tracing: bool = False) -> None:
        machine.reset(scenario.seed)
        self.scenario, self._machine = scenario, machine
        self.network = network = Network(machine, scenario.seed, is_tracing, scenario.has_audio)
        network.router_probes, policy = scenario.router_probes, self._build_policy()
        policy = add_anchoring(policy) if scenario.has_audio else policy
        if scenario.habits:
            network.traffic.habits = islice(cycle(scenario.habits), scenario.seed % len(scenario.habits), None)
        for number in setup.NODE_IPS:
            home = directory / str(number)
            config = setup.build_config(number, home, is_anycast=scenario.is_anycast, has_service=scenario.has_service)
            config, node_policy = setup.adapt_to_habits(config, policy) if scenario.habits else (config, policy)
            settings = tomllib.loads(config)
            if not scenario.has_service:
                del settings["tables"], settings["dialog"]["cdr_variables"]
            settings["workers"] = {"udp": scenario.workers}
            if scenario.has_witness and not scenario.is_anycast:
                settings["cluster"]["witness"] = "redis://192.0.2.3"
            if scenario.has_audio:
                settings["media"] = {"rtpengine": ["127.0.0.1:2223"], "move_calls": scenario.moves_calls}
            network.add_node(SimulatedNode(number, home, network, settings, node_policy))
        for node in network.nodes if scenario.has_service else ():
            node.decks = network.traffic.decks = DECKS
        self.faults = Faults(network, scenario.is_anycast)
        self.calls = network.traffic.calls
        self._lossy_periods: list[tuple[float, float]] = []  # the outages in which most packets got through

    def _build_policy(self) -> str:
        policy = setup.build_policy("" if self.scenario.has_service else basic_provider_policy())
        return policy.replace("request.hide_topology()", "request.b2bua()") if self.scenario.is_b2bua else policy

    def run(self) -> audit.AuditResult:
        """Run the scenario, and audit the calls and the nodes."""
        try:
            for node in self.network.nodes:
                node.start()
            self._wait(BOOT_S)
            for name in self.scenario.faults or ("",):
                self._run_fault(name)
            self._wait_until_idle()
            if self.audit_calls(self.read_cdrs()).is_any_cdr_missing:
                self._wait(LATE_CDR_S + LOST_CANCEL_S * bool(self.faults.outages))
            self._trace_cdrs()
            result = self.audit_calls(self.read_cdrs())
            violations, excused = apply_excuses([*self._audit_nodes(), *self._audit_pair()], self._list_excuses())
            result.violations.extend(violations)
            result.excused.extend(excused)
            return result
        finally:
            for node in self.network.nodes:
                node.kill()

    def _wait(self, seconds: float) -> None:
        self.network.scheduler.run_until(self.network.scheduler.now + seconds)

    def _start_call_within(self, seconds: float) -> None:
        self.network.scheduler.call_later(
            self.network.random.uniform(0, seconds),
            self.network.traffic.start_call,
            [*self.scenario.kinds],
            self.scenario.hidden_share,
        )

    def _run_fault(self, name: str) -> None:
        for _ in range(CALLS_PER_FAULT):
            self._start_call_within(CALL_LEAD_S)
        self._wait(CALL_LEAD_S)
        if name == "restore":
            self.faults.take_snapshots()
        self.network.trace(f"* fault: {name}")
        for planned_s in self._start_fault(name):
            seconds = min(planned_s, SYNC_S) if self.scenario.is_short else planned_s
            if self.network.random.random() < seconds / 4:
                self._start_call_within(seconds)
            self._wait(seconds)
        if name == "active-lossy":
            self._lossy_periods.append(self.faults.outages[-1])

    def _start_fault(self, name: str) -> Steps:
        if name in LINK_FAULTS:
            return run_link_fault(LINK_FAULTS[name], self.faults)
        return (FAULTS | RELAY_FAULTS)[name](self.faults) if name else iter(())

    def _wait_until_idle(self) -> None:
        scheduler = self.network.scheduler
        busy_at, deadline = scheduler.now, scheduler.now + MAX_WAIT_S + LOST_CANCEL_S * bool(self.faults.outages)
        while scheduler.now < min(busy_at + SETTLE_S, deadline):
            self._wait(1.0)
            has_calls = any(node.count_dialogs() for node in self.network.nodes)
            if has_calls or not all(call.has_ended for call in self.calls.values()):
                busy_at = scheduler.now

    # -- The audit ---------------------------------------------------------------------------------

    def read_cdrs(self) -> list[Cdr]:
        """Return the CDRs of both nodes."""
        return audit.read_cdrs(node.directory / setup.CDR_FILE for node in self.network.nodes)

    def audit_calls(self, cdrs: list[Cdr]) -> audit.AuditResult:
        """Compare the calls with their plans and with these CDRs."""
        recoveries = [*self.faults.media_recoveries, *self.faults.outages]
        return audit.audit_traffic(self.network.traffic, cdrs, self._list_excuses(), recoveries)

    def _list_excuses(self) -> list[Excuse]:
        return [
            excuse_unreplicated_change(self._had_unreplicated_changes),
            excuse_split_brain(self._alternated_in_split_brain),
            excuse_lost_messages(self._was_signalling_in_outage),
            Excuse("relay stall", frozenset({Kind.FAILED, Kind.NOT_ANCHORED}), self._has_sent_sdp_during_stall),
            Excuse("answer during a relay stall", frozenset({Kind.SILENT}), self._is_silent_only_until_relay_has_sdp),
            Excuse("lost re-INVITE", frozenset({Kind.SILENT}), self._is_silent_only_until_retransmission),
        ]

    def _trace_cdrs(self) -> None:
        for node in self.network.nodes:
            for cdr in audit.read_cdrs([node.directory / setup.CDR_FILE]):
                call = self.network.traffic.find_call_by_dialled_uri(cdr["callee"])
                self.network.trace(f"node {node.number} has the CDR {cdr}", call)

    def _was_signalling_in_outage(self, call: Call) -> bool:
        """Return True if a call lost a SIP message, or was still being set up, while no node could serve properly."""
        periods = [(time, time) for time, node in self.network.visits[call] if not node]
        for each in filter(None, (call, call.transfer_target_call)):
            periods += [(leg.started_at, leg.final_response_at or inf) for leg in each.legs]
        return any(first <= end and start <= last for start, end in self.faults.outages for first, last in periods)

    def _had_unreplicated_changes(self, call: Call) -> bool:
        """Return True if a node handled the call just before it lost its peer."""
        return any(
            node == cut_node and cut_at - UNREPLICATED_S <= time <= cut_at
            for cut_at, cut_node in self.faults.replication_cuts
            for time, node in self.network.visits[call]
        )

    def _has_sent_sdp_during_stall(self, call: Call) -> bool:
        """Return True if a call was being set up or transferred while the only relay missed commands."""
        caller, target = call.caller, call.transfer_target_call
        periods = [(call.began_at, caller.final_response_at if caller else call.began_at)]
        periods += [(call.transferred_at, leg.ended_at) for leg in (target.callees if target else ())]
        periods += [(call.transferred_at, call.transferred_at), (call.held_at, call.held_at + ROUND_TRIPS_S)]
        return any(first <= end and start <= last for start, end in self.faults.relay_stalls for first, last in periods)

    def _is_silent_only_until_relay_has_sdp(self, call: Call) -> bool:
        """Return True if the relay missed one of a call's SDPs, and the call had audio once the stall was over."""
        recoveries = [*self.faults.media_recoveries, *self.faults.relay_stalls]
        parts = filter(None, (call, call.transfer_target_call))
        silence_s = max(audit.measure_silence_s(part, recoveries) for part in parts)
        return self._has_sent_sdp_during_stall(call) and silence_s <= audit.MAX_OTHER_SILENCE_S

    def _is_silent_only_until_retransmission(self, call: Call) -> bool:
        """Return True if a call had audio as soon as a party had retransmitted a re-INVITE that an outage swallowed.

        Until its own offer is answered, the party keeps sending to the old relay, and must reject any other offer with
        491 (RFC 3261 §14.2, RFC 3311 §5.2). No node can answer an offer that it has not received.
        """
        parts = [*filter(None, (call, call.transfer_target_call))]
        waits = [wait for part in parts for wait in self.network.reinvite_waits[part]]
        recoveries = [*self.faults.media_recoveries, *self.faults.outages, *waits]
        silence_s = max(audit.measure_silence_s(part, recoveries) for part in parts)
        return bool(waits) and silence_s <= audit.MAX_OTHER_SILENCE_S

    def _alternated_in_split_brain(self, call: Call) -> bool:
        """Return True if both nodes handled the call while they could not reach each other."""
        return any(
            len({node for time, node in self.network.visits[call] if node and start <= time <= end}) > 1
            for start, end in self.faults.split_brains
        )

    def _find_gaps_under_loss(self) -> Iterator[Violation]:
        """Yield the silences under packet loss that are longer than a failover. Loss explains only short gaps."""
        for call, (loss_start, loss_end) in product(self.calls.values(), self._lossy_periods):
            original = call.call_before_transfer or call
            if original.problems or any(leg.end_cause == "no ACK" for leg in original.legs):
                continue
            for start, end in audit.list_packet_gaps(call):
                if min(end, loss_end) - max(start, loss_start) > MAX_SILENCE_S:
                    yield Violation(f"under packet loss, from {start:.1f} to {end:.1f}", call, Kind.SILENT)

    def _audit_pair(self) -> Iterator[Violation]:
        yield from map(Violation, self.faults.problems)
        yield from (Violation(text, call, Kind.NOT_ANCHORED) for call, text in self.network.unanchored)
        yield from self._find_gaps_under_loss()
        if {*self.scenario.faults} == {"relay-stall"}:
            calls = [call for call in self.calls.values() if not self._has_sent_sdp_during_stall(call)]
            plain = [call for call in calls if call.caller and not (call.held_at or call.transferred_at)]
            yield from (Violation("moved in vain", call) for call in plain if call.caller.received_offer_count)
        splits = [] if self.scenario.has_witness else self.faults.split_brains
        overlaps = [time for time in self.network.overlaps if not any(start <= time <= end for start, end in splits)]
        # Without a router, a node cannot tell that it is cut off (the guarantee "peer" in docs/ha-failover.md).
        if overlaps and (self.scenario.router_probes or not {"unplug", "isolate"} & {*self.scenario.faults}):
            yield Violation(f"two nodes act: from {overlaps[0]:.3f} to {overlaps[-1]:.3f} s")
        for agent, checkers in self.network.checkers.items():
            for text in (text for checker in checkers for text in checker.violations):
                yield Violation(f"rule broken: for {agent.user}, {' '.join(text.splitlines()[:2])}")

    def _audit_nodes(self) -> Iterator[Violation]:
        payers = {user.encode() for call in self.calls.values() for user in (call.billed_user, *call.forwarding_users)}
        keys = [b"caller\0" + payer for payer in sorted(payers)]
        keys += [GATEWAY_CALLS_PROFILE + b"\0" + name.encode() for name in GATEWAY_IP_BY_ROLE]
        for node in self.network.nodes:
            assert node.tables is not None
            assert node.tables.dialog_profiles is not None
            self._machine.node = node
            if stuck := node.count_dialogs():
                yield Violation(f"stuck dialogs: {stuck} on node {node.number}")
            for key in keys:
                if calls := node.tables.dialog_profiles.member_count(key, int(self._machine.time())):
                    yield Violation(f"stuck count: {calls} for {key!r} on node {node.number}")
            yield from (Violation(f"error logged: node {node.number}: {x}") for x in node.errors)
