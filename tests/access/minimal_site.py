"""A simulated server with a policy, only the settings that the policy needs, and the parties around it."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path

from loadtests.nodes.tutorial import service_for
from loadtests.reliability.ledger.agent import Transaction, UserAgent
from sipherd.testing.policy_kit import PolicyKit
from tests.support.features.toll_fraud_agents import CARRIER, PASSWORD, SERVER, VOICEMAIL, Agent, Site

ANN, BOB, EVE = "+4930555100", "+4930555101", "+4930555200"
DESK, OTHER_DESK = "+4930555300", "+4930555400"  # the aliases of the extension 100 in each tenant
SPARE, RECORDER = "192.0.2.51", "192.0.2.30"
_SERVERS = {"voicemail": {"box": VOICEMAIL}, "recorders": {"first": RECORDER}, "srs": {"first": RECORDER}}
_TASK_STAND_INS = {"carrier_for": None, "enum_lookup": None, "read_password": PASSWORD}


def write_needed_settings(policy: str, gateway_settings: str) -> str:
    """Return the settings without which a policy cannot run: its users, gateway sets, tables and profiles."""
    lines = ['node.domains = ["example.com", "example.net"]', f'listen.udp = ["{SERVER}:5060"]']
    if service := service_for(policy):
        lines += [f"service.{name} = {json.dumps(value)}" for name, value in service.items()]
        policy += 'request.authorize()\nrelay_to("carriers", "mobile", "voicemail")'  # what it needs or may use
    if "add_path(" in policy:  # the PBX behind an edge proxy authenticates
        lines.append("node.protected_mode = false")
    elif re.search(r"\.(authorize|save|lookup)\(", policy):
        lines.append("auth.enabled = true")
    lines += [f"tables.{name} = {{}}" for name in set(re.findall(r'table\("(\w+)"', policy))]
    lines += ["tables.spent = {}"] if "Budget(" in policy else []
    if profiles := set(re.findall(r'join_profile\(\s*"(\w+)"', policy)):
        lines.append(f"dialog.profiles = {sorted(profiles)}")
    sets = {name for call in re.findall(r"(?:relay|record)_to\((.*)", policy) for name in re.findall(r'"(\w+)"', call)}
    for name in sorted(sets | ({"carriers"} if re.search(r"relay_to\(\w", policy) else set())):
        members = _SERVERS.get(name, {"north": CARRIER, "south": SPARE})
        for priority, (member, host) in enumerate(members.items(), 1):
            lines.append(f'gateways.{name}.members.{member} = {{ uri = "sip:{host}", priority = {priority} }}')
        lines += [f"gateways.{name}.{gateway_settings}"] if gateway_settings else []
    return "\n".join(lines) + "\n"


class Party(Agent):
    """An agent that sends 100 Trying, has no number in its tags, and as a PBX knows no user's password."""

    extra_response_headers = ""

    def _new_unique_id(self) -> str:
        return super()._new_unique_id().partition("-")[0]

    def _respond(self, transaction: Transaction, status: int, headers: str = "") -> None:
        status = 403 if transaction.request.method == "REGISTER" else status
        UserAgent._respond(self, transaction, status, headers + self.extra_response_headers)


class MinimalSite(Site):
    """Ann and Bob are users of one tenant, and Eve of another. Each tenant has an extension 100. Bob is registered."""

    def __init__(self, directory: Path, policy: str, settings: str = "", gateway_settings: str = "") -> None:
        directory.mkdir()
        needed = write_needed_settings(policy, gateway_settings)
        (directory / "sipherd.toml").write_text(needed + settings)
        (directory / "policy.py").write_text(policy)
        self.has_users, self.has_gateways = "auth.enabled" in needed, "gateways." in needed
        self.has_public_numbers = self.has_users and "@sipherd.password_source" not in policy  # which stores none
        self.has_recorder, self.has_voicemail = RECORDER in needed, VOICEMAIL in needed
        self.is_edge_proxy = "protected_mode" in needed
        users = dict.fromkeys([f"{ANN}@example.com", f"{BOB}@example.com", f"{EVE}@example.net"], PASSWORD)
        self.kit = PolicyKit(
            directory / "policy.py",
            settings=directory / "sipherd.toml",
            users=users if self.has_users else None,
            routes={"+49": ["north", "south"]} if ".routes(" in policy else None,
        )
        self.worker = self.kit.world.worker
        self.agents, self.sent, self._queue = {}, [], []
        self.carrier, self.spare, self.voicemail = (Party(self, host) for host in (CARRIER, SPARE, VOICEMAIL))
        self.recorder = Party(self, RECORDER)
        self.stranger = Party(self, "203.0.113.99")
        self.ann, self.bob = (
            Party(self, "198.51.100.1", ANN, "example.com"),
            Party(self, "198.51.100.2", BOB, "example.com"),
        )
        self.eve = Party(self, "198.51.100.3", EVE, "example.net")
        self.kit.register(self.bob.aor, self.bob.contact)
        self.desk = self._add_extension("198.51.100.4", "example.com", DESK)
        self.other_desk = self._add_extension("198.51.100.5", "example.net", OTHER_DESK)
        self._provide_external_data(policy)

    def _add_extension(self, host: str, domain: str, number: str) -> Party:
        self.kit.users.passwords[f"100@{domain}"] = PASSWORD
        self.kit.users.aliases[f"sip:{number}@{domain}"] = f"sip:100@{domain}"
        return Party(self, host, "100", domain)

    def _provide_external_data(self, policy: str) -> None:
        if "check_source_address(0)" in policy:  # the customers are known by their addresses
            self.kit.add_address(2, self.ann.host, info=ANN)
            self.kit.add_address(2, self.eve.host, info=EVE)
        elif "check_source_address(" in policy:
            self.kit.add_address(1, CARRIER)
        if "FROM sipusers" in policy:
            rows = ", ".join(f"('{user}', '{PASSWORD}')" for user in (ANN, BOB))
            self.kit.database.script(f"CREATE TABLE sipusers (name, secret); INSERT INTO sipusers VALUES {rows}")
        for task, result in _TASK_STAND_INS.items():
            if f"def {task}(" in policy:
                self.kit.tasks[task] = lambda *_, result=result: result
        if task := self.kit.world.script.tasks.get("find_route"):
            self.kit.tasks["find_route"] = lambda *_: task.function.__globals__["Route"](True, "carriers")

    def _records(self) -> Sequence[tuple[bytes, bytes]]:
        return () if self.worker.dialog_tracker is None else super()._records()

    def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            self.wait(1)
