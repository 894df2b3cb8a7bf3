"""Converts a case, plays it to the result in a `PolicyKit`, and compares that with Kamailio."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from proxy.constants import TRANSPORT_NAMES
from sipherd.converter.compare.message_diff import find_differences, format_messages_of_scenario_step
from sipherd.converter.compare.scenarios import (
    TEST_USER_PASSWORD,
    CapturedMessage,
    ScenarioPlayer,
    ScenarioStep,
    TransportFlow,
)
from sipherd.converter.conversion import ConversionResult
from sipherd.converter.output.report import VERDICT_NEEDS_DECISION
from sipherd.testing.fake_gateways import FakeGateways
from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.convert.conversion import convert_text, lint_errors
from tests.support.convert.oracle.cases import DATABASE_URL, DOMAIN, SERVER, Case
from tests.support.convert.oracle.original import call_label, fill_database

TICK_S = 0.05


class KitNetwork:
    """A network around a simulated worker, whose clock moves only while a scenario waits."""

    server = SERVER

    def __init__(self, kit: PolicyKit) -> None:
        self.world = kit.world
        self.sent = kit.advance(0)
        self.listeners = [
            (TRANSPORT_NAMES[listener.transport].decode(), (listener.host.decode(), listener.port))
            for listener in self.world.worker.server_identity.listeners
        ]

    def send(self, flow: TransportFlow, data: bytes) -> None:
        source = f"{flow.peer[0]}:{flow.peer[1]}" + ";transport=tcp" * (flow.transport == "tcp")
        listener = self.listeners.index((flow.transport, flow.server))
        self.sent += self.world.deliver(data, address(source), listener)

    def receive(self, wait_s: float) -> list[CapturedMessage]:
        start = self.world.now
        self.sent += self.world.wait(0)
        while not self.sent and self.world.now < start + wait_s:
            self.sent += self.world.wait(TICK_S)
        sent, self.sent, found = self.sent, [], []
        for datagram in sent:
            transport, server = self.listeners[datagram.listener]
            flow = TransportFlow(transport, (datagram.to.host.decode(), datagram.to.port), server)
            if flow.peer == SERVER:  # a spiral
                self.send(flow, datagram.data)
            else:
                found.append(CapturedMessage(flow, datagram.data, datagram.at - start))
        return found + (self.receive(0) if self.sent else [])


def convert_case(case: Case, directory: Path) -> ConversionResult:
    """Convert a case into `directory`."""
    for name, text in case.files.items():
        (directory / name).write_text(text)
    return convert_text(directory, case.head + case.body, "kamailio.cfg")


def list_decisions(made: ConversionResult) -> list[str]:
    """Return the report's lines that need a decision."""
    rows = [each for each in made.line_reports if each.report_entry.verdict == VERDICT_NEEDS_DECISION]
    return [f"{each.source_line.text.strip()}  <- {each.report_entry.explanation}" for each in rows]


def build_kit(case: Case, directory: Path) -> PolicyKit:
    """Return a kit with the rows that a real server would load from the case's database."""
    if DATABASE_URL not in case.head:
        return PolicyKit(settings=directory / "sipherd.toml")
    users = dict.fromkeys(("alice", "bob"), TEST_USER_PASSWORD) if "auth_db" in case.head else None
    kit = PolicyKit(settings=directory / "sipherd.toml", users=users)
    database = kit.database.connection
    fill_database(database, case)
    sets: dict[str, Any] = {}
    rows = database.execute("SELECT id, setid, destination, priority, attrs FROM dispatcher")
    for number, group, uri, priority, attrs in rows:
        made = sets.setdefault(f"dispatcher:{group}", {"members": {}, "keep_uri": True})
        made["members"][f"gw{number}"] = {"uri": uri, "priority": 99 - priority, "attrs": attrs}
    if sets:  # the kit's own argument for them would also enable dialog tracking
        FakeGateways(sets, {}).install(kit.world)
    for group, ip, mask, port, tag in database.execute("SELECT grp, ip_addr, mask, port, tag FROM address"):
        kit.add_address(group, f"{ip}/{mask}", info=tag or "", port=port)
    for plan, match, replacement, attrs in database.execute(
        "SELECT dpid, match_exp, repl_exp, attrs FROM dialplan ORDER BY pr"
    ):
        kit.add_rule(match, replacement, plan=plan, attrs=attrs)
    for row in database.execute("SELECT alias_username, alias_domain, username, domain FROM dbaliases"):
        kit.users.aliases["sip:{}@{}".format(*row)] = "sip:{}@{}".format(*row[2:])
    return kit


def _without(pattern: str, steps: list[ScenarioStep]) -> list[ScenarioStep]:
    def strip(each: CapturedMessage) -> CapturedMessage:
        return each._replace(data=re.sub(pattern.encode(), b"", each.data))

    return [(name, list(map(strip, found))) for name, found in steps]


def compare_case(case: Case, directory: Path, expected: list[list[ScenarioStep]]) -> list[str]:
    """Play a case that is converted in `directory`. Return its differences from Kamailio's steps."""
    if errors := lint_errors(directory):
        return errors
    kit = build_kit(case, directory)
    player = ScenarioPlayer(KitNetwork(kit), DOMAIN, call_label(case))
    ignored = case.marks.get("ignore", "$^")
    for scenario, theirs in zip(case.scenarios, expected, strict=True):
        ours = player.play(scenario)
        if diff := find_differences(_without(ignored, theirs), _without(ignored, ours)):
            return [f"> {scenario.name} (-{case.program}, +sipherd)", *diff, *kit.log[-3:]]
    if kit.count("sipherd:policy_errors"):
        return kit.log
    return []


def format_steps(scenarios: list[list[ScenarioStep]]) -> str:
    """Return all compared lines of the messages that a server sent."""
    return "\n".join(line for steps in scenarios for step in steps for line in format_messages_of_scenario_step(step))
