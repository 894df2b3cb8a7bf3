"""Phones behind NAT and gateways, which send to the site that their Via, Route or configuration names."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import repeat
from typing import Final

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import DOMAIN, Address, Leg, ResponseHandler, Transaction, UserAgent
from loadtests.reliability.ledger.scheduler import Scheduler

_SERVER_IP_PATTERN: Final = re.compile(r"\b10\.\d+\.0\.10\b")
_IRREGULARITY_BY_STATUS: Final = {482: "a merged request", 500: "a CSeq out of order"}
Transmit = Callable[["Party", str, bytes], object]  # sends a datagram to a server's IP address


class Party(UserAgent):
    """A user agent at one place of a layout. A phone's NAT admits only the servers to which it has sent."""

    def __init__(self, role: str, user: str, address: Address, scheduler: Scheduler, transmit: Transmit) -> None:
        super().__init__(role, user, address, scheduler, lambda _, data: transmit(self, self._next_hop(data), data))
        self.place, self.server = 0, ""
        self.places: Iterator[int] = repeat(0)  # where its next datagrams arrive
        self.retransmits, self.retransmission_count = True, 0  # it counts only requests
        self.ignores_bye = False
        self.received: list[ReceivedSipMessage] = []  # only of a phone
        self.irregularities: list[str] = []  # what no server should have sent
        self.held_offers: list[Transaction] | None = None  # if it is a list, re-INVITEs wait there for `respond`
        self.incoming_calls: list[Leg] = []
        self.keepalive_sources: list[str] = []
        self.blf_state = ""
        self.lost_call_ids: set[str] = set()  # a ping in these calls gets 481, but a BYE gets 200
        self.binding_by_server: dict[str, str] = {}  # of a carrier: the Contact that each server has registered
        self.on_incoming_call = self._ring
        self._open_hosts: set[str] = set()
        self._sent: set[bytes] = set()
        self._delayed_prefixes: tuple[bytes, ...] = ()
        self._delayed: list[bytes] = []
        if role == "phone":
            self._hostport = f"192.168.7.2:{address[1]}"
            self.set_contact_parameters()

    def set_contact_parameters(self, of_uri: str = "", of_header: str = "") -> None:
        """Add parameters to the Contact, such as those for push notifications or SIP Outbound."""
        self._contact = f"Contact: <sip:{self.user}@{self._hostport}{of_uri}>{of_header}\r\n"

    def receive_from(self, host: str, data: bytes) -> None:
        """Process a server's datagram, unless the NAT drops it."""
        if self.ignores_bye and data.startswith(b"BYE "):
            return
        if self.role != "phone" or host in self._open_hosts:
            if b";branch=z9hG4bKnat" in data:
                self.keepalive_sources.append(host)
            elif data.startswith(b"REGISTER "):
                request = ReceivedSipMessage(data)
                self.binding_by_server[host] = "" if request.get("expires") == "0" else request.contact_uri
            if self.role == "phone":
                self.received.append(ReceivedSipMessage(data))
            self.receive(data)

    def find_received(self, kind: str | int, leg: Leg) -> ReceivedSipMessage | None:
        """Return a phone's first request with that method, or response with that status, in a leg's call."""
        return next((x for x in self.received if (x.status or x.method, x.get("call-id")) == (kind, leg.call_id)), None)

    def new_leg(self, number: str, target: str = "") -> Leg:
        """Return the state for requests other than INVITE."""
        return self._new_leg(f"<sip:{number}@{DOMAIN}>", target or f"sip:{number}@{DOMAIN}")

    def send_once(self, leg: Leg, method: str, headers: str = "") -> None:
        """Send a request, and do not repeat it after a challenge."""
        leg.local_cseq += 1
        request = ReceivedSipMessage(self._build_request(leg, method, leg.local_cseq, headers))
        self._start_client_transaction(Transaction(request, leg))

    def last_request(self, method: str) -> Transaction:
        """Return the latest client transaction of a method."""
        return next(x for x in reversed(self._client_transactions.values()) if x.request.method == method)

    def resend(self, transaction: Transaction) -> None:
        """Retransmit a request now, whatever the state of its transaction."""
        super()._transmit(transaction.request.data)

    def respond(self, transaction: Transaction, status: int, headers: str = "") -> None:
        """Send a response that is not automatic."""
        self._respond(transaction, status, headers)

    @contextmanager
    def delaying(self, *prefixes: bytes) -> Iterator[None]:
        """Hold back the messages that begin with any of the prefixes until the block ends."""
        self._delayed_prefixes = prefixes
        yield
        self._delayed_prefixes, delayed, self._delayed = (), dict.fromkeys(self._delayed), []
        for data in delayed:
            self._transmit(data)

    def subscribe(self, number: str, on_response: ResponseHandler) -> None:
        """Subscribe to a user's dialog state, which `blf_state` then follows."""
        leg = self.new_leg(number)
        self._legs[leg.call_id, leg.local_tag] = leg
        self.send_request(leg, "SUBSCRIBE", on_response, "Event: dialog\r\nExpires: 120\r\n")

    def _new_unique_id(self) -> str:
        return f"{super()._new_unique_id()}-{self.address[1]}"  # a user may have several phones

    def _transmit(self, data: bytes) -> None:
        if data.startswith(self._delayed_prefixes):
            self._delayed.append(data)
        elif self.retransmits or data not in self._sent:
            self.retransmission_count += data in self._sent and not data.startswith(b"SIP/2.0 ")
            self._sent.add(data)
            super()._transmit(data)

    def _on_request(self, transaction: Transaction) -> None:
        def identify(each: Transaction) -> list[str]:
            return [each.request.get("call-id"), each.request.get("cseq"), each.request.tag("from")]

        others = (x for x in self._server_transactions.values() if x is not transaction)
        is_checked = not self.retransmits and transaction.request.method != "OPTIONS"
        if is_checked and identify(transaction) in map(identify, others):
            self.irregularities.append(f"a request with two branches: {identify(transaction)}")
        super()._on_request(transaction)

    def _on_response(self, response: ReceivedSipMessage) -> None:
        client = self._client_transactions.get((response.branch, response.method))
        if not self.retransmits and client and 200 <= client.status != response.status >= 200:
            self.irregularities.append(f"{response.status} after {client.status} for {response.method}")
        super()._on_response(response)

    def _respond(self, transaction: Transaction, status: int, headers: str = "") -> None:
        if reason := _IRREGULARITY_BY_STATUS.get(status):
            request = transaction.request
            self.irregularities.append(f"{reason}: {request.get('cseq')} in {request.get('call-id')}")
        super()._respond(transaction, status, headers)

    def _admit_offer(self, transaction: Transaction, leg: Leg) -> bool:
        if self.held_offers is not None:
            self.held_offers.append(transaction)
        return self.held_offers is None and super()._admit_offer(transaction, leg)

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
