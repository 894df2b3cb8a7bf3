"""The branches of a forwarded request: which are tried together, what each has come to, who wins.

RFC 3261 §16.6 and §16.7; fork.py brings them on their way.
"""

from __future__ import annotations

from collections.abc import Sequence

from proxy.constants import SIP_PORT
from proxy.core.branch_states import (
    CALLING,
    CANCEL_PATIENCE,
    FINAL,
    LOCATING,
    SILENCE,
    TIMER_C,
)
from proxy.core.context import WorkerContext
from proxy.core.next_hop.locate import Located
from proxy.core.relay import Relay
from proxy.core.reply import ReplyRewriter
from proxy.dialog.nat import reached_at
from proxy.dialog.route_set import target_of
from proxy.errors import BadMessage
from proxy.limits.bounds import BRANCHES
from proxy.limits.counters import TIMER_C_FIRED, TM_TIMEOUT_FINALRESPONSE_INV
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, PROXY_AUTHENTICATE, WWW_AUTHENTICATE
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import names_host, parse_uri
from proxy.transaction.layer import Transaction, TransactionUser

# Within 4xx those come first that tell the caller how to do better (§16.7 step 6).
HELPFUL = (401, 407, 415, 420, 484)
CHALLENGES = (401, 407)
FLOW_FAILED = 430  # RFC 5626 §11.6
UNREACHED = (408, FLOW_FAILED)


class BranchUser:
    """Who is told what becomes of branches: a fork, with what others may know of it."""

    worker: WorkerContext
    relay: Relay
    final_status: int  # what went upstream
    cancelled: bool
    unheeded: int  # a provisional status that says nothing of ringing, 0: none
    number: int  # the CSeq of answers, if the request went on with another
    dialog_key: bytes  # where a tracked call is, once its first 2xx has gone
    did: bytes
    rewriter: ReplyRewriter | None  # what responses go through, if anything

    def receive(self, branch: Branch, message: Message, now: float) -> None:
        """A response; BadMessage, and no change, if it has but one Via."""

    def spoil(self, branch: Branch, message: Message, error: BadMessage, now: float) -> None:
        """A response that cannot be passed on."""

    def located(self, branch: Branch, located: Located) -> None:
        """Its host name has been resolved, or cannot be."""

    def assure(self, now: float) -> None:
        """A request waits long for its answer."""

    def fail(self, branch: Branch, status: int, now: float) -> None:
        """It has not answered, or could not be sent."""

    def fall_silent(self, branch: Branch, now: float) -> None:
        """It has given no sign of life in time."""

    def give_up_on(self, branch: Branch, now: float) -> None:
        """A CANCEL has not ended it."""

    def on_timer_c(self, branch: Branch, now: float) -> None:
        """It rings for ever."""


class Branch(TransactionUser):
    """One branch: a target, the addresses it resolved to, and the client transaction."""

    def begin(self, context: BranchUser, target: Target, breadth: int) -> None:
        """What there is at first; arguments of `__init__` would cost more."""
        self.target = target
        self.status = 0
        self.number = 0  # its CSeq, if the request goes on with another than it came with
        self.response: Message | None = None  # a failure, until one has been chosen
        self.datagram = b""  # the response as it goes upstream
        self.reached = b""  # where its sender is, if its Contact does not lead there
        self.edits: tuple[tuple[int, bytes | None], ...] = ()  # how the caller learns of that
        self.heard = False  # a provisional response came
        self.rang_at = 0.0  # when the first came that the caller hears something by
        self.context: BranchUser | None = context
        self.breadth = breadth
        self.state = LOCATING
        self.client: Transaction | None = None
        self.cancel_wanted = False
        self.given_up = False  # nothing new is started for it
        self.written_off = False  # no longer waited for: it is not among the open ones
        self.timer_c_at = 0.0
        self.silent_at = 0.0  # when it has to have said something
        self.address: Address | None = None  # where it goes, if no name had to be resolved
        self.addresses: tuple[Address, ...] = ()
        self.attempt = 0

    def hear(self, status: int, now: float) -> int:
        """A provisional response has this status."""
        self.heard = True
        context = self.context
        if self.rang_at == 0 and 180 <= status < 190 and context is not None:
            self.rang_at = 0.0 if status == context.unheeded else now
        return status

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """A response, unless it answers an address given up before."""
        context = self.context
        if client is not self.client or context is None:
            return
        try:
            context.receive(self, response, now)
        except BadMessage as error:
            context.spoil(self, response, error, now)

    def located(self, located: Located) -> None:
        """The resolver's answer."""
        context = self.context  # held by this name: whatever happens may end it
        if context is not None and self.state == LOCATING:
            context.located(self, located)

    def lagging(self, client: Transaction, now: float) -> None:
        """Nothing was heard yet: somebody else may have heard something, or the caller wonders."""
        context = self.context
        if client is self.client and context is not None:
            context.assure(now)

    def released(self, transaction: Transaction) -> None:
        """The client transaction is over: its context need not be held on to."""
        if transaction is self.client:
            self.context = None

    def timed_out(self, transaction: Transaction, now: float) -> None:
        """Nothing was heard: the next address (RFC 3263 §4.3), or 408 (§16.8)."""
        context = self.context
        if transaction is self.client and context is not None:
            context.fail(self, 408, now)

    def transport_failed(self, transaction: Transaction, now: float) -> None:
        """As if it had answered 503 (§16.9), or 430 where a connection is gone (RFC 5626 §5.3)."""
        context = self.context
        if transaction is self.client and context is not None:
            context.fail(self, FLOW_FAILED if transaction.address.flow else 503, now)

    def fire(self, timer: int, now: float) -> None:
        """Timer C, or the patience after a CANCEL, is over."""
        context = self.context
        if self.state == FINAL or context is None:
            return
        if timer == SILENCE:
            if self.state <= CALLING and not self.written_off and now >= self.silent_at:
                context.fall_silent(self, now)
        elif timer == CANCEL_PATIENCE:
            context.give_up_on(self, now)
        elif now + 0.002 < self.timer_c_at:  # less would come to a timer of 0 s, again and again
            self.watch(context.worker, now)
        else:
            context.worker.counters.add(TIMER_C_FIRED, 1)
            context.worker.counters.add(TM_TIMEOUT_FINALRESPONSE_INV, 1)
            context.on_timer_c(self, now)

    def watch(self, worker: WorkerContext, now: float) -> None:
        """Look at timer C again when it may be over, and in 64*T1 at the latest.

        Timers are not cancelled, and a short call should not be remembered for the three minutes
        of timer C. Whole seconds keep the timer queues few.
        """
        left = float(int(self.timer_c_at - now + 0.999))
        layer = worker.layer
        if left > layer.transaction_timeout:
            left = layer.transaction_timeout
        layer.timers.start(now, left, self, TIMER_C)


def grouped(targets: list[Target]) -> list[list[Target]]:
    """Those of equal q together, the best group last; at most BRANCHES, those of the best q."""
    if len(targets) > BRANCHES:
        targets = sorted(targets, key=wanted, reverse=True)[:BRANCHES]
    groups: list[list[Target]] = []
    for target in sorted(targets, key=wanted):
        if groups and groups[-1][0].q == target.q:
            groups[-1].append(target)
        else:
            groups.append([target])
    return groups


def wanted(target: Target) -> int:
    """How much a target is wanted: its q."""
    return target.q


def rank(status: int) -> tuple[int, int]:
    """The order of choice, lowest first: 2xx, 6xx, then the lowest class; 503 and 408 last."""
    if status < 300:
        return (0, status)
    if status >= 600:
        return (1, status)
    if status in HELPFUL:
        return (status // 100 + 1, HELPFUL.index(status))
    if status in UNREACHED:
        return (5, 999)  # says only that nobody answered: any other 4xx says more
    if status == 503:
        return (6, 999)
    return (status // 100 + 1, status)


def best(statuses: Sequence[int]) -> int:
    """The index of the response to forward; the first among equals."""
    return min(range(len(statuses)), key=lambda index: rank(statuses[index]))


def merged_challenges(chosen: Message, others: Sequence[Message]) -> bytes:
    """Header lines with the challenges of the other 401s and 407s (§16.7 step 7)."""
    if chosen.status not in CHALLENGES:
        return b""
    lines: list[bytes] = []
    for response in others:
        if response is chosen or response.status not in CHALLENGES:
            continue
        for value in response.headers(WWW_AUTHENTICATE):
            lines.append(b"WWW-Authenticate: " + value + b"\r\n")
        for value in response.headers(PROXY_AUTHENTICATE):
            lines.append(b"Proxy-Authenticate: " + value + b"\r\n")
    return b"".join(lines)


def where_is(response: Message, target: Target, seen: Address) -> bytes:
    """Where whoever answers is in truth; nothing where its Contact says it."""
    value = response.header(CONTACT)
    if value is None or target.path or (not target.received and names_host(value, seen.host)):
        return b""
    return reached_at(contact_uri(value), target.uri if target.received else b"", seen)


def still_at(response: Message, target: Target, seen: Address) -> bytes:
    """Where a phone is that was called there, and in its answer names another port of its host.

    Its NAT has given it a new one in this call, and it does not know of it.
    """
    contact = target_of(response)
    if not contact or parse_uri(contact).host != seen.host or not is_at(target.uri, seen):
        return b""
    return b"" if is_at(contact, seen) else seen.reach


def is_at(uri: bytes, address: Address) -> bool:
    """Whether a URI names this address and port."""
    named = parse_uri(uri)
    return (named.host, named.port or SIP_PORT) == (address.host, address.port)


def set_aside(branch: Branch) -> None:
    """Let any other failure be better than this one, which is not for the caller."""
    branch.response = None
    branch.status = 503
