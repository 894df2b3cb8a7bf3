"""The response context of a forwarded request (RFC 3261 §16.7): its branches and responses.

Targets with equal q are forked in parallel, and groups of descending q serially. Every 1xx and 2xx
is forwarded upstream at once. The best failure is forwarded when all branches are final and the
request's policy takes no other action.
"""

from __future__ import annotations

from typing import cast

from proxy.constants import reason_phrase
from proxy.core.branch import (
    FLOW_FAILED,
    Branch,
    BranchUser,
    best,
    grouped,
    merged_challenges,
    still_at,
    where_is,
)
from proxy.core.branch_states import (
    CALLING,
    CANCEL_PATIENCE,
    FINAL,
    LOCATING,
    PROCEEDING,
    SILENCE,
)
from proxy.core.context import WorkerContext
from proxy.core.cseq import answered_as, number_sent
from proxy.core.hooks import DialogObserver, topology_of
from proxy.core.loop_detection import visits
from proxy.core.next_hop.flows import address_now
from proxy.core.next_hop.locate import Located
from proxy.core.pending import rounded
from proxy.core.privacy import may_withhold, withheld_lines
from proxy.core.relay import Relay
from proxy.core.signing.flow_token import contact_at, tell_caller
from proxy.core.targets import destination_status
from proxy.dialog.route_set import names_target, target_of
from proxy.errors import BadMessage, LocateError
from proxy.limits.bounds import BRANCHES, LOCATED_TARGETS
from proxy.limits.counters import (
    DROP_REPLIES,
    FWD_REPLIES,
    FWD_REQUESTS,
    TM_LOCAL_REPLIES,
    TM_RELAYED_REPLIES,
    TM_UAC_TRANSACTIONS,
    TRANSACTIONS_REFUSED,
)
from proxy.registrar.lookup import Target
from proxy.sip.address import Address
from proxy.sip.header_ids import CONTACT
from proxy.sip.message import Message, parse
from proxy.sip.patching import cancel_for, forwarded_response, response
from proxy.transaction.layer import Transaction, TransactionUser
from proxy.transaction.timers import Timed

NOBODY = TransactionUser()
NOTHING = b""
MAX_FORWARDS = 70  # for locally generated requests

# Reason headers for CANCEL; without them a phone lists a missed call (RFC 3326 §3.1).
ELSEWHERE = b'Reason: SIP;cause=200;text="Call completed elsewhere"\r\n'
REFUSED = b'Reason: SIP;cause=%d;text="%b"\r\n'

# Replaces the request after its 2xx: kept for 64*T1, it would be most of a call's memory.
SPENT = cast("Relay", None)


class ForkUser(TransactionUser):
    """Interface of the owner of a fork, which is notified of the fork's outcome."""

    def settled(self, context: Fork, now: float) -> None:
        """Handle the failure of all branches; `Fork.forward_best` has not been called yet."""

    def succeeded(self, context: Fork, now: float) -> None:
        """Handle the success of the fork, after its first 2xx was forwarded."""

    def left(self) -> None:
        """Handle the takeover of the request by another node."""


class Fork(BranchUser):
    """All branches of one forwarded request, and the server transaction for their responses."""

    def begin(
        self, user: ForkUser, worker: WorkerContext, relay: Relay, server: Transaction
    ) -> None:
        """Initialise the fork; this is cheaper than passing arguments to `__init__`."""
        self.worker = worker
        self.relay = relay
        self.server = server
        self.branches: list[Branch] = []
        self.final_status = 0
        self.cancelled = False
        self.reason = b""  # Reason header lines for our CANCELs (RFC 3326)
        self.number = relay.number
        self.invite = relay.invite
        self.within = len(relay.message.to_tag) > 0  # True for an in-dialog request
        self.dialog_key = self.did = NOTHING
        self.calls: DialogObserver | None = None  # set if the dialog is tracked
        self.rewriter = None
        self.user: ForkUser | None = user
        self.waiting: list[list[Target]] | None = None  # untried groups of equal q, the best last
        self.turns = 1  # number of serial groups that share Max-Breadth
        self.open = 0
        self.unheeded = 0
        self.rings_on = False  # if True, a 6xx does not cancel the other branches
        self.hides = relay.hiding is not None  # topology hiding is on
        self.silence = 0.0  # per-address response timeout in seconds, set by the policy

    # -- starting ---------------------------------------------------------------------------

    def start(self, targets: list[Target], now: float) -> None:
        """Fork to at most BRANCHES targets by descending q, with equal q in parallel.

        A NOTIFY goes to all targets at once.
        """
        groups = grouped(targets)
        if len(groups) > 1 and self.relay.message.method == "NOTIFY":
            groups = [[target for group in reversed(groups) for target in group]]
        if len(targets) > BRANCHES:
            left_out = len(targets) - BRANCHES
            self.worker.log.warning(
                "too many targets", to=self.relay.request_uri, tried=BRANCHES, left_out=left_out
            )
        self.waiting = self.waiting + groups if self.waiting else groups
        if len(groups) > 1 and visits(self.relay):
            self.turns = len(groups)
        self.start_next(now)

    def start_one(self, target: Target, now: float) -> None:
        """Start a branch to a single target; a shortcut for `start` in the common case."""
        breadth = self.relay.breadth()
        self.open += 1
        if breadth < self.open:
            self.shut_out(target, now)
        else:
            self.start_branch(target, breadth, now)

    def start_next(self, now: float) -> None:
        """Start the branches of the next q group, each with an equal share of Max-Breadth.

        If the request has spiralled, the serial groups share the breadth too, because bindings that
        point at each other multiply requests in serial forking just as in parallel forking.
        """
        breadth = self.relay.breadth() // self.turns
        if not self.waiting:
            return
        group = self.waiting.pop()
        if breadth < self.open + len(group):
            self.waiting = None
            self.open += 1
            self.shut_out(group[0], now)
            return
        self.open += len(group)
        for target in group:
            self.start_branch(target, breadth // len(group), now)

    def shut_out(self, target: Target, now: float) -> None:
        """Fail a target with 440 because Max-Breadth is used up (RFC 5393 §5.3.3.3)."""
        branch = self.add_branch(target, 0)
        self.close(branch, 440, None, now)

    def add_branch(self, target: Target, breadth: int) -> Branch:
        """Create a branch for a target and add it to the fork, without sending it."""
        branch = Branch.__new__(Branch)
        branch.begin(self, target, breadth)
        self.branches.append(branch)
        return branch

    def tried_before(self, branch: Branch) -> int:
        """Count the earlier branches to the same target, so that each gets a unique Via branch."""
        times = 0
        target = branch.target
        for other in self.branches:
            if other is branch:
                break
            earlier = other.target
            if (
                earlier.uri == target.uri
                and earlier.received == target.received
                and earlier.path == target.path
            ):
                times += 1
        return times

    def start_branch(self, target: Target, breadth: int, now: float) -> None:
        """Add a branch and resolve its target; send at once if no DNS lookup is needed."""
        branch = self.add_branch(target, breadth)
        if target.sleeper is not None:
            for feature in self.worker.features.delay_branch:
                if feature.delay_branch(branch, now):
                    return
        try:
            address = self.relay.find(target, branch)
        except (BadMessage, LocateError) as error:
            self.worker.log.debug("target unusable", target=target.uri, error=str(error))
            known = self.relay.request_uri[:4].lower() == b"sip:"
            self.close(branch, 503 if known else 416, None, now)  # §16.3 step 2
            return
        if address is not None:
            branch.address = address
            self.call(branch, now)
        elif branch.state == LOCATING:
            self.listen_for(branch, self.silence, now)

    def listen_for(self, branch: Branch, seconds: float, now: float) -> None:
        """Start a branch's response timeout; 0 leaves it to the transaction's timers."""
        if seconds > 0:
            seconds = rounded(seconds)
            branch.silent_at = now + seconds
            self.worker.layer.timers.start(now, seconds, branch, SILENCE)

    def located(self, branch: Branch, located: Located) -> None:
        """Send a branch once its DNS lookup completes, or fail it with 503."""
        now = self.worker.now
        if self.final_status or branch.given_up:  # an INVITE branch would already be closed
            self.close(branch, 487, None, now)
        elif located.targets:
            branch.addresses = located.targets
            self.call(branch, now)
        else:
            self.worker.log.debug("host name not resolved", failure=located.failure)
            self.close(branch, 503, None, now)

    def call(self, branch: Branch, now: float) -> None:
        """Send a branch's request to its current address."""
        worker = self.worker
        relay = self.relay
        address = branch.address
        if address is None:
            address = branch.addresses[branch.attempt]
        denied = destination_status(relay, branch.target, address, branch.address is None)
        if denied:
            self.close(branch, denied, None, now)
            return
        listener = relay.way_out(branch.target, address)
        if listener < 0:
            self.fail(branch, 503, now)
            return
        if worker.layer.full():
            worker.counters.add(TRANSACTIONS_REFUSED, 1)
            self.close(branch, 503, None, now)
            return
        self.number = relay.number
        if self.number:
            branch.number = number_sent(relay)
        if self.calls is not None:
            self.calls.on_branch_sent(self)
        attempt = branch.attempt
        if len(self.branches) > 1:
            attempt += LOCATED_TARGETS * self.tried_before(branch)
        name = relay.branch(branch.target, attempt)
        worker.layer.clients.expect(name)
        datagram = relay.build(branch.target, name, listener, branch.breadth)
        large = worker.large_requests
        if large is not None and len(datagram) > large.limit:
            if branch.attempt == 1 and branch.addresses[0].transport != address.transport:
                large.give_up_on(address, now)
            elif branch.attempt == 0 and self.go_by_stream(branch, address, now):
                return
        branch.state = CALLING
        method = relay.message.method
        # topology hiding may change the Call-ID
        call = self.server.call if relay.hiding is None else 0
        branch.client = worker.layer.send_request(
            name, method, datagram, address, listener, branch, now, call
        )
        worker.counters.add(FWD_REQUESTS, 1)
        worker.counters.add(TM_UAC_TRANSACTIONS, 1)
        if self.invite:
            branch.timer_c_at = now + worker.timer_c
            branch.watch(worker, now)
        if self.silence > 0:
            self.listen_for(branch, self.silence, now)
        elif self.invite and branch.target.silence > 0:
            self.listen_for(branch, branch.target.silence, now)
        elif branch.attempt + 1 < len(branch.addresses) or branch.target.other_flow is not None:
            self.listen_for(branch, worker.failover, now)

    def go_by_stream(self, branch: Branch, address: Address, now: float) -> bool:
        """Try TCP first for a large request; return False if it should go by UDP."""
        large_requests = self.worker.large_requests
        assert large_requests is not None
        way = large_requests.way(self.relay.message, branch.target, address, now)
        if way is None:
            return False
        branch.addresses = (way, *(branch.addresses or (address,)))
        branch.address = None
        self.call(branch, now)
        return True

    # -- responses --------------------------------------------------------------------------

    def receive(self, branch: Branch, message: Message, now: float) -> None:
        """Handle a response on a branch (§16.7).

        Raises BadMessage, without changing state, if the response has only our Via.
        """
        status = message.status
        if message.via_count == 1:
            message = topology_of(self.worker).restore_response(message)
            self.hides = self.hides or message.via_count > 1
        if self.number:
            message = answered_as(message, self.number)
        if status > 100:
            client = branch.client
            branch.edits = ()  # earlier edits refer to the previous response's lines
            if status < 300 and client is not None and message.has(CONTACT):
                self.find_callee(message, branch, client)
            if may_withhold(message):
                hidden = withheld_lines(self.worker, message, self.server.address)
                branch.edits = (*branch.edits, *hidden)
            branch.datagram = forwarded_response(message, branch.edits)
        if status < 200:
            self.progress(branch, status, message, now)
        elif status < 300:
            self.succeed(branch, status, message, now)
        elif branch.state != FINAL:
            if status == 503 and self.try_next_address(branch, now):
                return
            self.close(branch, status, message, now)

    def spoil(self, branch: Branch, message: Message, error: BadMessage, now: float) -> None:
        """Drop a response that has no Via but ours; a final one fails its branch with 502."""
        self.worker.counters.add(DROP_REPLIES, 1)
        self.worker.log.debug("response unusable", target=branch.target.uri, error=error.reason)
        if message.status >= 200 and branch.state != FINAL:
            self.close(branch, 502, None, now)

    def progress(self, branch: Branch, status: int, message: Message | None, now: float) -> None:
        """Handle a provisional response: forward it, reset timer C, send any pending CANCEL."""
        if branch.state == FINAL:
            return
        branch.state = PROCEEDING
        branch.hear(status, now)
        if status > 100:
            branch.timer_c_at = now + self.worker.timer_c
            if self.invite and not self.final_status and not branch.written_off:  # RFC 4320 §4.1
                self.forward(status, message, branch, now)
                if self.calls is not None:
                    self.calls.on_response(self, status, message, branch)
        if branch.cancel_wanted:
            self.cancel_branch(branch, now)

    def succeed(self, branch: Branch, status: int, message: Message | None, now: float) -> None:
        """Forward a 2xx upstream (every one for an INVITE) and cancel the other branches."""
        first = self.final_status == 0
        if first or self.invite:
            self.forward(status, message, branch, now)
        if self.calls is not None:
            self.calls.on_response(self, status, message, branch)
        if branch.state != FINAL:
            branch.state = FINAL
            branch.status = status
            if not branch.written_off:
                self.open -= 1
        if first:
            self.waiting = None
            if self.open:
                self.reason = ELSEWHERE
                self.cancel_open(now)
            user = self.user
            self.user = None
            if user is not None:
                user.succeeded(self, now)
            if self.calls is not None:
                self.calls.on_fork_succeeded(self)
            self.relay = SPENT

    def fail(self, branch: Branch, status: int, now: float) -> None:
        """Handle a timeout or transport error: try the next address, or close the branch."""
        if branch.state == FINAL or (branch.client is not None and self.leave(now)):
            return
        if not self.try_next_address(branch, now):
            self.close(branch, status, None, now)

    def try_next_address(self, branch: Branch, now: float) -> bool:
        """Fail over to the next address as a new transaction (RFC 3263 §4.3); False if none."""
        if branch.attempt + 1 >= len(branch.addresses) or branch.given_up or self.final_status:
            return False
        branch.attempt += 1
        branch.silent_at = float("inf")  # the previous address's timeout no longer applies
        self.call(branch, now)
        return True

    def try_other_flow(self, branch: Branch, now: float) -> None:
        """Start a branch over the phone's next outbound flow, if it has one (RFC 5626 §7)."""
        other = branch.target.other_flow
        if other is not None and not self.final_status:
            other.headers = branch.target.headers
            self.open += 1
            self.start_branch(other, branch.breadth, now)

    def close(self, branch: Branch, status: int, message: Message | None, now: float) -> None:
        """Close a branch that failed with `status`; `message` is None for a local failure."""
        branch.state = FINAL
        if branch.client is None:
            branch.context = None
        if branch.written_off:
            self.tell_silent(branch, message)
            return
        branch.status = status
        if not self.final_status:
            branch.response = message
        if (message is None or status == FLOW_FAILED) and not branch.given_up:
            if branch.target.other_flow is not None:
                self.try_other_flow(branch, now)
            elif branch.target.sleeper is not None:
                for feature in self.worker.features.on_branch_unreachable:
                    feature.on_branch_unreachable(branch, status, now)
        self.open -= 1
        if status >= 600 and not self.rings_on and not self.final_status:
            self.waiting = None
            if self.open > 0:
                self.reason = REFUSED % (status, reason_phrase(status))
                self.cancel_open(now)
        if self.open == 0 and not self.final_status:
            if self.unheard():
                self.tell_silent(branch, message)  # before `leave`, which stops dialog updates
                if self.leave(now):
                    return
            self.exhausted(now)
        self.tell_silent(branch, message)

    def tell_silent(self, branch: Branch, message: Message | None) -> None:
        """Report an ended INVITE branch to dialog tracking (for BLF) while the fork continues."""
        if self.calls is not None and self.invite and not self.final_status:
            self.calls.on_branch_ended(self, branch, message)

    def exhausted(self, now: float) -> None:
        """With no branch open, start the next q group or notify the fork's owner."""
        if self.waiting and not self.cancelled:
            self.start_next(now)
            return
        user = self.user
        if user is not None:
            user.settled(self, now)

    # -- upstream ---------------------------------------------------------------------------

    def assure(self, now: float) -> None:
        """Send one 100 Trying upstream for a slow non-INVITE request (RFC 4320 §4.1).

        For an INVITE, which already had its 100, check before retransmitting whether another node
        receives the responses.
        """
        if self.invite:
            self.leave(now)
        elif not self.final_status and not self.server.datagram:
            relay = self.relay
            trying = response(relay.message, 100, b"Trying", b"", b"", b"", relay.top_via, False)
            if relay.hiding is not None:
                trying = topology_of(self.worker).rewrite_local_response(relay, trying)
            self.server.respond(100, trying, now)

    def find_callee(self, message: Message, branch: Branch, client: Transaction) -> None:
        """Record a responder's real address, and the header edits that tell the caller of it."""
        target = branch.target
        reached = where_is(message, target, client.address)
        if not reached and self.within and self.calls is None:
            reached = still_at(message, target, client.address)
        branch.reached = reached
        if not reached or (target.received and names_target(message, target.uri)):
            return  # its Contact is reachable, or the caller already has the address
        contact = target_of(message)
        if not self.within:
            route = self.worker.identity.route_by(client.listener, target.our_name)
            branch.edits = tell_caller(self.worker.signer, route, message, contact, reached)
        elif self.calls is None and contact:
            branch.edits = ((message.first_of(CONTACT), contact_at(contact, reached)),)

    def forward(self, status: int, message: Message | None, branch: Branch, now: float) -> None:
        """Forward a branch's response upstream without our Via (§16.7 steps 3 and 9)."""
        datagram = branch.datagram
        branch.datagram = b""
        if self.rewriter is not None and message is not None:
            datagram = self.rewriter.revised(message, branch.target, b"", branch.edits)
            if not datagram:
                return
        if self.hides and message is not None:
            dialog = None if self.relay is None else self.relay.dialog
            datagram = topology_of(self.worker).rewrite_response(message, datagram, dialog)
        if status >= 200:
            self.final_status = status
        sent = self.server.respond(status, datagram, now)
        if not sent and 200 <= status < 300:
            # §16.7 step 5: a 2xx to an INVITE is forwarded even after another final response
            self.worker.layer.send(datagram, self.server.address, self.server.listener)
        self.worker.counters.add(FWD_REPLIES, 1)
        self.worker.counters.add(TM_RELAYED_REPLIES, 1)

    def forward_best(self, now: float) -> None:
        """Forward the best failure response upstream after all branches have failed."""
        self.user = None
        if not self.final_status:
            chosen = self.chosen()
            self.send_failure(chosen, now)
            if self.calls is not None:
                self.calls.on_fork_failed(self, chosen)
            self.forget_failures()
        self.rewriter = None

    def send_failure(self, chosen: Branch, now: float) -> None:
        """Send one branch's failure upstream, or a local substitute (§16.7 steps 6 to 9)."""
        message = chosen.response
        if message is None or message.status == 503 or (message.status == 408 and not self.invite):
            # a downstream 503 must not be forwarded (§16.7 step 6)
            self.refuse(self.local_status(chosen.status), now)
            return
        others = [one.response for one in self.branches if one.response is not None]
        challenges = merged_challenges(message, others) if len(others) > 1 else b""
        if not challenges:
            self.forward(message.status, message, chosen, now)
            return
        self.final_status = message.status
        if self.rewriter is not None:
            datagram = self.rewriter.revised(message, chosen.target, challenges, chosen.edits)
        else:
            datagram = forwarded_response(message, chosen.edits, challenges)
        if self.hides:
            datagram = topology_of(self.worker).rewrite_response(message, datagram, None)
        self.server.respond(message.status, datagram, now)
        self.worker.counters.add(FWD_REPLIES, 1)
        self.worker.counters.add(TM_RELAYED_REPLIES, 1)

    def forget_failures(self) -> None:
        """Free the stored failure responses, because timer C keeps branches for minutes."""
        for branch in self.branches:
            branch.response = None
            branch.datagram = b""

    def chosen(self, first: int = 0) -> Branch:
        """Return the branch with the best failure response; prefer 487 if the caller cancelled.

        Only branches from index `first` on are considered, if there are any: those of a later
        `relay()` call.
        """
        branches = self.branches[first:] if 0 < first < len(self.branches) else self.branches
        if len(branches) == 1:
            return branches[0]
        if self.cancelled:
            for branch in branches:
                if branch.status == 487:
                    return branch
        return branches[best([one.status for one in branches])]

    def best_status(self, first: int = 0) -> int:
        """Return the status that `forward_best` would send for the branches from `first` on."""
        chosen = self.chosen(first)
        if chosen.response is None or chosen.status == 503:
            return self.local_status(chosen.status)
        return chosen.status

    def local_status(self, status: int) -> int:
        """Map a locally generated failure status to the status that is sent upstream."""
        if self.cancelled:
            return 487
        if status == FLOW_FAILED:  # a registrar that routes via our Path must get the 430
            return FLOW_FAILED if b";phone=" in self.relay.tokens else 480
        return 500 if status == 503 else status

    def refuse(self, status: int, now: float) -> None:
        """Send a locally generated failure response upstream."""
        self.final_status = status
        if status == 408 and not self.invite:
            # RFC 4320 §4.2: it would arrive too late and cause a storm of 408s
            self.worker.layer.abandon(self.server)
            return
        relay = self.relay
        tag = self.worker.signer.own_tag(relay.message)
        datagram = response(
            relay.message, status, reason_phrase(status), tag, b"", b"", relay.top_via, False
        )
        if relay.hiding is not None:
            datagram = topology_of(self.worker).rewrite_local_response(relay, datagram)
        self.server.respond(status, datagram, now)
        self.worker.counters.add(TM_LOCAL_REPLIES, 1)

    # -- cancelling -------------------------------------------------------------------------

    def cancel(self, reason: bytes, now: float) -> None:
        """Cancel all branches on the caller's CANCEL (§16.10); `reason` has its Reason lines."""
        if self.final_status or self.cancelled:
            return
        self.cancelled = True
        self.reason = reason
        self.waiting = None
        self.cancel_open(now)

    def end(self, status: int, now: float) -> None:
        """Cancel all branches because the request got the final `status` outside this fork."""
        self.user = self.rewriter = None
        if not self.final_status:
            self.final_status = status
            if status < 300:
                self.reason = ELSEWHERE
            if self.calls is not None:
                self.calls.on_fork_failed(self, self.chosen() if self.branches else None)
            self.forget_failures()
            self.waiting = None
            self.cancel_open(now)

    def leave(self, now: float) -> bool:
        """End the fork silently and return True if another anycast node has the responses.

        Two nodes that share an address may forward the same INVITE with the same branch. A phone
        responds to the first, and may ring again for the second's retransmission. Each node may get
        the responses of different phones; a node that got only non-6xx failures leaves the ringing
        phones to the other.
        """
        calls = self.calls
        if calls is None or self.final_status or self.cancelled:
            return False
        heard = [
            one
            for one in self.branches
            if (one.heard and one.state != FINAL) or (one.status >= 600 and not self.rings_on)
        ]
        if not calls.is_handled_elsewhere(self.relay, len(heard) > 0, self.unheard()):
            return False
        self.give_away(200, now)
        return True

    def unheard(self) -> list[Branch]:
        """Return the sent branches without a response, which another anycast node may have got."""
        tracker = self.worker.dialogs
        if self.calls is None or tracker is None or not tracker.store.rules.anycast:
            return []
        return [
            one
            for one in self.branches
            if one.client is not None and not one.heard and one.response is None
        ]

    def give_away(self, status: int, now: float) -> None:
        """End the fork silently because another node owns the call and its dialog record."""
        user = self.user
        self.calls = None
        for branch in self.branches:
            if branch.state == CALLING and branch.client is not None:
                branch.state = FINAL
                self.worker.layer.abandon(branch.client)
        self.end(status, now)
        self.worker.layer.abandon(self.server)
        if user is not None:
            user.left()

    def time_out(self, now: float) -> None:
        """Give up all open branches because the policy's timeout has expired."""
        if self.final_status or self.leave(now):
            return
        self.waiting = None
        for branch in list(self.branches):
            if branch.state != FINAL and not branch.written_off:
                self.write_off(branch, now)
        if self.open == 0:
            self.exhausted(now)

    def fall_silent(self, branch: Branch, now: float) -> None:
        """Handle a branch's response timeout: try the next address or flow, but accept a late
        2xx.
        """
        if self.final_status or self.leave(now):
            return
        is_wanted = not branch.given_up  # no CANCEL or 6xx has arrived meanwhile
        follows = branch.state == CALLING and branch.attempt + 1 < len(branch.addresses)
        self.write_off(branch, now)
        if is_wanted and follows:
            client = branch.client
            if client is not None and not self.invite:
                branch.state = FINAL
                # otherwise both addresses would get the request once this one is up again
                self.worker.layer.abandon(client)
            self.open += 1
            successor = self.add_branch(branch.target, branch.breadth)
            successor.addresses = branch.addresses
            successor.attempt = branch.attempt + 1
            self.call(successor, now)
        elif is_wanted:
            self.try_other_flow(branch, now)
        if self.open == 0:
            self.exhausted(now)

    def write_off(self, branch: Branch, now: float) -> None:
        """Stop waiting for a branch and cancel it if it is an INVITE; a 2xx is still forwarded."""
        branch.written_off = branch.given_up = True
        branch.status = 408
        self.open -= 1
        if self.invite or branch.state == LOCATING:
            self.cancel_branch(branch, now)

    def give_up_on(self, branch: Branch, now: float) -> None:
        """Abandon a branch that CANCEL did not end (§9.1); a late 2xx is forwarded statelessly."""
        client = branch.client
        self.close(branch, 487 if self.cancelled else 408, None, now)
        if client is not None:
            self.worker.layer.abandon(client)

    def cancel_open(self, now: float) -> None:
        """Cancel every branch without a final response (§16.7 step 10).

        Only an INVITE can be cancelled. For other methods, no further address or flow is tried
        (step 5).
        """
        if self.invite:
            unheard = False
            for branch in list(self.branches):
                if branch.state != FINAL:
                    self.cancel_branch(branch, now)
                    unheard = unheard or branch.cancel_wanted
            # another node may have received the 1xx
            if unheard and self.worker.tell_nodes is not None:
                told = cancel_for(self.relay.message, MAX_FORWARDS, self.reason)
                self.worker.tell_nodes(told)
        else:
            for branch in self.branches:
                branch.given_up = True

    def on_timer_c(self, branch: Branch, now: float) -> None:
        """Handle timer C (§16.8): cancel a ringing branch, or fail it with 408."""
        if self.leave(now):
            return
        if branch.state == PROCEEDING:
            self.cancel_branch(branch, now)
        else:
            self.close(branch, 408, None, now)

    def cancel_branch(self, branch: Branch, now: float) -> None:
        """Cancel one branch, now or after its first provisional response (§9.1)."""
        branch.given_up = True
        if branch.state == LOCATING:
            self.close(branch, 487, None, now)
            return
        branch.cancel_wanted = branch.state == CALLING
        client = branch.client
        if client is None or (branch.state != PROCEEDING and not client.address.flow):
            return
        try:
            asked = parse(client.datagram)
            address = address_now(self.worker, asked, client.address)
            if address is None:  # the phone's connection is gone
                self.give_up_on(branch, now)
            elif branch.state == PROCEEDING:
                self.send_cancel(client, asked, address, branch, now)
        except BadMessage:  # the request that was sent exceeds our own parser limits
            self.give_up_on(branch, now)

    def send_cancel(
        self, client: Transaction, asked: Message, address: Address, owner: Timed, now: float
    ) -> None:
        """Send a CANCEL once (§9.1), and start a 64*T1 timer that fires on `owner`."""
        layer = self.worker.layer
        key = client.key
        if layer.client_of(key, "CANCEL") is None:
            datagram = cancel_for(asked, MAX_FORWARDS, self.reason)
            way = self.worker.identity.listener_towards(address, client.listener)
            layer.send_request(key, "CANCEL", datagram, address, way, NOBODY, now, client.call)
            layer.timers.start(now, layer.transaction_timeout, owner, CANCEL_PATIENCE)
