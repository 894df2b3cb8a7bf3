"""One run: a scenario, the steps of its calls, and the verdict."""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Leg
from loadtests.reliability.ledger.audit import merge_cdrs
from loadtests.reliability.ledger.traffic import LANDLINE_PREFIX
from tests.simulation.billing.ledger import Ledger
from tests.simulation.billing.misbehaviour import PING_INTERVAL_S, Misbehaviour
from tests.simulation.billing.moves import MOVES, Moves
from tests.simulation.billing.network import Network, WorkerNetwork, needs_response
from tests.simulation.billing.node import ALICE, BOB, CALL_LIMIT, HIDING_CALLS, TRUNK_HOSTS, Node
from tests.simulation.billing.party import Party
from tests.simulation.billing.sites import PHONE_NETWORKS, TRANSPORTS, TRUNK_NETWORKS, Site
from workers.settings.service import SERVICE_PROFILES
from workers.settings.storage import DialogSettings

LANDLINE: Final = f"{LANDLINE_PREFIX}01"
# the caller and the number of each feature, and the number to which Alice then transfers the call
FEATURES: Final = {
    "outgoing": ("alice", LANDLINE, ""),
    "failover": ("alice", LANDLINE, ""),
    "cancelled": ("alice", LANDLINE, ""),
    "many calls": ("alice", LANDLINE, ""),
    "incoming": ("south", ALICE, ""),
    "forwarded": ("south", ALICE, ""),
    "transferred out": ("south", ALICE, LANDLINE),
    "transferred in": ("alice", LANDLINE, BOB),
    "parked": ("south", ALICE, "701"),
}
DIMENSIONS: Final = {
    "feature": tuple(FEATURES),
    "hiding": ("", *HIDING_CALLS),
    "phone_transport": TRANSPORTS,
    "phone_network": PHONE_NETWORKS,
    "trunk_transport": TRANSPORTS,
    "trunk_network": TRUNK_NETWORKS,
    "ending": ("near BYE", "far BYE", "operator", "phone vanishes", "trunk restarts"),
    "trouble": ("", "silence", "lost connection", "phone", "carrier", "both"),
}
CULPRITS: Final = ("phone", "carrier", "both")
_HOUR_S: Final = 3_600
_DEAD_CALL_S: Final = PING_INTERVAL_S + 65  # until the first ping, and then the grace period
_CLEAN_UP_S: Final = 400
_REPLAY_DELAYS_S: Final = (1, 8, 33, 40)


class Scenario(NamedTuple):
    """One value of each dimension. `trouble` is an interruption before each step, or who misbehaves."""

    seed: int
    feature: str
    hiding: str
    phone_transport: str
    phone_network: str
    trunk_transport: str
    trunk_network: str
    ending: str
    trouble: str
    has_failing_writes: bool = False
    move: str = ""  # one of `MOVES`
    has_replays: bool = False  # Alice repeats the identifiers of her first call

    @classmethod
    def from_seed(cls, seed: int) -> Scenario:
        """Choose a scenario; two in three have misbehaviour."""
        rng = random.Random(seed)
        dimensions = DIMENSIONS | {"trouble": (*DIMENSIONS["trouble"], "phone", "phone", "both")}
        return cls(seed, *map(rng.choice, dimensions.values()))

    def with_moves(self) -> Scenario:
        """Add a way in which the phones move. Only one in four runs keeps its trouble, which may excuse a lost call."""
        rng = random.Random(f"move {self.seed}")
        return self._replace(move=rng.choice([*MOVES]), trouble=rng.choice(("", "", "", self.trouble)))


class Simulation:
    """A node with two phones and three trunks. The trunk of the first call is at the scenario's site."""

    def __init__(self, scenario: Scenario, directory: Path, is_tracing: bool = False) -> None:
        self.scenario, self._random = scenario, random.Random(f"steps {scenario.seed}")
        sites = self._choose_sites()
        self._has_pings = scenario.trouble != "silence"
        interval_s = PING_INTERVAL_S if self._has_pings else 24 * _HOUR_S
        settings = DialogSettings(
            enabled=True, capacity=32, profiles=SERVICE_PROFILES, options_ping_interval=interval_s
        )
        if scenario.has_failing_writes:  # by default, a call to a phone passes without a CDR if it gets no record
            settings = settings.model_copy(update={"when_full": "refuse"})
        self.misbehaviour = Misbehaviour(self._random, scenario.trouble)
        self.network = self._start_server(directory, sites, settings, is_tracing)
        self.misbehaviour.on_fault = self.network.trace
        self.network.trace(f"{scenario} {sites}")
        self.trunks = [self._add_party(role, role, sites[role], number) for role, number in TRUNK_HOSTS.items()]
        self.trunks[0].requires_auth_for_calls = self._random.random() < 0.5
        phone_site = Site(scenario.phone_transport, scenario.phone_network)
        self.alice, self.bob = (self._add_party("phone", user, phone_site, 10 + int(user[-1])) for user in (ALICE, BOB))
        rng = random.Random(f"moves {scenario.seed}")
        self.moves = Moves(scenario.move, self.network, [self.alice, self.bob], rng) if scenario.move else None

    def _choose_sites(self) -> dict[str, Site]:
        scenario = self.scenario
        sites = {role: Site(*map(self._random.choice, (TRANSPORTS, TRUNK_NETWORKS))) for role in TRUNK_HOSTS}
        main_trunk = "south" if scenario.feature == "failover" or FEATURES[scenario.feature][0] == "south" else "north"
        return sites | {main_trunk: Site(scenario.trunk_transport, scenario.trunk_network)}

    def _start_server(
        self, directory: Path, sites: dict[str, Site], dialogs: DialogSettings, is_tracing: bool
    ) -> Network:
        self.node = Node(directory, self.scenario.hiding, sites, dialogs)
        return WorkerNetwork(self.node, self.misbehaviour, is_tracing)

    def _add_party(self, role: str, user: str, site: Site, number: int) -> Party:
        party = Party(role, user, site, number, self.network.scheduler, self.network.send)
        party.on_incoming_call = partial(self._on_incoming_call, party)
        self.network.parties[party.host] = party
        return party

    def run(self) -> list[str]:
        """Run the scenario and return its violations."""
        self.register()
        if self.scenario.has_failing_writes:
            self.network.fail_some_writes(random.Random(f"writes {self.scenario.seed}"))
        self.set_up_call()
        if self.scenario.feature != "cancelled" and len(self.list_connected_legs()) < 2:
            self.network.problems.append("the call is not connected")
        for leg in self.list_connected_legs()[:: self._random.choice((1, -1))][:2]:
            self._interrupt()
            self._send_mid_call_request(leg)
        self._interrupt()
        if self.scenario.feature != "cancelled" and len(self.list_connected_legs()) < 2:
            self.network.problems.append("the call has ended too early")
        self._end_call()
        if self.scenario.feature == "many calls":  # whatever the end of the first call has freed
            self._dial_beyond_limit()
        else:
            self.network.problems += [f"{leg.agent.user} is still connected" for leg in self.list_connected_legs()]
        if self.scenario.has_replays:
            self._replay_first_call()
        for seconds in (20, 20, 20, 20, 200, 200):  # a free call lasts long enough to show; a failover may take minutes
            self.wait(seconds)
            for leg in self.list_connected_legs():
                if leg.agent.role != "phone":
                    leg.agent.hang_up(leg)
        self.wait(_CLEAN_UP_S)
        return [*self._audit()]

    def wait(self, seconds: float) -> None:
        self.network.scheduler.run_until(self.network.scheduler.now + seconds)

    def list_connected_legs(self) -> list[Leg]:
        """Return the legs that are up, those of the phones first."""
        return [leg for party in (self.alice, self.bob, *self.trunks) for leg in party.legs if leg.is_up]

    def register(self) -> None:
        for phone in (self.alice, self.bob) if self.scenario.feature in ("transferred in", "parked") else (self.alice,):
            phone.register(lambda *_: None)
        if self.moves:
            self.moves.move_bystanders()
        self.wait(0.1)

    def _interrupt(self) -> None:
        if self.scenario.trouble == "silence":
            self.wait(_HOUR_S)
            self.register()
        elif self.scenario.trouble == "lost connection":
            self.wait(1.5 - self.network.scheduler.now % 1)  # pings are sent at whole seconds
            for party in self.network.parties.values():
                self.network.disconnect(party)
            self.register()
        if self.moves:
            self.moves.move_between_steps(self.wait)

    def _let_ring(self) -> None:
        self.wait(0.5)
        if self.moves:
            self.moves.move_while_ringing()
        self.wait(0.5)

    # -- the steps -----------------------------------------------------------------------------------------------------

    def set_up_call(self) -> None:
        caller, number, transfer_target = FEATURES[self.scenario.feature]
        south = self.trunks[1]
        leg = self.alice.dial(number, DOMAIN) if caller == "alice" else south.dial(number, south.site.server)
        self._let_ring()
        if self.scenario.feature == "cancelled":
            leg.agent.cancel(leg)
        elif caller == "alice" and self.misbehaviour.strikes(self.alice, 0.15):
            self.alice.feign_call(leg)
        self.wait(14)
        own_leg = next((leg for leg in self.alice.legs if leg.is_up), None)
        if transfer_target and own_leg is not None:
            self._interrupt()
            self.alice.send_request(
                own_leg, "REFER", lambda *_: None, f"Refer-To: <sip:{transfer_target}@{DOMAIN}>\r\n"
            )
            self._let_ring()
            self.wait(11)
        if self.scenario.feature == "parked":
            if leg.is_up:
                self._send_mid_call_request(leg)
            self.bob.dial(transfer_target, DOMAIN)
            self.wait(3)

    def _dial_beyond_limit(self) -> None:
        for _ in range(CALL_LIMIT + 1):
            self.alice.dial(LANDLINE, DOMAIN)
            self.wait(1)

    def _replay_first_call(self) -> None:
        """Call again with the same identifiers, while the server still knows the previous call or after that."""
        first = next((leg for leg in self.alice.legs if leg.invite_branches), None)
        for number in range(2, 5) if first is not None and not self.alice.is_offline else ():
            self.wait(self._random.choice(_REPLAY_DELAYS_S))
            for trunk in self.trunks:
                trunk.forget_invites(first.call_id)
            leg = self.alice.replay(first, f"{LANDLINE_PREFIX}{number:02}", DOMAIN)
            self.wait(self._random.choice((3, 25)))
            if self._random.random() < 0.7:
                self.alice.hang_up(leg)

    def _on_incoming_call(self, party: Party, leg: Leg, _invite: ReceivedSipMessage) -> None:
        call_later = self.network.scheduler.call_later
        if party is self.alice and self.scenario.feature == "forwarded":
            party.redirect(leg, f"sip:{LANDLINE}@{DOMAIN}")
        elif party.role == "north" and self.scenario.feature == "failover":
            party.send_final_response(leg, 503)
        elif self.misbehaviour.strikes(party, 0.15):
            party.ignores_cancel = True
            call_later(self._random.choice((5, 12, 20, 45, 70)), party.send_final_response, leg, 200)
        else:
            party.send_180_ringing(leg)
            call_later(2, party.send_final_response, leg, 200)
        if not party.is_phone and self.misbehaviour.strikes(party, 0.1):
            call_later(self._random.choice((3, 12, 45)), party.answer_again, leg)

    def _send_mid_call_request(self, leg: Leg) -> None:
        statuses: list[int] = []
        if self._random.random() < 0.7:
            leg.agent.reinvite(leg, statuses.append)
        else:
            leg.agent.send_request(leg, "INFO", lambda status, _: statuses.append(status))
        self.wait(self._random.choice((1, 1, 20)))
        if statuses != [200]:
            self.network.problems.append(f"{leg.agent.user}'s request gets {statuses}")

    def _end_call(self) -> None:
        legs, ending = self.list_connected_legs(), self.scenario.ending
        self.network.trace(f"* {ending}")
        if not legs:
            return
        if ending == "operator":
            self.network.end_all_calls()
        elif ending == "phone vanishes" and self._has_pings and legs[0].agent.role == "phone":
            self._lose_call(legs[0], is_offline=True)
        elif ending == "trunk restarts" and self._has_pings:
            self._lose_call(legs[-1], is_offline=False)
        else:
            leg = legs[-1 if ending == "far BYE" else 0]
            leg.agent.hang_up(leg)
        self.wait(1)

    def _lose_call(self, leg: Leg, is_offline: bool) -> None:
        assert isinstance(leg.agent, Party)
        leg.end("power failure")
        leg.agent.is_offline = is_offline
        self.network.disconnect(leg.agent)
        self.wait(_DEAD_CALL_S)

    # -- the verdict ---------------------------------------------------------------------------------------------------

    def _has_failed_setup(self) -> bool:
        """Return True if the server has rejected a call or a transfer, as it may if a write has failed."""
        received = [each.message for each in self.network.deliveries if not each.is_from_party]
        is_rejected = any(
            each.status in (486, 503) or each.body.startswith(("SIP/2.0 4", "SIP/2.0 5")) for each in received
        )
        return self.scenario.has_failing_writes and is_rejected

    def _audit(self) -> Iterator[str]:
        results = self.network.read_results()
        for cdr in results.cdrs:
            self.network.trace(f"CDR {cdr}")
        yield from Ledger(self.trunks, self.network.deliveries).audit(results.cdrs)
        if dropped := len(results.cdrs) - len(merge_cdrs(results.cdrs)):
            yield f"the merge drops {dropped} CDRs"
        yield from (f"error logged: {error}" for error in results.errors)
        for each in self.network.deliveries:
            if each.party.is_bystander and needs_response(each.message) and each.message.tag("to"):
                yield f"another device of {each.party.user} gets {each.message.start_line}"
        if self.scenario.trouble not in CULPRITS:
            legs = (leg for party in self.network.parties.values() for leg in party.legs)
            yield from (f"{leg.agent.user} gets no ACK" for leg in legs if leg.end_cause == "no ACK")
            yield from () if self._has_failed_setup() else self.network.problems
            if results.dialog_count:
                yield f"{results.dialog_count} dialogs are left"
