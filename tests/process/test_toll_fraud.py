"""Toll-fraud attempts against a real server with the set-up of docs/provider.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.tutorial import edit_step, replace_patterns, tutorial_policy
from tests.support.features.toll_fraud_agents import ALICE, BOB, DAVE, PASSWORD, PREMIUM, Agent
from tests.support.servers.process_harness import wait_for
from tests.support.servers.provider import SOUTH, VOICEMAIL, Machine
from tests.support.servers.subscribers import add_user
from tests.support.servers.udp_network import UdpNetwork
from workers.storage.setup import create_tables

MOBILE = "+491702222222"  # the tutorial sends these numbers to the carrier "south"
TO_PREMIUM = f"sip:{PREMIUM}@example.com"


class Provider(UdpNetwork):
    """The tutorial's server, and user agents that talk to it over UDP."""

    def __init__(self, machine: Machine) -> None:
        super().__init__((machine.address, machine.port))
        self.machine = machine
        port = machine.port
        self.carrier, self.voicemail = (Agent(self, at, port=port) for at in (SOUTH, VOICEMAIL))
        self.alice, self.bob, self.dave = (
            Agent(self, f"127.0.3.{index}", user, "example.com", port)
            for index, user in enumerate((ALICE, BOB, DAVE), 1)
        )

    def ctl(self, arguments: str) -> str:
        """Return what a command prints."""
        return self.machine.run(f"sipherd ctl {arguments}")

    def billed(self) -> dict[str, str]:
        """Return the billed account of each ended, answered carrier call, by number."""
        cdrs = read_cdr_file(self.machine.directory / "var/lib/sipherd/cdr.jsonl")
        return {cdr["number"]: cdr["billed_to"] for cdr in cdrs if SOUTH in cdr["destination"]}


@pytest.fixture
def provider(tmp_path: Any) -> Iterator[Provider]:
    machine = Machine(tmp_path / "server", "127.0.1.10", find_free_port(4))
    site = Provider(machine)
    machine.run_sections("Install", "Configure")
    config = machine.cwd / "sipherd.toml"
    defaults = 'defaults = { allowed = ["premium"], daily_cents = 1_000_000_000 }'  # limits would hide a toll fraud
    changes = ("calls = 30", "enabled = false"), (r"\[service\]", f"[service]\n{defaults}")  # north is not simulated
    additions = '[dialog]\ndelete_delay = 0\n[routing]\nscript = "routing.py"\n'
    config.write_text(replace_patterns(config.read_text(), *changes) + additions)
    policy = edit_step(tutorial_policy(), "park_or_retrieve", (r"\.park\(slot", r"\g<0>, timeout=1"))
    (machine.cwd / "routing.py").write_text(policy)
    create_tables(url := f"sqlite:///{machine.directory}/var/lib/sipherd/sipherd.db")
    for user in (ALICE, BOB, DAVE):
        add_user(url, user, "example.com", "example.com", PASSWORD)
    machine.run("sipherd setup keys")
    machine.run("systemctl start sipherd")
    try:
        assert (site.alice.register(), site.bob.register()) == (200, 200)
        yield site
    finally:
        machine.run("sipherd stop")
        for sock in site.sockets.values():
            sock.close()


def test_contact_at_the_carrier_is_not_called(provider: Provider) -> None:
    second_via = "Via: SIP/2.0/UDP 10.0.0.5;branch=z9hG4bK-inner"
    assert provider.dave.register(f"sip:{PREMIUM}@{provider.carrier.hostport}", second_via) == 200
    assert provider.carrier.dial(DAVE).status == 200
    assert (provider.voicemail.numbers(), provider.carrier.numbers()) == ([DAVE], [])
    wait_for(lambda: "registered contact" in provider.ctl(f"history {DAVE}"))
    assert "forbidden target" in (provider.machine.directory / "log").read_text()


def test_refer_from_an_outside_party_does_not_reach_the_phone(provider: Provider) -> None:
    """The tutorial rejects calls from outsiders, so the attacker reuses a known dialog's route."""
    call = provider.carrier.dial(BOB)
    call.agent = Agent(provider, "127.0.3.99", port=provider.machine.port)
    assert call.refer(TO_PREMIUM) == 403
    assert provider.bob.requests("REFER") == []
    assert provider.alice.dial(BOB).refer(provider.dave.aor) == 202
    assert provider.bob.requests("REFER") == [], "the server performs a user's transfer itself"


def test_identity_comes_from_the_dialog(provider: Provider) -> None:
    alice, bob, carrier = provider.alice, provider.bob, provider.carrier
    calls = [alice.dial(MOBILE), alice.dial(MOBILE, to=bob.aor)]
    assert calls[1].refer(TO_PREMIUM) == 202
    provider.until(lambda: any(b" 486 " in message.body for message in alice.received))
    assert (carrier.requests("REFER"), carrier.numbers()) == ([], [MOBILE] * 2)
    assert [call.send("BYE") for call in calls] == [200, 200]

    incoming = carrier.dial(BOB, to="sip:0301234@carrier.example")
    assert bob.calls[0].refer("sip:701@example.com") == 202
    provider.until(lambda: len(bob.calls) == 2 and len(bob.requests("ACK")) >= 2)  # the recall
    provider.until(lambda: bob.calls[1].refer(TO_PREMIUM) == 202)
    provider.until(lambda: len(bob.requests("BYE")) == 2)
    assert incoming.send("BYE") == 200
    provider.until(lambda: len(provider.billed()) == 2)
    assert provider.billed() == {MOBILE: f"{ALICE}@example.com", PREMIUM: f"{BOB}@example.com"}
