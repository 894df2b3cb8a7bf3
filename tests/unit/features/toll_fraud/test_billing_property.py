"""Whatever headers the parties send, a call to the carrier is billed to the party that caused it.

Each seed plays a random sequence of REGISTER, INVITE, REFER, 3xx, Replaces, parking and forged
in-dialog requests. Every party has a premium number of its own and only ever names that one, so
the number that reaches the carrier tells who has to pay.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.support.features.toll_fraud_agents import (
    CARRIER,
    HIDING_POLICY,
    INNER_VIA,
    RESIDENTIAL_POLICY,
    SERVER,
    Agent,
    Call,
    Site,
    tutorial_policy,
)
from tests.support.sizes import sized

POLICIES = (tutorial_policy(), RESIDENTIAL_POLICY, HIDING_POLICY)
HOSTS = ("example.com", "example.com", "example.net", CARRIER, "evil.example", SERVER)
STEPS = 40
SEEDS_PER_TEST = 10


class RandomSequence:
    """One random sequence."""

    def __init__(self, site: Site, seed: int) -> None:
        self.site, self.random = site, Random(seed)
        self.users = [site.alice, site.bob, site.carol, site.dave]
        self.actors = [*self.users, site.outsider, site.pbx]
        self.numbers = {agent: f"+4990055500{index}" for index, agent in enumerate(self.actors)}
        self.outgoing: list[Call] = []

    def premium(self, agent: Agent) -> str:
        """Return the agent's premium number at some host."""
        return f"sip:{self.numbers[agent]}@{self.random.choice(HOSTS)}"

    def any_uri(self, agent: Agent) -> str:
        """Return a user, a parking slot or the agent's premium number."""
        user = self.random.choice(self.users).aor
        return self.random.choice([user, user, "sip:701@example.com", self.premium(agent)])

    def perhaps(self, text: str) -> str:
        """Return the text once in three times."""
        return text if self.random.random() < 1 / 3 else ""

    def call_of(self, agent: Agent) -> Call | None:
        """Return one of the agent's recent dialogs."""
        calls = [call for call in self.outgoing if call.agent is agent][-2:] + agent.calls[-2:]
        return self.random.choice(calls) if calls else None

    def register(self, agent: Agent) -> None:
        """Register a premium Contact, or one for which the server has to do transfers."""
        headers = [INNER_VIA, f"Path: <sip:{CARRIER};lr>", "Allow: INVITE, ACK, BYE"]
        if agent.domain:
            agent.register(self.perhaps(self.premium(agent)), self.random.choice(headers))

    def invite(self, agent: Agent) -> None:
        """Call with a forged From, To, Contact or identity header."""
        victim = self.random.choice(self.users).aor
        names = ("P-Asserted-Identity", "P-Preferred-Identity", "Referred-By", "Diversion")
        headers = [f"{name}: <{victim}>" for name in names if self.perhaps(name)]
        caller, to = self.perhaps(self.any_uri(agent)), self.perhaps(victim)
        contact = self.perhaps(self.premium(agent))
        call = agent.dial(self.any_uri(agent), *headers, caller=caller, to=to, contact=contact)
        self.outgoing += [call] * (call.status == 200)

    def redirect(self, agent: Agent) -> None:
        """Redirect later calls, or answer them with a forged Contact."""
        agent.status = self.random.choice([200, 200, 302])
        agent.response_contact = self.premium(agent) if self.random.random() < 0.6 else ""

    def refer(self, agent: Agent) -> None:
        """Transfer a call, blind or attended, perhaps under another name."""
        if call := self.call_of(agent):
            if name := self.perhaps(self.any_uri(agent)):
                call.from_header = f"<{name}>;{call.from_header.partition('>;')[2]}"
            call.refer(self.any_uri(agent), self.call_of(agent) if self.perhaps("attended") else None)

    def reinvite(self, agent: Agent) -> None:
        """Send a re-INVITE with a forged Request-URI or Contact."""
        if call := self.call_of(agent):
            call.remote_target = self.perhaps(self.premium(agent)) or call.remote_target
            call.send("INVITE", contact=self.perhaps(self.premium(agent)))

    def hang_up(self, agent: Agent) -> None:
        """End a call."""
        if call := self.call_of(agent):
            call.send("BYE")

    def wait(self, agent: Agent) -> None:
        """Wait until parked calls are recalled."""
        self.site.wait(121)

    def run(self) -> int:
        """Play the sequence and check the invariant; return how many calls the carrier got."""
        steps = [self.register, self.redirect, self.reinvite, self.hang_up, self.wait]
        for _ in range(STEPS):
            step = self.random.choice([*steps, *[self.invite] * 4, *[self.refer] * 3])
            step(self.random.choice(self.actors))
        self.wait(self.site.alice)
        return self.check()

    def check(self) -> int:
        """Compare the INVITEs that the carrier received with the CDRs."""
        site, payers = self.site, {}
        for agent, number in self.numbers.items():
            payers[number] = agent.user or agent.host  # a user has an account in both domains
        invites = [m for m in site.carrier.requests("INVITE") if m.uri.user.decode() in payers]
        calls = Counter(invite.uri.user.decode() for invite in invites if not invite.to_tag)
        started = {(invite.call_id, invite.uri.user) for invite in invites if not invite.to_tag}
        assert {(invite.call_id, invite.uri.user) for invite in invites} == started
        assert site.carrier.requests("REFER") == []
        cdrs = [cdr for cdr in site.cdrs() if cdr["destination"] == f"{CARRIER}:5060"]
        for number, times in calls.items():
            billed = [cdr["billed_to"] for cdr in cdrs if cdr["number"] == number]
            assert [str(account).partition("@")[0] for account in billed] == [payers[number]] * times, number
        assert all(cdr["billed_to"] for cdr in cdrs)
        assert site.kit.count("sipherd:internal_errors") == 0
        return calls.total()


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, sized(60, full=120), SEEDS_PER_TEST))
def test_carrier_calls_are_billed_to_the_party_that_caused_them(tmp_path, first):
    calls = 0
    for seed in range(first, first + SEEDS_PER_TEST):
        print("seed", seed)
        calls += RandomSequence(Site(tmp_path, POLICIES[seed % len(POLICIES)]), seed).run()
    assert calls > 0
