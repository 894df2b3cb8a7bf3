"""Phones that change their address at any step of a call, beside devices that must never get its requests."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Final

from tests.simulation.billing.misbehaviour import PING_INTERVAL_S
from tests.simulation.billing.network import Network
from tests.simulation.billing.node import EVE
from tests.simulation.billing.party import Party

# whether the phone knows its new address, closes its old connection, registers, and sends a re-INVITE
MOVES: Final = {
    "NAT rebinding": (False, False, True, False),
    "reconnect": (True, True, True, False),
    "handover": (True, False, True, True),
    "re-INVITE only": (True, False, False, True),
}
GAP_S: Final = 6  # without a network
_SETTLING_S: Final = 0.2


class Moves:
    """Moves the phones in one way. Alice has a second device, and Eve registers with the identifiers of the first."""

    def __init__(self, kind: str, network: Network, phones: list[Party], rng: Random) -> None:
        self._knows, self._closes, self._registers, self._reinvites = MOVES[kind]
        self._network, self._phones, self._random = network, phones, rng
        self._host_numbers = count(100)
        has_instance = rng.random() < 0.5
        self.second_device, self.eve = (self._add_bystander(user) for user in (phones[0].user, EVE))
        for number, phone in enumerate((*phones, self.second_device)):
            phone.keep_identity(f"device-{number}", has_instance)
        self.eve.keep_identity("device-0", has_instance)

    def _add_bystander(self, user: str) -> Party:
        network, number = self._network, next(self._host_numbers)
        party = Party("phone", user, self._phones[0].site, number, network.scheduler, network.send)
        party.move(number, True)
        party.on_incoming_call = lambda leg, _: party.send_final_response(leg, 486)
        party.is_bystander, network.parties[party.host] = True, party
        return party

    def move_while_ringing(self) -> None:
        """Move the phones at once. They can only register, because an early dialog allows no re-INVITE."""
        if self._random.random() < 0.5:
            for phone in self._phones:
                self.move(phone, registers=True, reinvites=False)

    def move_between_steps(self, wait: Callable[[float], None]) -> None:
        """Move the phones or not, at once or with a gap into which a ping falls."""
        legs = [leg for phone in self._phones for leg in phone.legs if leg.is_up]
        timing = self._random.choice(("never", "at once", "across a ping")) if legs else "never"
        if timing == "never":
            return
        age_s = self._network.scheduler.now - legs[0].final_response_at
        if timing == "across a ping":
            wait(-(age_s + GAP_S / 2) % PING_INTERVAL_S)
            legs[0].agent.is_offline = True
            wait(GAP_S)
        for phone in dict.fromkeys(leg.agent for leg in legs):
            self.move(phone, self._registers, self._reinvites)
            wait(_SETTLING_S)
        wait(self._random.choice((1, 4 * PING_INTERVAL_S)))

    def move(self, phone: Party, registers: bool, reinvites: bool) -> None:
        """Give a phone a new address, and let the bystanders register after it."""
        self._change_address(phone, self._knows)
        if registers:
            phone.register(lambda *_: None)
        for leg in phone.legs if reinvites else ():
            if leg.is_up:
                phone.reinvite(leg, lambda _: None)
        self._network.scheduler.call_later(_SETTLING_S / 2, self.move_bystanders)

    def move_bystanders(self) -> None:
        for party in (self.second_device, self.eve):
            self._change_address(party, True)
        self.eve.contact_uri = self._phones[0].contact_uri
        self.second_device.register(lambda *_: None)
        self.eve.register(lambda *_: None)
        self.eve.register_as(self._phones[0].user, lambda *_: None)

    def _change_address(self, party: Party, knows: bool) -> None:
        network = self._network
        if self._closes:
            network.disconnect(party)
        network.abandoned_hosts.add(network.parties.pop(party.host).host)
        party.move(next(self._host_numbers), knows)
        party.is_offline, network.parties[party.host] = False, party
        network.trace(f"* {party.user} moves to {party.host}")
