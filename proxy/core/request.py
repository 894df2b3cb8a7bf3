"""The server side of a request: its state and core handling (RFC 3261 §16.3, §18.2).

`Request` adds the policy API but no state, and `Server` runs the policy. A request that the policy
leaves without a response gets one here. A server transaction is created only when state is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from proxy.constants import CAPABILITIES, SIP_PORT, reason_phrase
from proxy.core import history
from proxy.core.branch import CHALLENGES, set_aside
from proxy.core.context import WorkerContext
from proxy.core.fork import Fork
from proxy.core.hooks import DialogObserver, topology_of
from proxy.core.loop_detection import has_looped
from proxy.core.next_hop.locate import known_hop, next_hop
from proxy.core.next_hop.route_names import after_names
from proxy.core.pending import Pending, rounded
from proxy.core.privacy import IDENTITY, is_trusted, may_withhold, withholds_identity
from proxy.core.reject_reasons import refusal
from proxy.core.relay import Relay
from proxy.core.reply import Reply, ReplyRewriter
from proxy.core.route import is_shown, prepare_routes
from proxy.core.runner import PolicyRunner
from proxy.core.targets import target_within
from proxy.dialog.rejection_sources import FAULT, OVERLOAD, REQUEST
from proxy.errors import BadMessage, BadUri, Dispatched, LocateError, Refused
from proxy.limits import bounds
from proxy.limits import counters as ids
from proxy.limits.counters import (
    LOOPS_DETECTED,
    SL_1XX_REPLIES,
    SL_SENT_REPLIES,
    TM_UAS_TRANSACTIONS,
    TOO_MANY_HOPS,
    TRANSACTIONS_REFUSED,
)
from proxy.registrar.lookup import Target
from proxy.sip.address import Address, address_of
from proxy.sip.header_ids import PROXY_REQUIRE, REPLACES, ROUTE
from proxy.sip.message import Message
from proxy.sip.patching import is_sent_by, response
from proxy.sip.scanner import stands_alone
from proxy.sip.uri import Uri
from proxy.transaction.layer import Transaction

if TYPE_CHECKING:
    from proxy.core.user import User
    from proxy.sip.sdp import Description

NOTHING = b""
TRYING = 0
TIME_OUT = 0  # timer IDs of an `Outcome`
KEEPING = 1
KEPT_AFTER = 1.0  # seconds; calls answered sooner are never stored
LOOKS = 15  # postponements of 100 Trying: after three seconds peers may consider us down
# leaves room for lines that the core and the policy add
RELAYED_HEADER_LINES = bounds.HEADER_LINES - 16


class Outcome(Pending):
    """The awaitable result of `relay()`; `status` is 0 until it has completed.

    `response` is the best failure response as received, or None if there was none.
    """

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Initialise the state; cheaper than calling the class."""
        self.promise()
        self.status = 0
        self.under_way = True
        self.response: Message | None = None
        self.context: Fork | None = None  # set if the relay has a timeout
        self.timeout = 0.0
        self.kept = NOTHING  # key of the stored request, for recovery by another worker

    def outcome(self) -> Outcome:
        """Return the outcome itself as the value of `await`."""
        return self

    def end(self, status: int) -> None:
        """Complete the outcome with `status` and remove the stored request."""
        context = self.context
        if self.kept and context is not None:
            for feature in context.worker.features.on_wait_ended:
                feature.on_wait_ended(self.kept)
        self.status = status
        self.context = None
        self.finish(None)

    def bound(self, context: Fork, timeout: float, now: float) -> None:
        """Start the relay's timeout and, for an initial INVITE, the timer that stores it."""
        self.context = context
        self.timeout = rounded(timeout)
        timers = context.worker.layer.timers
        timers.start(now, self.timeout, self, TIME_OUT)
        if context.invite and not context.within:
            timers.start(now, KEPT_AFTER, self, KEEPING)

    def fire(self, timer: int, now: float) -> None:
        """Handle the relay's timeout, or store a request that has been ringing for a while."""
        context = self.context
        if context is not None and timer == KEEPING:
            self.keep(context)
        elif context is not None:
            context.time_out(now)

    def keep(self, context: Fork) -> None:
        """Store the request, so that another worker can rerun the policy after a crash (R20)."""
        worker, relay = context.worker, context.relay
        if self.waiter is not None:
            until = worker.wall + int(self.timeout)
            for feature in worker.features.on_long_wait:
                self.kept = feature.on_long_wait(relay, until) or self.kept


def new_fork(relay: Relay) -> Fork:
    """Create the fork for a request; a feature may substitute its own subclass."""
    for feature in relay.worker.features.create_fork:
        fork: Fork | None = feature.create_fork(relay)
        if fork is not None:
            return fork
    return Fork.__new__(Fork)


def usual_target(relay: Relay, own_route: bool) -> Target:
    """Return the default target (Route or Request-URI), applying in-dialog identity privacy."""
    target = target_within(relay)
    for feature in relay.worker.features.on_default_target:
        feature.on_default_target(relay, target, own_route)
    if may_withhold(relay.message) and len(relay.message.to_tag) > 0:
        withhold(relay, target)
    return target


class ServerRequest(PolicyRunner):
    """A new request with its running policy and its response and forwarding state."""

    def __init__(
        self, worker: WorkerContext, message: Message, source: Address, listener: int
    ) -> None:
        self.begin(worker, message, source, listener)

    def begin(
        self, worker: WorkerContext, message: Message, source: Address, listener: int
    ) -> None:
        """Initialise the state; cheaper than calling the class."""
        self.serve(worker)
        self.message = message
        self.source = source
        self.listener = listener
        self.relaying = Relay.__new__(Relay)
        self.relaying.begin(worker, message, source, listener)
        self.method = message.method
        self.policy: Callable[[Any], Coroutine[Any, Any, None]] | None = None
        self.server: Transaction | None = None
        self.context: Fork | None = None
        self.answered = 0  # the final status sent upstream, 0 if none yet
        self.dropped = False
        self.elsewhere = False  # handed over to another worker or node
        self.cancelled = False
        self.waiting = False  # the response is sent after a database write, without the policy
        self.own_route = False
        self.from_home = False  # another node of the cluster has already run the policy
        # read by nearly every policy; slots.pyx makes these fast
        self.last_hop = message.max_forwards == 0
        self.in_dialog = len(message.to_tag) > 0
        self.outcome: Outcome | None = None
        self.tried = 0  # number of branches before the latest `relay()`
        self.unplaced = 0  # status to send if the policy does nothing else, e.g. no gateway
        self.refuser = NOTHING  # the last check that denied the request, for the CDR
        self.forwarder: User | None = None  # the user who redirected or transferred the call
        self.been: list[bytes] | None = None  # AoRs already tried while following redirects
        # created on first use
        self._uri: Uri | None = None
        self._values: dict[Any, Any] | None = None
        self._description: Description | None = None

    # -- running the policy ---------------------------------------------------------------------

    def run(self, policy: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        """Preprocess the Route and run the policy for the request."""
        self.policy = policy
        message = self.message
        if (
            message.has(ROUTE)
            or self.in_dialog
            or message.has(REPLACES)
            or is_shown(message.request_uri)
        ):
            self.prepare()
            if self.in_dialog:
                for feature in self.worker.features.on_in_dialog_request:
                    policy = feature.on_in_dialog_request(self.relaying, policy)
            if not self.own_route and len(self.relaying.routes()) > 0:
                policy = partial(after_names, policy)
        for feature in self.worker.features.on_request:
            handler = feature.on_request(self, policy)
            if handler is None:
                return
            policy = handler
        self.start(policy)

    def may_await(self, pending: Pending) -> bool:
        """Return True if `pending` is going to complete and has no other waiter."""
        if isinstance(pending, Outcome) and pending is not self.outcome:
            return False
        return pending.under_way and pending.waiter is None

    def can_wait(self) -> bool:
        """Ensure a transaction before the policy suspends; False if rejected or handed over."""
        return self.server is not None or self.answered > 0 or self.dropped or self.hold()

    def refused(self, error: BadMessage) -> None:
        """Reply with the status of a BadMessage that the policy raised."""
        if isinstance(error, BadUri):
            self.worker.counters.add(ids.BAD_URIS_RCVD, 1)
        headers = error.headers if isinstance(error, Refused) else b""
        self.fail(error.status, error.reason, headers)

    def fail(self, status: int, reason: str, headers: bytes = b"") -> None:
        """Send an error response on behalf of a failed policy, and end any fork."""
        self.refuser = FAULT if not reason else OVERLOAD if status == 503 else REQUEST
        self.answer(status, reason.encode() or reason_phrase(status), headers, b"")
        calls = self.worker.features.dialogs
        if self.context is not None:
            self.end_fork(self.context, status)
        elif calls is not None:
            calls.on_rejected(self.relaying, status)

    def mistaken(self, error: BaseException) -> None:
        """Log an exception in the policy and reply 500."""
        PolicyRunner.mistaken(self, error)
        self.fail(500, "")

    def cause(self) -> bytes:
        """Return an ID for the request that is the same for its retransmissions."""
        message = self.message
        return b"%b %b %d" % (message.call_id, message.from_tag, message.cseq)

    def concerned(self) -> dict[str, object]:
        """Return the Call-ID and method as context fields for log lines."""
        return {"call_id": self.message.call_id, "method": self.method}

    # -- before forwarding ----------------------------------------------------------------------

    def redirect(self, uri: bytes) -> None:
        """Change the Request-URI, for both forwarding and the policy."""
        self.relaying.redirect(uri)
        self._uri = None

    def prepare(self) -> None:
        """Remove our own Route entries (§16.4) and undo topology hiding."""
        relay = self.relaying
        self.own_route = prepare_routes(relay)
        if not self.own_route and self.uncover():
            self.own_route = prepare_routes(relay)
        if self.own_route:
            if relay.tokens:
                relay.show_names()
            # This NOTIFY may create the subscription's dialog (RFC 6665 §4.3).
            if self.method == "NOTIFY" and not relay.did:
                relay.record_route = True
        else:
            for feature in self.worker.features.on_foreign_route:
                feature.on_foreign_route(self)

    def uncover(self) -> bool:
        """Undo topology hiding for a request to a masked Contact; return True if it was one."""
        found = topology_of(self.worker).restore_request(self.message)
        if found is None:
            return False
        self.message, hidden = found
        relay = self.relaying
        # A transfer's INVITE already has its Via and dialog record.
        kept = relay.top_via, relay.origin, relay.record_route, relay.did, relay.dialog
        if hidden is None:
            hidden = relay.hiding
        relay.begin(self.worker, self.message, self.source, self.listener)
        relay.top_via, relay.origin, relay.record_route, relay.did, relay.dialog = kept
        relay.hiding = hidden
        return True

    def passes(self) -> bool:
        """Return True if Max-Forwards and loop detection allow forwarding; sends no response."""
        return self.message.max_forwards != 0 and not has_looped(self.relaying, self.source)

    def may_be_relayed(self) -> bool:
        """Check Max-Forwards, loops, Proxy-Require and size (§16.3); else reject, returning
        False.
        """
        message = self.message
        self.refuser = REQUEST
        if message.max_forwards == 0:
            self.refuse(483)
        elif has_looped(self.relaying, self.source):
            self.worker.counters.add(LOOPS_DETECTED, 1)
            self.refuse(482)
        elif message.has(PROXY_REQUIRE) and (unknown := self.relaying.unsupported()):
            self.refuse(420, b"Unsupported: " + unknown + b"\r\n")
        elif message.header_count > RELAYED_HEADER_LINES:
            self.refuse(513)
        else:
            self.refuser = NOTHING
            return True
        return False

    def hold(self) -> bool:
        """Create the server transaction, which absorbs retransmissions; return True if it exists.

        If the transaction table is full, the request gets 503. A so far stateless request may be on
        a worker that does not own its Call-ID (R3); it is then handed to the owner, which starts
        over, and is dropped here.
        """
        if self.server is not None:
            return True
        if stands_alone(self.message.data) and self.handed_over():
            return False
        worker = self.worker
        layer = worker.layer
        if layer.crowded():
            worker.counters.add(TRANSACTIONS_REFUSED, 1)
            self.turn_away(503)
            return False
        self.relaying.fix_via()
        self.server = layer.serve(self.message, self.reply_address(), self.listener, self)
        worker.counters.add(TM_UAS_TRANSACTIONS, 1)
        if self.relaying.invite:
            if worker.trying_after > 0:
                layer.timers.start(worker.now, worker.trying_after, self, TRYING)
            else:
                self.answer(100, b"Trying", b"", b"")
        return True

    def handed_over(self) -> bool:
        """Hand the request to the worker that owns its Call-ID; False if that is this worker."""
        hand_over = self.worker.hand_over
        if hand_over is None:
            return False
        self.elsewhere = hand_over(self.listener, self.source.sockaddr, self.message.data)
        self.dropped = self.elsewhere
        return self.elsewhere

    # -- forwarding -----------------------------------------------------------------------------

    def forward(
        self,
        targets: list[Target] | None,
        timeout: float | None,
        silence: float | None,
        ring_on: bool = False,
    ) -> Outcome:
        """Forward the request to `targets` or, with None, along its Route or Request-URI.

        With `ring_on`, a 6xx does not cancel the other branches.
        """
        self.take_turn()
        outcome = self.outcome
        if outcome is None or outcome.status:
            outcome = self.outcome = Outcome.__new__(Outcome)
            outcome.begin()
        if self.cancelled:
            self.refuse(487)
        for feature in self.worker.features.before_relay:
            feature.before_relay(self, targets)
        if self.answered or self.dropped or not self.may_be_relayed() or not self.hold():
            if self.elsewhere:
                raise Dispatched
            outcome.end(self.answered or 500)
            return outcome
        if not (self.fork() if self.context is None else self.go_on()):
            outcome.end(self.answered)
            return outcome
        context, now = self.context, self.worker.now
        assert context is not None
        if context.rewriter is None:
            context.rewriter = self.reply_rewriter()
        if timeout is None and self.worker.answer_time > 0 and self.relaying.invite:
            timeout = self.worker.answer_time
        if timeout is not None:
            outcome.bound(context, timeout, now)
        context.silence = 0.0 if silence is None else silence
        context.rings_on = ring_on
        if targets is None:
            context.start_one(usual_target(self.relaying, self.own_route), now)
        elif len(targets) == 1:
            context.start_one(targets[0], now)
        elif targets:
            context.start(targets, now)
        elif not context.open:
            self.refuse(480)
            outcome.end(480)
        return outcome

    def fork(self) -> bool:
        """Create the request's `Fork`; return False if dialog tracking rejects the request."""
        worker, relay = self.worker, self.relaying
        calls = worker.features.dialogs
        if calls is not None and not self.from_home and not self.is_admitted(calls):
            return False
        if self.own_route and relay.dialog is None:
            relay.tell_new_address()
        assert self.server is not None
        context = self.context = new_fork(relay)
        context.begin(self, worker, relay, self.server)
        # only the responses to INVITE, UPDATE and BYE change a dialog
        if relay.dialog is not None and (relay.invite or self.method in ("BYE", "UPDATE")):
            context.calls = calls
        return True

    def go_on(self) -> bool:
        """Prepare the existing fork for another `relay()`; return False if the call is rejected.

        The policy's new changes are applied to the dialog, and earlier 3xx responses are no longer
        forwarded.
        """
        context, relay, calls = self.context, self.relaying, self.worker.features.dialogs
        assert context is not None
        if not context.open:  # otherwise this relay joins the running one
            self.tried = len(context.branches)
            context.reason = b""  # the Reason for cancelling the earlier branches
            for branch in context.branches:
                if 300 <= branch.status < 400:
                    set_aside(branch)
        if calls is None or not relay.invite or self.from_home or self.in_dialog:
            return True
        if not self.is_admitted(calls):
            return False
        if relay.dialog is not None:
            context.calls = calls
        return True

    def is_admitted(self, calls: DialogObserver) -> bool:
        """Pass the request to dialog tracking; reply and return False if that rejects it."""
        status = calls.before_forward(self.relaying)
        if status:
            self.turn_away(status)
        return status == 0

    def reply_rewriter(self) -> ReplyRewriter | None:
        """Return the rewriter for this request's responses, or None if none is needed."""
        worker, relay = self.worker, self.relaying
        if worker.on_reply is None:
            changes = relay.originals or relay.hides_path
            return ReplyRewriter(relay, worker.identity, None) if changes else None
        return ReplyRewriter(relay, worker.identity, self.show_reply)

    def show_reply(self, reply: Reply) -> bool:
        """Call the policy's `on_reply` for a response; return False if it raised."""
        handler = self.worker.on_reply
        if handler is None:  # removed by a reload
            return True
        try:
            handler(self, reply)
        except BaseException as error:  # noqa: BLE001 - as in step
            self.report_mistake(error)
            return False
        return True

    def cancel(self, reason: bytes, now: float) -> None:
        """Handle a CANCEL for this INVITE (§9.2, §16.10); `reason` has Reason lines to pass on."""
        self.cancelled = True
        dialog = self.relaying.dialog
        if dialog is not None:
            dialog.cancelled = True
        context = self.context
        if context is not None:
            context.cancel(reason, now)
            if context.open == 0 and not context.final_status and not self.answered:
                self.refuse(487)  # no branch is open, and the policy awaits something else
                self.end_fork(context, 487)
        elif not self.answered:
            self.refuse(487)

    def ended(self) -> None:
        """Make sure that the request gets a final response after the policy has returned."""
        context = self.context
        self.outcome = None
        if context is None:
            if self.dropped and self.server is not None:
                self.worker.layer.abandon(self.server)
            elif self.unplaced and not self.answered and not self.dropped:
                self.turn_away(self.unplaced)
            elif not self.answered and not self.dropped and not self.waiting:
                self.worker.log.warning("policy gave no answer", method=self.method)
                self.refuse(500)
            calls = self.worker.features.dialogs
            if calls is not None:
                calls.on_rejected(self.relaying, self.answered)
        elif self.answered:
            self.end_fork(context, self.answered)
        elif self.dropped:
            self.end_fork(context, 500)
            if self.server is not None:
                self.worker.layer.abandon(self.server)
        elif context.open == 0 and not context.final_status:
            self.pass_on(context)

    def end_fork(self, context: Fork, status: int) -> None:
        """Cancel the fork's branches because the request was replied to locally or dropped."""
        if self.relaying.dialog is not None and not self.in_dialog:
            # the dialog may have been created after the fork
            context.calls = self.worker.features.dialogs
        context.end(status, self.worker.now)

    def let_go(self) -> None:
        """Abandon the server transaction after the policy run was dispatched elsewhere."""
        if self.server is not None and self.context is None:
            self.dropped = True
            self.worker.layer.abandon(self.server)

    def settled(self, context: Fork, now: float) -> None:
        """Handle a failed fork: resume a waiting policy, else forward the best failure."""
        for feature in self.worker.features.on_fork_failed:
            if feature.on_fork_failed(self, context, now):
                return
        outcome = self.outcome
        waited_for = outcome is not None and self.awaited is outcome
        if outcome is not None:
            tried = self.tried
            outcome.response = context.chosen(tried).response if context.branches else None
            outcome.end(context.best_status(tried) if context.branches else 500)
        if not waited_for and self.coroutine is None:
            self.pass_on(context)

    def pass_on(self, context: Fork) -> None:
        """Forward the fork's best failure upstream, and record it in the CDR or history."""
        if not self.in_dialog and self.relaying.dialog is None:
            history.failed(self)
        elif not self.in_dialog:
            # the dialog may have been created after the fork
            context.calls = self.worker.features.dialogs
        context.forward_best(self.worker.now)

    def succeeded(self, context: Fork, now: float) -> None:
        """Complete the outcome after the fork has forwarded its first 2xx."""
        self.answered = context.final_status
        self.context = None  # the fork stays alive for 2xx retransmissions
        if context.calls is None and self.relaying.dialog is not None and not self.in_dialog:
            # A dialog created while the call was ringing would never see the call end.
            self.relaying.dialog.failed(self.answered)
        for feature in self.worker.features.on_fork_succeeded:
            feature.on_fork_succeeded(self.relaying)
        outcome = self.outcome
        if outcome is not None:
            outcome.end(context.final_status)

    def left(self) -> None:
        """Stop the policy and the relay, because another node has taken over the call."""
        self.dropped = self.elsewhere = True
        self.coroutine = self.awaited = self.context = None
        outcome = self.outcome
        if outcome is not None:
            outcome.context = outcome.waiter = None

    # -- responses ------------------------------------------------------------------------------

    def fire(self, timer: int, now: float) -> None:
        """Send 100 Trying for an INVITE after 200 ms (§17.2.1), but only once it is forwarded.

        Until then the caller keeps retransmitting, so another worker gets the INVITE if this one
        crashes (R20).
        """
        server = self.server
        if server is None or server.datagram or self.answered or self.dropped:
            return
        if timer < LOOKS and self.is_here_alone():
            worker = self.worker
            if timer == TRYING and worker.tell_nodes is not None:
                worker.tell_nodes(self.message.data)
            worker.layer.timers.start(now, worker.trying_after, self, timer + 1)
        else:
            self.answer(100, b"Trying", b"", b"")

    def is_here_alone(self) -> bool:
        """Return True while no branch is sent or stored, so a crash would lose the request."""
        context = self.context
        if context is not None:
            for branch in context.branches:
                # a branch that waits for a push has stored the request
                if branch.client is not None or branch.target.sleeper is not None:
                    return False
        return True

    def reply_address(self) -> Address:
        """Return the address for responses, always on the source host (§18.2.2, RFC 3581 §4).

        Via's port is used only if Via's host is the source. Some old phones send from one port and
        listen on another, but a phone behind NAT knows neither public value.
        """
        port = self.message.sent_by_port() or SIP_PORT
        if port == self.source.port or self.message.wants_rport() or self.source.transport:
            return self.source
        if not is_sent_by(self.message, self.source):
            return self.source
        return address_of(self.source.host, port)

    def answer(self, status: int, reason: bytes, headers: bytes, body: bytes) -> None:
        """Send a response to the request; a second final response is ignored."""
        if self.answered or self.dropped:
            return
        worker = self.worker
        if status == 200 and self.method == "OPTIONS":
            headers += lines_missing(headers)
        tag = worker.signer.own_tag(self.message) if status > 100 else b""
        via = self.relaying.top_via or None
        source = self.source if via is None else None
        datagram = response(self.message, status, reason, tag, headers, body, via, False, source)
        if self.relaying.hiding is not None:
            datagram = topology_of(worker).rewrite_local_response(self.relaying, datagram)
        if status >= 200:
            self.answered = status
            if status == 483:
                worker.counters.add(TOO_MANY_HOPS, 1)
            elif status == 403 and not self.in_dialog:
                self.tell_refused(reason)
            if status >= 300 and not self.in_dialog:
                self.explain(status, reason)
        if self.server is not None:
            self.server.respond(status, datagram, worker.now)
            return
        worker.layer.send(datagram, self.reply_address(), self.listener)
        worker.counters.add(SL_SENT_REPLIES, 1)
        worker.counters.add(SL_1XX_REPLIES + status // 100 - 1, 1)

    def explain(self, status: int, reason: bytes) -> None:
        """Record in the CDR or history which check or policy rejected the request.

        A digest challenge does not count as a rejection.
        """
        context, dialog = self.context, self.relaying.dialog
        if self.cancelled or (not self.refuser and status in CHALLENGES):
            return
        branch = None if context is None or not context.branches else context.chosen(self.tried)
        told = refusal(self.relaying, branch, self.refuser, status, reason)
        if dialog is None:
            history.refused(self, told, status)
        else:
            dialog.told = told

    def tell_refused(self, reason: bytes) -> None:
        """Log a warning for a request that was rejected with 403."""
        self.worker.log.warning(
            "request refused",
            source=self.source.host,
            reason=reason,
            method=self.method,
            user=self.message.from_uri,
        )

    def refuse(self, status: int, headers: bytes = b"") -> None:
        """Send a final response with the standard reason phrase."""
        self.answer(status, reason_phrase(status), headers, b"")

    def turn_away(self, status: int) -> None:
        """Reject the request for lack of capacity; a 503 gets Retry-After."""
        self.refuser = self.refuser or OVERLOAD
        self.refuse(status, b"Retry-After: 5\r\n" if status == 503 else b"")


def lines_missing(headers: bytes) -> bytes:
    """Return the capability headers for a 200 to OPTIONS (RFC 3261 §11.2) not in `headers`."""
    if not headers:
        return CAPABILITIES
    given = {line.partition(b":")[0].strip().lower() for line in headers.split(b"\r\n")}
    lines = CAPABILITIES.splitlines(keepends=True)
    return b"".join(line for line in lines if line.partition(b":")[0].lower() not in given)


def withhold(relay: Relay, target: Target) -> None:
    """Remove a withheld identity from an in-dialog request to an untrusted next hop."""
    if not withholds_identity(relay.message, relay.changes):
        return
    worker = relay.worker
    try:
        address = known_hop(next_hop(relay.next_hop(target), worker.identity.transports))
    except (BadMessage, LocateError):
        return
    if address is None or not is_trusted(worker, address):
        for name in IDENTITY:
            relay.amended().remove(name)
