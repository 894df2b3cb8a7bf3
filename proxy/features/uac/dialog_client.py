"""Builds and sends the in-dialog requests that the server generates on behalf of a party."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from proxy.core.client_request import STATUS_TIMEOUT, AckRequest, UacRequest, noop_status_callback
from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import LegRoute, route_to_party
from proxy.core.next_hop.moved_phones import find_moved_party, redirect_transaction
from proxy.dialog.dialog import Dialog
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.feature_state.topology_hiding import read_hiding_state
from proxy.dialog.legs.cseq_shift import allocate_cseq
from proxy.dialog.legs.local_requests import (
    NO_CONTENT,
    HeadersAndBody,
    build_in_dialog_request,
)
from proxy.dialog.legs.reachability import put_new_address
from proxy.dialog.timers.intervals import DialogTimerSettings
from proxy.dialog.tracker import DialogTracker
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.features.toll_fraud.destinations import may_send_generated_in_dialog_request
from proxy.features.topology_hiding.b2bua_tags import (
    header_changes_for_cseq_shift,
    rewrite_tag_and_cseq_for_recipient,
    unmask_tags_in_response,
)
from proxy.features.topology_hiding.external_headers import rewrite_message
from proxy.features.topology_hiding.withheld import ANONYMOUS_HOST, conceal_anonymous_sender
from proxy.features.uac.credentials import create_digest_client, report_challenge
from proxy.features.uac.hooks import CallObservers
from proxy.limits.bounds import MAX_CSEQ
from proxy.limits.counters import BYES_SENT_BY_SERVER
from proxy.sip.address import Address
from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient
from proxy.sip.message import Message, parse
from proxy.transaction.layer import Transaction
from proxy.transaction.timers import TimerOwner

STATUS_OK = 200
_PING_METHODS = ("OPTIONS", "INFO")
_BYE_TO_LOCAL_UAS_DELAY_S = 0.1

ResponseHandler = Callable[[Message], bool]  # returns True if the handler sends the ACK itself


class DialogRequest:
    """An in-dialog request to one party, on behalf of the other."""

    def __init__(
        self,
        recipient: Party,
        method: str,
        cseq: int,
        on_status: Callable[[int], None],
        content: HeadersAndBody = NO_CONTENT,
        on_response: ResponseHandler | None = None,
    ) -> None:
        self.recipient, self.method, self.content = recipient, method, content
        self.cseq = cseq  # as in the dialog record; a B2BUA leg sees a different one
        self.on_status = on_status  # gets the final status
        self.on_response = on_response  # gets the final response first, with topology hiding undone
        self.on_undeliverable: Callable[[], None] | None = None  # replaces `on_status` if no address accepts it
        # gets False once the response is overdue, and then True at the timeout, in place of `on_status`
        self.on_no_response: Callable[[bool], None] | None = None
        self.on_accepted: Callable[[Transaction], None] | None = None  # gets the transaction of a 200 first
        self.attempt = 0  # how often the same request has failed before
        self.digest_client: DigestClient | None = None  # set after a challenge
        self.next_cseq: Callable[[], int] | None = None  # stores the CSeq after a challenge, if its sender tracks it


class _RoutedRequest:
    """The callbacks with which a `UacRequest` builds a `DialogRequest` and checks its destination."""

    def __init__(self, request: DialogRequest, route: LegRoute) -> None:
        self.recipient, self.method, self.cseq = request.recipient, request.method, request.cseq
        self.route, self.content = route, request.content
        if request.digest_client is not None:
            seed = b"cnonce " + via_branch_hash_input(self.recipient, self.method, self.cseq)
            cnonce = route.worker.branch_and_route_signer.via_branch_for_own_request(seed)[-16:]
            uri = route.destination.request_uri
            lines = request.digest_client.authorization_headers(self.method.encode(), uri, cnonce, self.content.body)
            self.content = replace(self.content, headers=self.content.headers + lines)

    def build(self, method: str, via: bytes, local_hostport: bytes) -> bytes:
        """Build the request, or the ACK for its 2xx, once the listener is known."""
        content, route = self.content if method == self.method else NO_CONTENT, self.route
        host = local_hostport if route.our_name else b""
        datagram = build_in_dialog_request(self.recipient, method, self.cseq, route.destination, via, content, host)
        if content.body and ANONYMOUS_HOST in datagram and read_hiding_state(self.recipient) is not None:
            datagram = conceal_anonymous_sender(route.worker, datagram, None, None)
        return rewrite_tag_and_cseq_for_recipient(route.worker.branch_and_route_signer, self.recipient, datagram)

    def may_go_to(self, address: Address) -> bool:
        """Return False if toll fraud protection denies this destination."""
        return may_send_generated_in_dialog_request(self.route.worker, self.recipient, self.method, address)


class DialogClient:
    """Sends server-generated in-dialog requests for the dialogs that one worker owns."""

    def __init__(self, worker: WorkerContext, tracker: DialogTracker) -> None:
        self.worker = worker
        self.tracker = tracker

    @property
    def timer_settings(self) -> DialogTimerSettings:
        """The current timer intervals, which a reload may change."""
        return self.tracker.store.rules.timer_settings

    @property
    def observers(self) -> CallObservers:
        """The features that attach to the events of calls."""
        return self.worker.features[CallObservers]

    def on_ack_during_move(self, dialog: Dialog) -> None:
        """Tell the observers that a party has sent an ACK in a call whose media has to move."""
        for observer in self.observers:
            observer.on_ack_during_move(dialog)

    def load_owned_dialog(self, key: bytes) -> Dialog | None:
        """Return the dialog stored under `key`; None if it is gone or another node is responsible."""
        dialog = self.tracker.get_dialog(key)
        if dialog is None or not dialog.is_owned():
            return None
        return dialog

    def load_owned_party(self, reference: CallPartyReference) -> Party | None:
        """Return a party in the current state of its call; None if that is gone or another node is responsible."""
        dialog = self.load_owned_dialog(reference.dialog_key)
        return None if dialog is None else dialog.find_party(reference.callee_tag, reference.is_caller)

    def send(self, request: DialogRequest) -> bool:
        """Send an in-dialog request. Return False if the same request already awaits a response."""
        party, method = request.recipient, request.method
        if party.is_local:
            self._deliver_to_local_uas(request)
            return True
        try:
            route = route_to_party(self.worker, party)
        except BadMessage:
            request.on_status(0)
            return True
        if method == "OPTIONS" and route.closed_flow is None and route.nat_address != party.nat_address:
            # A binding remembers only its last few addresses, and may expire during the call.
            party.update(put_new_address, route.nat_address, route.socket, self.worker.wall_ms)
        # at the highest CSeq, only the attempt tells a new transaction from a retransmission
        seed = via_branch_hash_input(party, method, request.cseq + (request.attempt if request.cseq == MAX_CSEQ else 0))
        routed = _RoutedRequest(request, route)
        client = _DialogTransactionUser(self.worker, method, seed, routed.build, request.on_status)
        client.sender, client.request, client.is_overdue = self, request, False
        client.on_undeliverable, client.is_destination_allowed = request.on_undeliverable, routed.may_go_to
        if client.is_in_flight:
            return False
        if method == "BYE":
            self.worker.counters.add(BYES_SENT_BY_SERVER, 1)
        client.send_on_leg(route)
        return True

    def send_probe(self, party: Party, method: str, on_status: Callable[[int], None]) -> int:
        """Send a request without content, with the leg's next CSeq. Return that CSeq; 0 if none could be stored."""
        cseq: int = party.update(allocate_cseq) or 0
        if cseq:
            self.send(DialogRequest(party, method, cseq, on_status))
        return cseq

    def build_ack(self, party: Party, cseq: int, body: bytes) -> AckRequest | None:
        """Return the ACK for a party's 2xx, or None if the party's remote target is unknown."""
        try:
            route = route_to_party(self.worker, party)
        except BadMessage:
            return None
        request = DialogRequest(party, "ACK", cseq, noop_status_callback, HeadersAndBody(b"", body))
        routed = _RoutedRequest(request, route)
        ack = AckRequest(route, b"%b %b ACK %d" % (party.dialog.key, party.callee_tag, cseq), routed.build)
        ack.is_destination_allowed = routed.may_go_to
        return ack

    def _deliver_to_local_uas(self, request: DialogRequest) -> None:
        """Deliver a request to this server itself, as the callee of a parked call. Its status is always 200."""

        def deliver() -> None:
            for observer in self.observers:
                response = observer.on_local_request(
                    request.recipient, request.method, request.cseq, request.content.body
                )
                if response is not None and request.on_response is not None:
                    request.on_response(response)
            request.on_status(STATUS_OK)

        # Defer a BYE, so that another worker can resume the call until the earlier messages are
        # sent.
        if request.method == "BYE":
            self.worker.transaction_layer.timers.start(
                self.worker.now, _BYE_TO_LOCAL_UAS_DELAY_S, OneShotCallback(deliver), 0
            )
        else:
            deliver()

    def _resend_with_credentials(self, request: DialogRequest, response: Message, client: Transaction) -> bool:
        """Resend a challenged request with credentials. Return False if it is not resent.

        A ping is not resent, because the challenge already shows that the party is up.
        """
        party = self.load_owned_party(request.recipient.reference)
        if party is None or request.method in _PING_METHODS:
            return False
        digest = request.digest_client or create_digest_client(self.worker, party, client)
        if digest is None or not digest.accept_challenge(response):
            report_challenge(self.worker, party, client, response)
            return False
        if cseq := request.next_cseq() if request.next_cseq else party.update(allocate_cseq):
            again = DialogRequest(party, request.method, cseq, request.on_status, request.content, request.on_response)
            again.on_undeliverable, again.on_no_response = request.on_undeliverable, request.on_no_response
            again.digest_client, again.next_cseq, again.attempt = digest, request.next_cseq, request.attempt
            self.send(again)
        return cseq is not None


class OneShotCallback(TimerOwner):
    """A callback that runs only once, when a request gets its final response or when a timer expires."""

    def __init__(self, callback: Callable[[], object] | None) -> None:
        self.callback = callback

    def on_final_status(self, status: int) -> None:
        """Run the callback because the request has completed, unless it has already run."""
        callback, self.callback = self.callback, None
        if callback is not None:
            callback()

    def on_timer(self, timer: int, now: float) -> None:
        """Run the callback because the timer expired."""
        self.on_final_status(0)


class _DialogTransactionUser(UacRequest):
    """A server-generated in-dialog request that can respond to a digest challenge."""

    sender: DialogClient
    request: DialogRequest
    is_overdue: bool

    def on_response_overdue(self, client_transaction: Transaction, now: float) -> None:
        """Follow a phone that has moved (rule R34), and report the delay once."""
        redirect_transaction(client_transaction, find_moved_party(self.worker, self.request.recipient), True)
        if self.request.on_no_response is not None and not self.is_overdue:
            self.is_overdue = True
            self.request.on_no_response(False)

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        """Report the timeout to `on_no_response`, or else as the status 408."""
        if self.request.on_no_response is not None and self.is_overdue and not self.is_finished:
            self.is_finished = True
            self.request.on_no_response(True)
        self.report_final_status(STATUS_TIMEOUT)

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response; after a challenge, a request with credentials replaces this one."""
        is_challenge = response.status in AUTH_HEADERS_BY_STATUS and not self.is_finished
        if is_challenge and self.sender._resend_with_credentials(self.request, response, client):
            self.is_finished = True
        if response.status == STATUS_OK and self.request.on_accepted is not None:
            self.request.on_accepted(client)
        is_final = response.status >= 200 and (response.status < 300 or not self.is_finished)
        response_handler = self.request.on_response if is_final else None
        if response_handler is not None and response_handler(self._restore_internal_ids(response)):
            self.ack_datagram = b""
        UacRequest.on_response_received(self, client, response, now)

    def _restore_internal_ids(self, response: Message) -> Message:
        internal = unmask_tags_in_response(self.worker.branch_and_route_signer, response)
        shift = self.request.cseq - internal.cseq
        return parse(rewrite_message(internal, header_changes_for_cseq_shift(internal, shift))) if shift else internal


def via_branch_hash_input(party: Party, method: str, cseq: int) -> bytes:
    """Return bytes that identify an in-dialog request by its dialog, party, method and CSeq. The
    request's Via branch is derived from them, so a resent request has the same branch.
    """
    return b"%b %b %d %b %d" % (party.dialog.key, party.callee_tag, party.is_caller, method.encode(), cseq)
