"""In-dialog requests that the server generates: BYEs, keepalive pings and session refreshes.

Each step is written to the dialog record before it is taken: the requested end, the end itself, the
pending BYEs and their CSeq numbers. After a crash another worker continues from the record, and the
receiver sees any duplicate as a retransmission.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from proxy.core.client_request import UNREACHABLE, ClientRequest, ignore
from proxy.core.context import WorkerContext
from proxy.core.next_hop.flows import reached_now
from proxy.core.request import ServerRequest
from proxy.dialog import layout as at
from proxy.dialog.bridge import CALLING, End, is_own_leg, is_there, open_end, plan_in
from proxy.dialog.cseq_shift import take_number
from proxy.dialog.deadlines import (
    Intervals,
    Ping,
    end_due,
    has_waited,
    next_due,
    pings_due,
    presume_ack,
)
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.local_requests import HEADER_LINES, Content, Way, request_within, way_to
from proxy.dialog.session_timers import note_refresh, timers_of
from proxy.dialog.states import DialogEvent, DialogState, EndReason
from proxy.dialog.tracker import Tracker
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import gateway_on, new_cnonce
from proxy.features.media.anchoring import Anchoring
from proxy.features.toll_fraud.destinations import own_request_may_reach
from proxy.features.topology_hiding.b2bua_tags import as_meant, from_us, renumbered
from proxy.features.topology_hiding.external_headers import rewritten
from proxy.limits.counters import DIALOG_BYES, DIALOG_PINGS
from proxy.sip.address import Address
from proxy.sip.digest_client import CHALLENGED, Login
from proxy.sip.message import Message, parse
from proxy.transaction.layer import Transaction
from proxy.transaction.timers import Timed

END_HEADERS = b"end_headers"  # dialog variable with extra headers for operator-requested BYEs
DEAD = frozenset({408, 481})
UNKNOWN = 481
SUCCESS = 200
SOON_S = 0.1
PENDING = 491
CROSSED = frozenset({PENDING, 500})  # glare, RFC 3261 §14.2
AGAIN_S = 5
CODE_OF_CANCELLED = 487
PING_ENDS = {
    "OPTIONS": EndReason.PING_TIMEOUT,
    "UPDATE": EndReason.PING_TIMEOUT,
    "INVITE": EndReason.REINVITE_PING_TIMEOUT,
}
Hear = Callable[[Message], bool]  # returns True if the handler sends the ACK itself
BYES = ((at.BYE_TO_CALLEE, False), (at.BYE_TO_CALLER, True))


class OwnRequests:
    """Sender of server-generated in-dialog requests for the dialogs that one worker owns."""

    def __init__(self, worker: WorkerContext, tracker: Tracker) -> None:
        self.worker = worker
        self.tracker = tracker
        self.intervals = tracker.store.rules.intervals

    @property
    def joints(self) -> Any:
        """The manager of bridged (transferred or parked) calls; None without dialog tracking."""
        calls = self.worker.features.get(CallTracker)
        return None if calls is None else calls.joints

    def look(self, key: bytes) -> None:
        """Run the due actions of the dialog under `key`, at another process's request."""
        dialog = self._open(key)
        if dialog is None:
            return
        record = dialog.record()
        if record.state == DialogState.DELETED:
            if record.flags & at.BYES_OPEN:
                self._send_byes(record)
            if record.flags & at.MEDIA and Anchoring in self.worker.features:
                self.worker.features[Anchoring].release(dialog)
            if record.joined:
                self.joints.ended(dialog, EndReason(record.end_reason))
            return
        if record.owner != self.tracker.store.rules.node:
            presume_ack(record)
        reason = end_due(record, self.worker.wall, self.intervals)
        if reason:
            self.end(dialog, reason)
        elif record.plan or has_waited(record, self.worker.wall):
            self._keep_session(dialog, pings_due(record, self.worker.wall, self.intervals))
            self.joints.look(dialog)
        elif record.due <= self.worker.wall:
            self._ping(dialog, pings_due(record, self.worker.wall, self.intervals))

    def _open(self, key: bytes) -> Dialog | None:
        """Open the dialog under `key`; return None unless this node is active for it."""
        dialog = self.tracker.open(key)
        if dialog is None or not self.tracker.store.acts(dialog.payload):
            return None
        return dialog

    # -- termination --------------------------------------------------------------------------

    def end(self, dialog: Dialog, reason: EndReason) -> None:
        """End a call: send BYE to both parties, or cancel it if it is not yet answered."""
        if dialog.state in (DialogState.UNCONFIRMED, DialogState.EARLY):
            dialog.end(DialogEvent.TERMINATE, reason, CODE_OF_CANCELLED)
            self._cancel(dialog.key)
            return
        dialog.change(partial(plan_byes, reason=reason, now=self.worker.wall))
        event = (
            DialogEvent.TIMEOUT if reason == EndReason.LIFETIME_TIMEOUT else DialogEvent.TERMINATE
        )
        if dialog.end(event, reason, 0, at.BYES_OPEN):
            record = dialog.record()
            self._send_byes(record)
            if record.joined or record.plan:
                self.joints.ended(dialog, reason)

    def _cancel(self, key: bytes) -> None:
        """Cancel the dialog's initial INVITE if this worker received it."""
        for invite in invites_of(self.worker, key):
            invite.cancel(b"", self.worker.now)

    def _send_byes(self, record: DialogRecord) -> None:
        """Send every pending BYE that is not already in flight."""
        headers = record.variables.get(END_HEADERS, b"")
        if not HEADER_LINES.fullmatch(headers):  # the value may come from a cluster peer
            headers = b""
        for leg in record.callees:
            for bit, to_caller in BYES:
                if leg.flags & bit:
                    number = leg.caller_generated if to_caller else leg.generated
                    report = partial(self._bye_answered, record.key, leg.tag, bit)
                    self.send(record, leg, to_caller, "BYE", number, report, Content(headers))

    def _bye_answered(self, key: bytes, tag: bytes, bit: int, status: int) -> None:
        """Mark a BYE as done; an unsendable BYE is retried when the dialog is next due."""
        dialog = self._open(key) if status != UNREACHABLE else None
        if dialog is not None and not dialog.is_live:
            now, intervals = self.worker.wall, self.intervals
            dialog.change(partial(settle_bye, tag=tag, bit=bit, now=now, intervals=intervals))

    # -- pings --------------------------------------------------------------------------------

    def _ping(self, dialog: Dialog, pings: list[Ping]) -> None:
        """Send the due keepalive pings and schedule the next ones."""
        taken: list[tuple[Ping, bytes, int]] = []

        def take(record: DialogRecord) -> bool:
            taken.clear()
            if record.owner != self.tracker.store.rules.node:
                presume_ack(record)
            for ping in pings:
                for leg in record.callees:
                    if leg.state == DialogState.CONFIRMED and (
                        number := take_number(leg, ping.to_caller)
                    ):
                        taken.append((ping, leg.tag, number))
                if ping.method != "OPTIONS":
                    note_refresh(record, ping.to_caller, self.worker.wall)
            record.due = next_due(record, self.worker.wall, self.intervals)
            return True

        if not dialog.change(take):
            return
        record = dialog.record()
        since = self.tracker.store.acting_since(dialog.payload)
        for ping, tag, number in taken:
            leg = record.callee(tag)
            if leg is not None:
                self._send_ping(record, leg, ping, number, since)

    def _keep_session(self, dialog: Dialog, pings: list[Ping]) -> None:
        """Refresh session timers during a transfer, because the target may ring for minutes.

        A re-INVITE would collide with those of the transfer or undo them. So the transferee's
        re-INVITE is a step of the transfer, and the transferor gets one only while no other is
        pending.
        """
        plan = plan_in(dialog.payload)
        if plan is None or not pings:
            return
        wanted, asker = [Ping(not plan.is_caller, "UPDATE")], bool(plan.is_caller)
        timer = timers_of(dialog.record()).get(asker)
        if timer is not None and plan.has_both and timer.due <= self.worker.wall:
            wanted.append(Ping(asker, "UPDATE"))
            if plan.step == CALLING and not self.joints.transfer(dialog.key).is_holding:
                wanted.append(Ping(asker, "INVITE"))
        if due := [ping for ping in pings if ping in wanted]:
            self._ping(dialog, due)

    def _send_ping(
        self, record: DialogRecord, leg: Leg, ping: Ping, number: int, since: int
    ) -> None:
        method, timer = ping.method, timers_of(record).get(ping.to_caller)
        headers = sdp = b""
        if method != "OPTIONS" and timer is not None:
            headers = b"Supported: timer\r\n" + timer.line(b"uac", b"uas")
        # In bridged calls the last SDP is known only for legs with a session timer (`note_told`).
        if method == "INVITE" and (timer is not None or not record.joined):
            if record.joined and self.joints.is_being_moved(record.key):  # would undo the transfer
                self._refreshed(record.key, ping.to_caller, ignore, PENDING)
                return
            sdp = leg.sdp if ping.to_caller else record.caller.sdp
        # a re-INVITE without SDP would solicit an unwanted offer
        if method == "INVITE" and not sdp:
            method = "UPDATE" if headers else "OPTIONS"
        content = Content(headers, sdp)
        self.worker.counters.add(DIALOG_PINGS, 1)
        report = partial(self._pinged, record.key, ping.to_caller, PING_ENDS[ping.method], since)
        if timer is not None and headers:
            report = partial(self._refreshed, record.key, ping.to_caller, report)
        hear = None
        if method != "OPTIONS" and (ping.to_caller or not is_own_leg(record, leg)):
            hear = self.joints.hearer(End(record.key, b"", leg.tag, ping.to_caller))
        self.send(record, leg, ping.to_caller, method, number, report, content, None, hear)

    def _refreshed(
        self, key: bytes, to_caller: bool, report: Callable[[int], None], status: int
    ) -> None:
        """Handle a session refresh's result: after glare (491 or 500), schedule a retry."""
        dialog = self._open(key) if status in CROSSED else None

        def again(record: DialogRecord) -> bool:
            is_noted = note_refresh(record, to_caller, self.worker.wall, AGAIN_S)
            record.due = next_due(record, self.worker.wall, self.intervals)
            return is_noted

        if dialog is not None and dialog.is_live:
            dialog.change(again)
        report(status)

    def _pinged(
        self, key: bytes, to_caller: bool, reason: EndReason, since: int, status: int
    ) -> None:
        """Handle a ping's result: end the call on 408 or 481.

        The result is ignored if the sharing tag, and with it the virtual IP, was on another node
        meanwhile, because the response went there. If the failed party is a transferor, the call
        continues without it.
        """
        dialog = self._open(key) if status in DEAD else None
        if dialog is None or not dialog.is_live or not is_there(dialog.record(), to_caller):
            return
        if self.tracker.store.acting_since(dialog.payload) != since:
            return
        plan = plan_in(dialog.payload)
        if plan is not None and bool(plan.is_caller) == to_caller and not plan.cancels:
            self.joints.transfer(key).has_left()
        else:
            self.end(dialog, reason)

    def ask(self, key: bytes, to_caller: bool = False) -> None:
        """Check with OPTIONS whether a call is still up, in case all nodes missed its BYE.

        The callee is probed first. After a 481 the caller is probed too, because some gateways send
        481 for a live call.
        """
        dialog = self._open(key)
        if dialog is None or dialog.state not in (DialogState.CONFIRMED_NA, DialogState.CONFIRMED):
            return
        if open_end(dialog.record()) is to_caller:
            to_caller = not to_caller
        asked: list[tuple[bytes, int]] = []

        def take(record: DialogRecord) -> bool:
            sides = [leg for leg in record.callees if leg.is_confirmed]
            asked[:] = [(leg.tag, take_number(leg, to_caller)) for leg in sides[:1]]
            return bool(asked)

        if not dialog.change(take):
            return
        record, (tag, number) = dialog.record(), asked[0]
        leg = record.callee(tag)
        if leg is not None and number:
            since = self.tracker.store.acting_since(dialog.payload)
            report = partial(self._asked, key, to_caller, since)
            self.send(record, leg, to_caller, "OPTIONS", number, report, Content())

    def _asked(self, key: bytes, to_caller: bool, since: int, status: int) -> None:
        if status != UNKNOWN:
            return
        dialog = self._open(key)
        if to_caller or (dialog is not None and open_end(dialog.record())):
            self._pinged(key, to_caller, EndReason.PING_TIMEOUT, since, status)
        else:
            self.ask(key, to_caller=True)

    # -- sending ------------------------------------------------------------------------------

    def send(
        self,
        record: DialogRecord,
        leg: Leg,
        to_caller: bool,
        method: str,
        number: int,
        report: Callable[[int], None],
        content: Content,
        login: Login | None = None,
        hear: Hear | None = None,
    ) -> None:
        """Send an in-dialog request, unless the same request is already in flight.

        `hear` receives the final response, with the tags and CSeq of the dialog record, before
        `report` receives its status.
        """
        if not to_caller and is_own_leg(record, leg):

            def heard() -> None:
                self.joints.own_side.hear(record, leg, method, number, content.body, hear)
                report(SUCCESS)

            # deferred, so another worker can resume until earlier messages are sent
            if method == "BYE":
                self.worker.layer.timers.start(self.worker.now, SOON_S, Once(heard), 0)
            else:
                heard()
            return
        name = name_of(End(record.key, b"", leg.tag, to_caller), method, number)
        try:
            way = way_now(self.worker, record, leg, to_caller)
        except BadMessage:
            report(0)
            return
        said = content
        if login is not None:
            cnonce = new_cnonce(self.worker.features[Gateways].uniform)
            lines = login.lines(method.encode(), way.request_uri, cnonce, content.body)
            said = replace(content, headers=content.headers + lines)

        def build(each: str, via: bytes, here: bytes) -> bytes:
            filled = said if each == method else Content()
            made = request_within(record, leg, to_caller, each, number, way, via, filled)
            return from_us(self.worker.signer, record, leg, to_caller, made)

        request = RequestWithin(self.worker, method, name, build, report)
        request.hear, request.number = hear, number
        request.may_reach = partial(
            own_request_may_reach, self.worker, record, leg, to_caller, method
        )
        request.log_in = partial(
            self._log_in, record.key, leg.tag, to_caller, method, report, content, login, hear
        )
        if not request.is_under_way:
            if method == "BYE":
                self.worker.counters.add(DIALOG_BYES, 1)
            request.send_to(way.next_hop, way.socket)

    def _log_in(
        self,
        key: bytes,
        tag: bytes,
        to_caller: bool,
        method: str,
        report: Callable[[int], None],
        content: Content,
        login: Login | None,
        hear: Hear | None,
        response: Message,
        client: Transaction,
    ) -> bool:
        """Resend a challenged request with trunk credentials; return False if it is not resent.

        An OPTIONS ping is not resent, because the challenge already shows that the peer is up.
        """
        gateways, dialog = self.worker.features.get(Gateways), self._open(key)
        if gateways is None or dialog is None or method == "OPTIONS":
            return False
        listener: Address = self.worker.identity.listeners[client.listener]
        profiles = [] if to_caller else dialog.profiles()
        gateway = gateway_on(gateways, profiles, client.address, listener.hostport)
        if gateway is None or not gateway.username:
            return False
        login = login or Login(gateway.username, gateway.password)
        if not login.learn(response):
            self.worker.log.warning(
                "gateway refuses our login", gateway=gateway.name, status=response.status
            )
            return False
        taken: list[int] = []

        def take(record: DialogRecord) -> bool:
            leg = record.callee(tag)
            taken[:] = [0 if leg is None else take_number(leg, to_caller)]
            return taken[0] > 0

        if not dialog.change(take):
            return False
        record = dialog.record()
        leg = record.callee(tag)
        if leg is not None:
            self.send(record, leg, to_caller, method, taken[0], report, content, login, hear)
        return leg is not None


class Once(Timed):
    """A one-shot callback that runs on a request's result or on a timer, whichever is first."""

    def __init__(self, then: Callable[[], None] | None) -> None:
        self.then = then

    def report(self, status: int) -> None:
        """Run the callback if it has not run yet."""
        then, self.then = self.then, None
        if then is not None:
            then()

    def fire(self, timer: int, now: float) -> None:
        """Run the callback because the timer expired."""
        self.report(0)


class RequestWithin(ClientRequest):
    """A server-generated in-dialog request that can respond to a digest challenge."""

    log_in: Callable[[Message, Transaction], bool]
    hear: Hear | None
    number: int  # CSeq in the dialog record; a B2BUA leg sees a different one

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response; after a challenge, a request with credentials replaces this one."""
        is_asked = response.status in CHALLENGED and not self.finished
        if is_asked and self.log_in(response, client):
            self.finished = True
        is_final = response.status >= 200 and (response.status < 300 or not self.finished)
        hear = self.hear if is_final else None
        if hear is not None and hear(self._as_meant(response)):
            self.acknowledgement = b""
        super().response_received(client, response, now)

    def _as_meant(self, response: Message) -> Message:
        answer = as_meant(self.worker.signer, response)
        shift = self.number - answer.cseq
        return parse(rewritten(answer, renumbered(answer, shift))) if shift else answer


def name_of(end: End, method: str, number: int) -> bytes:
    """Return the string from which the Via branch of an in-dialog request is derived."""
    return b"%b %b %d %b %d" % (end.key, end.tag, end.is_caller, method.encode(), number)


def way_now(worker: WorkerContext, record: DialogRecord, leg: Leg, to_caller: bool) -> Way:
    """Return the route to one party over its current connection, or raise BadMessage."""
    side = record.caller if to_caller else leg
    aor = record.from_uri if to_caller else record.to_uri
    side.reached = reached_now(worker, aor, side.contact, side.reached)
    return way_to(side)


def invites_of(worker: WorkerContext, key: bytes) -> list[ServerRequest]:
    """Return the initial INVITEs of the dialog under `key` that this worker received."""
    users = [server.user for server in worker.layer.servers.of("INVITE")]
    return [each for each in users if isinstance(each, ServerRequest) and sets_up(each, key)]


def sets_up(incoming: ServerRequest, key: bytes) -> bool:
    """Return True if a request is the initial INVITE of the dialog under `key`."""
    dialog = incoming.relaying.dialog
    return dialog is not None and dialog.key == key and not incoming.message.to_tag


def plan_byes(record: DialogRecord, reason: EndReason, now: int) -> bool:
    """Mark the BYEs needed to end a live call in its record; return False if unchanged."""
    if record.state == DialogState.DELETED:
        return False
    planned = False
    for leg in record.callees:
        if not leg.is_confirmed:
            continue
        for bit, to_caller in BYES:
            if leg.flags & bit or not is_there(record, to_caller):
                continue
            if take_number(leg, to_caller):
                leg.flags |= bit
                planned = True
    if not record.flags & at.END_WANTED:
        record.flags |= at.END_WANTED
        record.end_reason = reason
        record.due = now
        planned = True
    return planned


def settle_bye(record: DialogRecord, tag: bytes, bit: int, now: int, intervals: Intervals) -> bool:
    """Clear one pending BYE in the dialog record; return False if it was not pending."""
    leg = record.callee(tag)
    if leg is None or not leg.flags & bit:
        return False
    leg.flags &= ~bit
    if not any(each.flags & (at.BYE_TO_CALLEE | at.BYE_TO_CALLER) for each in record.callees):
        record.flags &= ~at.BYES_OPEN
        record.due = next_due(record, now, intervals)
    return True
