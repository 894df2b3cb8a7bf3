"""Out-of-dialog requests that a policy generates, such as MESSAGE, NOTIFY or OPTIONS.

A request for a local user goes to all registered contacts. Branch, Call-ID and tag are derived from
the triggering request, so if a worker crashes and that request is retransmitted, the phones see a
retransmission too (R4).
"""

from __future__ import annotations

import re
from functools import partial
from typing import Final, NamedTuple

from proxy.constants import BRANCH_COOKIE
from proxy.core.client_request import UNANSWERED, Build, ClientRequest
from proxy.core.context import WorkerContext
from proxy.core.next_hop.flows import reachable
from proxy.core.pending import LATE, Pending
from proxy.core.targets import is_private
from proxy.dialog.local_requests import HEADER_LINES, MAX_FORWARDS
from proxy.errors import BadMessage
from proxy.features.policy_tools.toolbox import Toolbox
from proxy.features.toll_fraud.destinations import own_request_may_reach_binding
from proxy.limits.bounds import OWN_REQUEST_BYTES
from proxy.limits.counters import OWN_REQUESTS
from proxy.registrar.lookup import Target, is_sips, target_for
from proxy.sip.headers import parse_name_addr, split_commas
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri
from proxy.transaction.layer import Transaction

# Methods that set up, modify or end calls; only a B2BUA may generate them.
OF_CALLS: Final = frozenset({"INVITE", "ACK", "CANCEL", "BYE", "PRACK", "UPDATE"})
NO_PHONE: Final = 480
_METHOD: Final = re.compile(r"[A-Z]+")
_OURS: Final = re.compile(
    rb"^(?:Via|v|From|f|To|t|Call-ID|i|CSeq|Max-Forwards|Contact|m|Route|Record-Route|"
    rb"Content-Length|l)[ \t]*:",
    re.IGNORECASE | re.MULTILINE,
)
_TYPED: Final = re.compile(rb"^(?:Content-Type|c)[ \t]*:", re.IGNORECASE | re.MULTILINE)


class Wanted(NamedTuple):
    """The description of a request that the policy wants to send."""

    method: str
    uri: bytes
    caller: bytes  # the From URI
    headers: bytes  # whole lines
    body: bytes


class Answer(NamedTuple):
    """The best final status of a sent request; `response` is None if none was received."""

    status: int
    response: Message | None = None


def checked(wanted: Wanted) -> Wanted:
    """Validate and return a request description.

    Raises ValueError for a request that a policy may not send, and BadMessage for an invalid URI.
    """
    if not _METHOD.fullmatch(wanted.method) or wanted.method in OF_CALLS:
        raise ValueError(f"a policy sends no {wanted.method} of its own")
    if wanted.headers and not HEADER_LINES.fullmatch(wanted.headers):
        raise ValueError("headers are whole lines, CRLF included")
    if ours := _OURS.search(wanted.headers):
        raise ValueError(f"{ours[0].decode()} is written by the server")
    if len(wanted.headers) + len(wanted.body) > OWN_REQUEST_BYTES:
        raise ValueError(f"headers and body have at most {OWN_REQUEST_BYTES} bytes")
    for uri in (wanted.uri, wanted.caller):
        if not parse_uri(uri).is_sip or re.search(rb"[\s<>]", uri):
            raise BadMessage("a request goes from one SIP URI to another")
    return wanted


class Sending(Pending):
    """An awaitable policy-generated request to one URI or to all contacts of a local user."""

    def __init__(self, worker: WorkerContext, wanted: Wanted, cause: bytes) -> None:
        super().__init__()
        self.worker = worker
        self.wanted = wanted
        self.from_tag = self._named(b"tag " + cause)
        number = 0
        self.call_id = self._named(b"call " + cause)
        owns = worker.features[Toolbox].owns
        while not owns(self.call_id):  # the responses must reach this worker
            number += 1
            self.call_id = self._named(b"call %d %b" % (number, cause))
        self.under_way_to = 0
        self.best = Answer(NO_PHONE)

    @property
    def from_home(self) -> bool:
        """Always False: no other home node sent this request (interface of `Homes.reach`)."""
        return False

    @property
    def message(self) -> Sending:
        """This object, which provides the Call-ID and From tag that `Homes.reach` reads."""
        return self

    def _named(self, what: bytes) -> bytes:
        return self.worker.signer.own_branch(what)[len(BRANCH_COOKIE) :]

    def send(self) -> None:
        """Send the request to all of its targets."""
        targets = self._targets()
        self.under_way_to = len(targets)
        if not targets:
            self.finish(self.best)
        for target in targets:
            self.worker.counters.add(OWN_REQUESTS, 1)
            name = self.call_id + b" " + target.uri + b" " + target.received + target.path
            build = partial(self._datagram, target)
            copy = Copy(self.worker, self.wanted.method, name, build, self)
            copy.may_reach = partial(
                own_request_may_reach_binding, self.worker, target, copy.method
            )
            copy.send_to(next_hop_of(target), target.socket)

    def _targets(self) -> list[Target]:
        """Return the registered contacts of a local user, else the URI itself."""
        worker, uri = self.worker, parse_uri(self.wanted.uri)
        is_user = worker.registrar.rules.domains.serves(uri.host) and not uri.port
        if not is_user and not worker.identity.is_ours(uri):
            return [target_for(self.wanted.uri)]
        phones = worker.registrar.phones_of(uri, self.wanted.method, worker.wall)
        if is_sips(self.wanted.uri):
            phones = [phone for phone in phones if is_private(phone)]
        for feature in worker.features.select_contacts:
            phones = feature.select_contacts(self, self.wanted.uri, phones)
        return reachable(worker, phones)

    def _datagram(self, target: Target, method: str, via: bytes, here: bytes) -> bytes:
        wanted, name = self.wanted, method.encode()
        lines = [
            b"%b %b SIP/2.0\r\n" % (name, target.uri),
            via,
            b"Max-Forwards: %d\r\n" % MAX_FORWARDS,
            b"Route: " + target.path + b"\r\n" if target.path else b"",
            b"From: <%b>;tag=%b\r\n" % (wanted.caller, self.from_tag),
            b"To: <%b>\r\n" % wanted.uri,
            b"Call-ID: %b\r\nCSeq: 1 %b\r\n" % (self.call_id, name),
            b"" if method == "MESSAGE" else b"Contact: <sip:%b>\r\n" % here,  # RFC 3428 §4
            wanted.headers,
            b"" if not wanted.body or _TYPED.search(wanted.headers) else PLAIN,
            b"Content-Length: %d\r\n\r\n" % len(wanted.body),
            wanted.body,
        ]
        return b"".join(lines)

    def answered(self, answer: Answer) -> None:
        """Handle one branch's result: the first 2xx wins, else the first most informative one."""
        self.under_way_to -= 1
        if self.best.response is None or weight_of(answer) > weight_of(self.best):
            self.best = answer
        if answer.status < 300 or self.under_way_to == 0:
            self.finish(self.best)

    def outcome(self) -> Answer:
        """Return the result of awaiting the request; 408 if it timed out."""
        return Answer(UNANSWERED) if self.result is LATE else self.result


PLAIN: Final = b"Content-Type: text/plain\r\n"


class Copy(ClientRequest):
    """One branch of a policy-generated request, which stores its final response."""

    def __init__(
        self, worker: WorkerContext, method: str, name: bytes, build: Build, sending: Sending
    ) -> None:
        super().__init__(worker, method, name, build, self.tell)
        self.sending = sending
        self.response: Message | None = None

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Store the final response, then handle it as usual."""
        if response.status >= 200 and not self.finished:
            self.response = response
        super().response_received(client, response, now)

    def tell(self, status: int) -> None:
        """Report this branch's final status and response to its `Sending`."""
        self.sending.answered(Answer(status, self.response))


def weight_of(answer: Answer) -> int:
    """Rank a result: timeout 0, 480 response 1, other failure 2, and 2xx 3."""
    if answer.response is None or answer.status == UNANSWERED:
        return 0
    if answer.status == NO_PHONE:
        return 1
    return 3 if answer.status < 300 else 2


def next_hop_of(target: Target) -> bytes:
    """Return a target's next-hop URI: its first Path, its received address or its contact."""
    if target.path:
        return parse_name_addr(split_commas(target.path)[0]).uri
    return b"sip:" + target.received if target.received else target.uri
