"""Phones and carriers that alter, misdirect, reject, delay, repeat or omit their messages.

The carriers have at most three faults in a run, and the phones any number. billable.py says how they may affect a CDR.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from typing import Final

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN
from tests.simulation.billing.party import Party

ACCOMPLICE_IP: Final = "198.51.100.66"  # a host of the dishonest customer, which accepts every request
PING_INTERVAL_S: Final = 30
_PHONE_REJECTIONS: Final = (400, 401, 403, 404, 408, 480, 481, 486, 491, 500, 503, 603)
_CARRIER_REJECTIONS: Final = (400, 403, 404, 500, 502, 503)
_MAX_CARRIER_FAULTS: Final = 3

Alteration = Callable[[str], str]


def _substitute(pattern: str, replacement: str) -> Alteration:
    return lambda text: re.sub(pattern, replacement, text)


def _swap_tags(text: str) -> str:
    return re.sub(r"\nFrom:(.*)\nTo:(.*)", r"\nFrom:\2\nTo:\1", text)


_move_contact = _substitute(r"\nContact: <.*>", f"\nContact: <sip:{ACCOMPLICE_IP}>")
_ROUTING_ERRORS: Final[dict[str, Alteration]] = {
    "dialled URI": _substitute(r"^(\w+) \S+", rf"\1 sip:+4940777@{DOMAIN}"),
    "other host": _substitute(r"^(\w+) \S+", rf"\1 sip:{ACCOMPLICE_IP}"),
    "extra Route": _substitute(r"\nFrom:", f"\nRoute: <sip:{ACCOMPLICE_IP};lr>\r\nFrom:"),
    "one Route": _substitute(r"(\nRoute:.*)(\nRoute:.*)+", r"\1"),
    "no Route": _substitute(r"\nRoute:.*", ""),
    "Max-Forwards 1": _substitute("Max-Forwards: 70", "Max-Forwards: 1"),
    "Max-Forwards 0": _substitute("Max-Forwards: 70", "Max-Forwards: 0"),
    "low CSeq": _substitute(r"CSeq: \d+", "CSeq: 1"),
}
_CONTACT_ERRORS: Final[dict[str, Alteration]] = {
    "other Contact": _move_contact,
    "no Contact": _substitute(r"\nContact:.*", ""),
}
UNRECOGNISABLE_FAULTS: Final = ("dialled URI", "other host")  # with topology hiding, the URI identifies the call
POSING_FAULTS: Final = ("swapped tags", "poses as the carrier")  # the phone then gets its own request
_FORGERIES: Final[dict[str, Alteration]] = {
    "swapped tags": _swap_tags,
    "poses as the carrier": lambda text: _move_contact(_swap_tags(text)),
    "invented tag": _substitute(r"(\nTo:.*tag=)", r"\1x"),
    "high CSeq": _substitute(r"CSeq: \d+", "CSeq: 2000000000"),
    "highest CSeq": _substitute(r"CSeq: \d+", f"CSeq: {2**31 - 1}"),
}


class Misbehaviour:
    """The faults of all parties in one run. `culprits` is "", "phone", "carrier" or "both"."""

    def __init__(self, rng: random.Random, culprits: str) -> None:
        self._random, self._culprits = rng, culprits
        self._carrier_faults_left = _MAX_CARRIER_FAULTS
        self._fault_by_message: dict[bytes, str] = {}  # so that a retransmission has the fault of its original
        self.on_fault: Callable[[str], object] = lambda _: None

    def strikes(self, party: Party, probability: float) -> bool:
        """Return True if the party misbehaves now."""
        if (
            self._culprits not in ("both", "phone" if party.is_phone else "carrier")
            or self._random.random() >= probability
        ):
            return False
        self._carrier_faults_left -= not party.is_phone
        return party.is_phone or self._carrier_faults_left >= 0

    def reject(self, party: Party, request: ReceivedSipMessage) -> int:
        """Return the status with which a party rejects a valid request, or 0."""
        if not self.strikes(party, 0.4 if request.method == "BYE" else 0.05):
            return 0
        return self._random.choice(_PHONE_REJECTIONS if party.is_phone else _CARRIER_REJECTIONS)

    def alter(self, party: Party, message: ReceivedSipMessage) -> list[tuple[float, bytes]]:
        """Return what a party sends in place of a message, with the delay of each datagram."""
        data, is_in_dialog = message.data, not message.status and bool(message.tag("to"))
        if data not in self._fault_by_message:
            probability = 0.6 if is_in_dialog and message.method in ("BYE", "INVITE", "INFO") else 0.08
            is_faulty = message.method != "REGISTER" and self.strikes(party, probability)
            self._fault_by_message[data] = self._choose_fault(party, message, is_in_dialog) if is_faulty else ""
        fault = self._fault_by_message[data]
        if fault in ("", "omitted"):
            return [] if fault else [(0.0, data)]
        if fault.startswith(("delayed", "repeated")):
            return [(0.0, data)] * fault.startswith("repeated") + [(float(fault.split()[1]), data)]
        return [(0.0, (_ROUTING_ERRORS | _CONTACT_ERRORS | _FORGERIES)[fault](data.decode()).encode())]

    def find_fault(self, message: ReceivedSipMessage) -> str:
        """Return the fault that `alter` has chosen for a message; empty if it has none."""
        return self._fault_by_message[message.data]

    def _choose_fault(self, party: Party, message: ReceivedSipMessage, is_in_dialog: bool) -> str:
        is_answer = message.status == 200 and message.method == "INVITE"
        delay_s = self._random.choice((0.1, 1, 7, 40) if party.is_phone else (0.1, 1, 7))
        faults = [f"delayed {delay_s}", f"repeated {delay_s}", *(_ROUTING_ERRORS if is_in_dialog else ())]
        faults += ["omitted"] * (party.is_phone or not is_answer)  # no server can bill an answer that never arrives
        if party.is_phone:
            faults += [*_CONTACT_ERRORS] * bool(message.get("contact")) + [*_FORGERIES] * is_in_dialog
        fault = self._random.choice(faults)
        self.on_fault(f"{party.user}: {fault}")
        return fault
