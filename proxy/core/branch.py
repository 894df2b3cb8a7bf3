"""Branches of a forwarded request: their state, grouping by q, and best-response selection.

See RFC 3261 §16.6 and §16.7. `Fork` starts and controls the branches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from proxy.constants import SIP_PORT
from proxy.core.branch_states import (
    CALLING,
    CANCEL_TIMEOUT_TIMER_ID,
    FINAL_RESPONSE_RECEIVED,
    RESOLVING_DNS,
    RESPONSE_TIMEOUT_TIMER_ID,
    TIMER_C,
)
from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.next_hop.locate import NextHopResult
from proxy.core.reply import ReplyRewriter
from proxy.dialog.legs.nat import nat_address_for_contact
from proxy.dialog.legs.route_set import remote_target
from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_BRANCHES
from proxy.limits.counters import INVITE_RING_TIMEOUTS, TIMER_C_FIRED
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT, PROXY_AUTHENTICATE, WWW_AUTHENTICATE
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri, uri_has_host
from proxy.tracing.failed_calls import FailedCallRecorder
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.states import TransactionState

# Preferred 4xx responses: they tell the caller how to resubmit (§16.7 step 6).
_PREFERRED_4XX_STATUSES = (401, 407, 415, 420, 484)
CHALLENGE_STATUSES = (401, 407)
STATUS_FLOW_FAILED = 430  # RFC 5626 §11.6
DEFAULT_FAILOVER_STATUSES = frozenset({408, 500, 502, 503, 504})  # of a gateway or a fixed contact
_UNREACHABLE_STATUSES = (408, STATUS_FLOW_FAILED)
_HIGHEST_Q = 1_000  # in thousandths; a target has it by default


class BranchEventHandler:
    """The interface through which a branch reports its events to the fork that it belongs to.

    It also declares the state that all branches share. `Fork` is the implementation.
    """

    worker: WorkerContext
    forwarding: ForwardingState
    final_status: int  # the final status sent upstream, 0 if none yet
    cancelled: bool
    status_not_counted_as_ringing: int  # an 18x status that does not count as ringing, 0 for none
    original_cseq: int  # the original CSeq if the request was forwarded with another, else 0
    dialog_key: bytes  # key of the tracked dialog, set after the first 2xx
    dialog_id: bytes
    answered_tag: bytes  # set when a gateway answers, in case it answers a second time
    response_rewriter: ReplyRewriter | None  # optional rewriter for forwarded responses
    group: Any  # the `ForkGroup` while the INVITE has parallel forwards, and otherwise None
    forwarding_attempt_number: int  # counts the `relay()` calls that have used this fork
    final_response_deadline_ms: int  # wall-clock time at which the latest `relay()` times out; 0 for never

    def on_branch_response(self, branch: Branch, message: Message, now: float) -> None:
        """Handle a response received on a branch.

        Raise BadMessage, without changing any state, if the response has no Via left once this
        server's is removed.
        """

    def intercept_late_answer(self, branch: Branch, message: Message, now: float) -> bool:
        """Hang up a gateway whose 2xx no live call can take. Return False if the 2xx is to be forwarded."""
        return False

    def on_unusable_response(self, branch: Branch, message: Message, error: BadMessage, now: float) -> None:
        """Handle a response that cannot be forwarded upstream, for example because it has no Via
        below this server's.
        """

    def on_branch_resolved(self, branch: Branch, dns_result: NextHopResult) -> None:
        """Handle the result of a branch's DNS lookup."""

    def on_branch_response_overdue(self, now: float) -> None:
        """Handle a branch whose request has had no response for some time. This is not a timeout:
        the branch keeps waiting.
        """

    def on_branch_failed(self, branch: Branch, status: int, now: float) -> None:
        """Handle a branch's transaction timeout or transport error."""

    def on_response_timeout(self, branch: Branch, now: float) -> None:
        """Handle a branch that got no response within its response timeout."""

    def abandon_branch(self, branch: Branch, now: float) -> None:
        """Stop waiting for a branch that sent no final response after it was cancelled."""

    def on_timer_c(self, branch: Branch, now: float) -> None:
        """Handle the expiry of timer C on a branch."""


class Branch(TransactionUser):
    """One branch of a fork: a target, its resolved addresses and the client transaction."""

    def init_branch(self, fork: BranchEventHandler, target: Target, max_breadth: int) -> None:
        """Initialise a new branch of `fork` that goes to `target`. This method replaces `__init__`,
        whose arguments are slower to pass in compiled code.
        """
        self.target = target
        self.status = 0
        self.outgoing_cseq = 0  # the outgoing CSeq if it differs from the incoming one, else 0
        self.response: Message | None = None  # the failure response, kept until the best is chosen
        self.forwarded_response = b""  # the response as it will be forwarded upstream
        self.responder_address = b""  # the responder's real address if its Contact is not reachable
        # header edits that pass `responder_address` on to the caller
        self.response_header_edits: tuple[tuple[int, bytes | None], ...] = ()
        self.has_provisional_response = False
        self.is_gateway = False  # set by dialog tracking, for an initial INVITE
        self.ringing_since = 0.0  # time of the first 18x that counts as ringing
        self.fork: BranchEventHandler | None = fork
        self.max_breadth = max_breadth
        self.state = RESOLVING_DNS
        self.client_transaction: Transaction | None = None
        self.is_cancel_pending = False
        self.is_failover_stopped = False  # no further address or flow is tried
        self.is_timed_out = False  # timed out: no longer counted as open
        self.timer_c_deadline = 0.0
        self.response_deadline = 0.0  # deadline for the first response
        # the destination if no DNS lookup was needed
        self.address_without_dns_lookup: Address | None = None
        self.resolved_addresses: tuple[Address, ...] = ()
        self.resolved_address_index = 0
        # What another worker needs to continue the branch after a takeover:
        self.forwarding_attempt_number = fork.forwarding_attempt_number
        self.final_response_deadline_ms = fork.final_response_deadline_ms
        self.via_branch = b""  # this and the next three are set when the request is sent
        self.destination: Address | None = None
        self.listener = 0
        self.sent_at_ms = 0
        self.failure_status = 0  # as received, whereas `status` and `response` may be replaced
        self.failure_response = b""
        # for a branch that another worker has sent: called instead of sending the request again
        self.callback_instead_of_resending: Callable[[Branch, float], None] | None = None

    def note_provisional_response(self, status: int, now: float) -> int:
        """Record that the branch has received a provisional response; return `status` unchanged.

        The first 18x also sets `ringing_since`, unless the fork does not count that status code as
        ringing.
        """
        self.has_provisional_response = True
        fork = self.fork
        if self.ringing_since == 0 and 180 <= status < 190 and fork is not None:
            self.ringing_since = 0.0 if status == fork.status_not_counted_as_ringing else now
        return status

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Pass a response to the fork that this branch belongs to. A response from an earlier
        address is ignored here if the branch has failed over to another one.
        """
        fork = self.fork
        if client is not self.client_transaction or fork is None:
            return
        try:
            if fork.group is not None and (response := fork.group.filter_response(fork, response)) is None:
                return
            if not (
                self.is_gateway and 200 <= response.status < 300 and fork.intercept_late_answer(self, response, now)
            ):
                fork.on_branch_response(self, response, now)
        except BadMessage as error:
            fork.on_unusable_response(self, response, error, now)

    def on_invite_rejected(self, client: Transaction, response: Message) -> None:
        """Note the branch's failure response for the ladder diagram."""
        self.note_message(client, response.data, False)

    def note_message(self, client: Transaction, data: bytes, is_sent: bool) -> None:
        """Note an initial INVITE and its CANCEL or failure response, in case the call fails."""
        fork = self.fork
        if fork is None or fork.forwarding is None or fork.forwarding.message.to_tag:
            return
        recorder = fork.worker.features.get(FailedCallRecorder)
        if recorder is None:
            return
        call_id, remote = fork.forwarding.message.call_id, client.address.hostport
        message = fork.worker.wall_ms, client.listener, remote, is_sent, data
        if fork.final_status:
            recorder.note_late(call_id, message)
        else:
            recorder.note(call_id, (self.sent_at_ms, client.listener, remote, True, client.datagram))
            recorder.note(call_id, message)

    def on_resolved(self, dns_result: NextHopResult) -> None:
        """Pass the result of the DNS lookup for this branch's target to the fork."""
        fork = self.fork  # local reference: the call below may release it
        if fork is not None and self.state == RESOLVING_DNS:
            fork.on_branch_resolved(self, dns_result)

    def on_response_overdue(self, client_transaction: Transaction, now: float) -> None:
        """Notify the fork that the client transaction still has no response."""
        fork = self.fork
        if client_transaction is self.client_transaction and fork is not None:
            fork.on_branch_response_overdue(now)

    def on_transaction_released(self, transaction: Transaction) -> None:
        """Clear this branch's reference to its `Fork` when its client transaction is removed,
        because no more responses can arrive.
        """
        if transaction is self.client_transaction:
            self.fork = None

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        """Tell the fork that the branch's client transaction has timed out.

        The fork tries the next address (RFC 3263 §4.3), or else treats the branch as a 408 (RFC
        3261 §16.8).
        """
        fork = self.fork
        if transaction is self.client_transaction and fork is not None:
            fork.on_branch_failed(self, 408, now)

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        """Treat a transport error as 503 (RFC 3261 §16.9), or as 430 for a closed flow (RFC 5626 §5.3)."""
        fork = self.fork
        if transaction is self.client_transaction and fork is not None:
            fork.on_branch_failed(self, STATUS_FLOW_FAILED if transaction.address.flow else 503, now)

    def on_timer(self, timer: int, now: float) -> None:
        """Handle the expiry of one of the branch's timers: the wait for a first response, the wait
        for a final response after CANCEL, or timer C (RFC 3261 §16.8).
        """
        fork = self.fork
        if self.state == FINAL_RESPONSE_RECEIVED or fork is None:
            return
        if timer == RESPONSE_TIMEOUT_TIMER_ID:
            if self.state <= CALLING and not self.is_timed_out and now >= self.response_deadline:
                fork.on_response_timeout(self, now)
        elif timer == CANCEL_TIMEOUT_TIMER_ID:
            fork.abandon_branch(self, now)
        # with less than 2 ms left, a 0 s timer would be restarted repeatedly
        elif now + 0.002 < self.timer_c_deadline:
            self.schedule_timer_c(fork.worker, now)
        else:
            fork.worker.counters.add(TIMER_C_FIRED, 1)
            fork.worker.counters.add(INVITE_RING_TIMEOUTS, 1)
            fork.on_timer_c(self, now)

    def stop_retransmissions(self, worker: WorkerContext) -> None:
        """Stop sending an INVITE that is cancelled before any response. A copy after its CANCEL would ring for ever."""
        client, layer = self.client_transaction, worker.transaction_layer
        if client is not None and client.state == TransactionState.CALLING:
            client.state = TransactionState.PROCEEDING
            layer.timers.start(worker.now, layer.transaction_timeout_s, self, CANCEL_TIMEOUT_TIMER_ID)

    def schedule_timer_c(self, worker: WorkerContext, now: float) -> None:
        """Schedule the next check of timer C, at most 64*T1 ahead.

        Timers cannot be cancelled. A single timer for the full three minutes of timer C would
        therefore keep even a short call in memory that long. The delay is rounded up to whole
        seconds, because each distinct duration needs its own timer queue.
        """
        remaining_s = float(int(self.timer_c_deadline - now + 0.999))
        layer = worker.transaction_layer
        if remaining_s > layer.transaction_timeout_s:
            remaining_s = layer.transaction_timeout_s
        layer.timers.start(now, remaining_s, self, TIMER_C)


def group_by_q(targets: list[Target]) -> list[list[Target]]:
    """Group targets by q value for serial forking.

    The groups are in ascending order of q, so that `pop()` gives the next group to try. If there
    are more than `MAX_BRANCHES` targets, those with the lowest q are omitted. A forward without a q of
    its own joins the first group, because many phones register with a q below 1.
    """
    if len(targets) > MAX_BRANCHES:
        targets = sorted(targets, key=_target_q, reverse=True)[:MAX_BRANCHES]
    groups: list[list[Target]] = []
    for target in sorted(targets, key=_target_q):
        if groups and (groups[-1][0].q == target.q or _joins_first_group(target, groups[-1])):
            groups[-1].append(target)
        else:
            groups.append([target])
    return groups


def _joins_first_group(target: Target, group: list[Target]) -> bool:
    return target.forward is not None and target.q == _HIGHEST_Q and group[0].forward is None


def _target_q(target: Target) -> int:
    """Return a target's sort key: by its q value, and a forward after the others."""
    return 2 * target.q + (0 if target.forward is None else 1)


def _response_rank(status: int) -> tuple[int, int]:
    """Return the sort key that selects the best response of a fork; lower is better.

    2xx comes first, then 6xx, then the other classes in ascending order. 408 and 503 come last
    within their class.
    """
    if status < 300:
        return (0, status)
    if status >= 600:
        return (1, status)
    if status in _PREFERRED_4XX_STATUSES:
        return (status // 100 + 1, _PREFERRED_4XX_STATUSES.index(status))
    if status in _UNREACHABLE_STATUSES:
        return (5, 999)  # only a timeout: any other 4xx is more informative
    if status == 503:
        return (6, 999)
    return (status // 100 + 1, status)


def best_response_index(statuses: Sequence[int]) -> int:
    """Return the index of the best status to forward; the first one wins a tie."""
    return min(range(len(statuses)), key=lambda index: _response_rank(statuses[index]))


def merge_challenge_headers(best_response: Message, other_responses: Sequence[Message]) -> bytes:
    """Return the extra challenge header lines to add to the 401 or 407 that goes upstream.

    They are collected from the 401 and 407 responses of the other branches (RFC 3261 §16.7 step 7).
    """
    if best_response.status not in CHALLENGE_STATUSES:
        return b""
    lines: list[bytes] = []
    for response in other_responses:
        if response is best_response or response.status not in CHALLENGE_STATUSES:
            continue
        for value in response.headers(WWW_AUTHENTICATE):
            lines.append(b"WWW-Authenticate: " + value + b"\r\n")
        for value in response.headers(PROXY_AUTHENTICATE):
            lines.append(b"Proxy-Authenticate: " + value + b"\r\n")
    return b"".join(lines)


def responder_nat_address(response: Message, target: Target, destination: Address) -> bytes:
    """Return the real (NAT) address of the user agent that sent a response.

    `destination` is the address that the request was sent to. The result is empty if the Contact of
    the response is reachable as it is.
    """
    value = response.header(CONTACT)
    if value is None or target.path or (not target.received and uri_has_host(value, destination.host)):
        return b""
    return nat_address_for_contact(contact_uri(value), target.uri if target.received else b"", destination)


def address_after_nat_rebinding(response: Message, target: Target, destination: Address) -> bytes:
    """Return the callee's real address if its NAT has changed the public port; otherwise b"".

    The phone does not know about such a change, so the Contact of its response has the right host
    but the wrong port. The real address is then `destination`, to which the request was sent. It is
    returned as URI text.
    """
    contact = remote_target(response)
    if not contact or parse_uri(contact).host != destination.host or not _uri_matches_address(target.uri, destination):
        return b""
    return b"" if _uri_matches_address(contact, destination) else destination.hostport_with_uri_params


def _uri_matches_address(uri: bytes, address: Address) -> bool:
    """Return True if a URI's host and port equal `address`."""
    parsed_uri = parse_uri(uri)
    return (parsed_uri.host, parsed_uri.port or SIP_PORT) == (address.host, address.port)


def replace_response_with_503(branch: Branch) -> None:
    """Replace a branch's 401, 407 or 3xx with a local 503, so that it never reaches the caller."""
    branch.response = None
    branch.status = 503


def find_responder_address(branch: Branch) -> Address | None:
    """Return the address of the party that responds on a branch; None if it is unknown, or a phone behind a proxy."""
    client, target = branch.client_transaction, branch.target
    return None if client is None or (target.aor and target.path) else client.address
