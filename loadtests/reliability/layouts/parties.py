"""Phones behind NAT and gateways, which send to the site that their Via, Route or configuration names."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Address, Leg, ResponseHandler, Transaction, UserAgent
from loadtests.reliability.ledger.scheduler import Scheduler

_SERVER_IP_PATTERN: Final = re.compile(r"\b10\.\d+\.0\.10\b")
Transmit = Callable[["Party", str, bytes], object]  # sends a datagram to a server's IP address


class Party(UserAgent):
    """A user agent at one place of a layout. A phone's NAT admits only the servers to which it has sent."""

    def __init__(self, role: str, user: str, address: Address, scheduler: Scheduler, transmit: Transmit) -> None:
        super().__init__(role, user, address, scheduler, lambda _, data: transmit(self, self._next_hop(data), data))
        self.place, self.server = 0, ""
        self.incoming_calls: list[Leg] = []
        self.keepalive_sources: list[str] = []
        self.blf_state = ""
        self.lost_call_ids: set[str] = set()  # a ping in these calls gets 481, but a BYE gets 200
        self.binding_by_server: dict[str, str] = {}  # of a carrier: the Contact that each server has registered
        self.on_incoming_call = self._ring
        self._open_hosts: set[str] = set()
        if role == "phone":
            self._hostport = f"192.168.7.2:{address[1]}"
            self.set_contact_parameters()

    def set_contact_parameters(self, of_uri: str = "", of_header: str = "") -> None:
        """Add parameters to the Contact, such as those for push notifications or SIP Outbound."""
        self._contact = f"Contact: <sip:{self.user}@{self._hostport}{of_uri}>{of_header}\r\n"

    def receive_from(self, host: str, data: bytes) -> None:
        """Process a server's datagram, unless the NAT drops it."""
        if self.role != "phone" or host in self._open_hosts:
            if b";branch=z9hG4bKnat" in data:
                self.keepalive_sources.append(host)
            elif data.startswith(b"REGISTER "):
                request = ReceivedSipMessage(data)
                self.binding_by_server[host] = "" if request.get("expires") == "0" else request.contact_uri
            self.receive(data)

    def subscribe(self, number: str, on_response: ResponseHandler) -> None:
        """Subscribe to a user's dialog state, which `blf_state` then follows."""
        leg = self._new_leg(f"<sip:{number}@{DOMAIN}>", f"sip:{number}@{DOMAIN}")
        self._legs[leg.call_id, leg.local_tag] = leg
        self.send_request(leg, "SUBSCRIBE", on_response, "Event: dialog\r\nExpires: 120\r\n")

    def _new_unique_id(self) -> str:
        return f"{super()._new_unique_id()}-{self.address[1]}"  # a user may have several phones

    def _next_hop(self, data: bytes) -> str:
        message = ReceivedSipMessage(data)
        named = _SERVER_IP_PATTERN.search(message.get("via") if message.status else message.get("route") or message.uri)
        host = named[0] if named else self.server
        self._open_hosts.add(host)
        return host

    def _ring(self, leg: Leg, invite: ReceivedSipMessage) -> None:
        """Ring, or replace the call that Replaces names (RFC 3891), which only a phone supports."""
        replaces = re.match(r"([^;]+).*;to-tag=([^;]+)", invite.get("replaces"))
        replaced = self._legs.get((replaces[1], replaces[2])) if replaces and self.role == "phone" else None
        self.incoming_calls.append(leg)
        if replaces is None:
            self.send_180_ringing(leg)
        elif replaced is None or replaced.ended_at:
            self.send_final_response(leg, 481)
        else:
            self.send_final_response(leg, 200)
            (self.hang_up if replaced.is_up else self.cancel)(replaced)

    def _on_in_dialog_request(self, transaction: Transaction) -> None:
        if transaction.request.method == "BYE" and transaction.request.get("call-id") in self.lost_call_ids:
            self._respond(transaction, 200)
            return
        super()._on_in_dialog_request(transaction)
        if transaction.status == 200 and (state := re.search(r"<state>(\w+)", transaction.request.body)):
            self.blf_state = state[1]
