"""Builds and sends the in-dialog requests that the server generates on behalf of a party."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from proxy.core.client_request import AckRequest, RequestBuilder, UacRequest, noop_status_callback
from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import LegRoute, route_to_party
from proxy.dialog.bridge import (
    CallPartyReference,
    is_leg_answered_locally,
)
from proxy.dialog.cseq_shift import allocate_cseq
from proxy.dialog.deadlines import DialogTimerSettings
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.dialog import Dialog
from proxy.dialog.local_requests import (
    HeadersAndBody,
    build_in_dialog_request,
)
from proxy.dialog.tracker import DialogTracker
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.dialog_tracking.collaborators import BridgedCallHandler
from proxy.features.gateways.failover import Gateways
from proxy.features.gateways.trunk_auth import find_gateway_of_call_leg, new_cnonce
from proxy.features.toll_fraud.destinations import may_send_generated_in_dialog_request
from proxy.features.topology_hiding.b2bua_tags import (
    header_changes_for_cseq_shift,
    rewrite_tag_and_cseq_for_recipient,
    unmask_tags_in_response,
)
from proxy.features.topology_hiding.external_headers import rewrite_message
from proxy.limits.bounds import MAX_CSEQ
from proxy.limits.counters import BYES_SENT_BY_SERVER
from proxy.sip.address import Address
from proxy.sip.digest_client import AUTH_HEADERS_BY_STATUS, DigestClient
from proxy.sip.message import Message, parse
from proxy.transaction.layer import Transaction
from proxy.transaction.timers import TimerOwner

STATUS_OK = 200
SESSION_UPDATE_METHODS = ("INVITE", "UPDATE")
_BYE_TO_LOCAL_UAS_DELAY_S = 0.1

ResponseHandler = Callable[[Message], bool]  # returns True if the handler sends the ACK itself


@dataclass(slots=True)
class DialogRequest:
    """An in-dialog request to the caller, or to the callee of `leg`."""

    record: DialogRecord
    leg: Leg
    to_caller: bool
    method: str
    cseq: int
    on_status: Callable[[int], None]  # gets the final status
    content: HeadersAndBody
    digest_client: DigestClient | None = None  # set after a challenge
    on_response: ResponseHandler | None = None  # gets the final response first, with topology hiding undone
    on_undeliverable: Callable[[], None] | None = None  # replaces `on_status` if the request cannot reach the party
    attempt: int = 0  # how often the same request has failed before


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
    def bridged_calls(self) -> BridgedCallHandler:
        """The manager of transferred and parked calls, whose legs this server bridges as a B2BUA."""
        return self.worker.features[CallTracker].bridged_calls

    def load_owned_dialog(self, key: bytes) -> Dialog | None:
        """Return the dialog stored under `key`; None if it is gone or another node is responsible."""
        dialog = self.tracker.get_dialog(key)
        if dialog is None or not self.tracker.store.is_owned_by_this_node(dialog.encoded_record):
            return None
        return dialog

    def send(self, request: DialogRequest) -> None:
        """Send an in-dialog request, unless the same request already awaits a response."""
        record, leg, to_caller, method = request.record, request.leg, request.to_caller, request.method
        if not to_caller and is_leg_answered_locally(record, leg):
            self._deliver_to_local_uas(request)
            return
        party = CallPartyReference(record.key, b"", leg.tag, to_caller)
        try:
            route = route_to_party(self.worker, record, leg, to_caller)
        except BadMessage:
            request.on_status(0)
            return
        request.content = self._with_next_sdp_version(party, method, request.content)
        # at the highest CSeq, only the attempt tells a new transaction from a retransmission
        seed = via_branch_hash_input(party, method, request.cseq + (request.attempt if request.cseq == MAX_CSEQ else 0))
        client = _DialogTransactionUser(
            self.worker, method, seed, self._create_builder(request, route), request.on_status
        )
        client.on_response, client.cseq_in_dialog_record = request.on_response, request.cseq
        client.on_undeliverable, client.on_challenge = (
            request.on_undeliverable,
            partial(self._resend_with_credentials, request),
        )
        client.is_destination_allowed = partial(
            may_send_generated_in_dialog_request, self.worker, record, leg, to_caller, method
        )
        if not client.is_in_flight:
            if method == "BYE":
                self.worker.counters.add(BYES_SENT_BY_SERVER, 1)
            client.send_on_leg(route)

    def send_in_dialog_request(
        self,
        record: DialogRecord,
        leg: Leg,
        to_caller: bool,
        method: str,
        cseq: int,
        on_status: Callable[[int], None],
        content: HeadersAndBody,
        digest_client: DigestClient | None = None,
        on_response: ResponseHandler | None = None,
    ) -> None:
        """Send the `DialogRequest` with these fields."""
        self.send(DialogRequest(record, leg, to_caller, method, cseq, on_status, content, digest_client, on_response))

    def build_ack(self, record: DialogRecord, leg: Leg, to_caller: bool, cseq: int, body: bytes) -> AckRequest | None:
        """Return the ACK for a party's 2xx, or None if the party's remote target is unknown."""
        try:
            route = route_to_party(self.worker, record, leg, to_caller)
        except BadMessage:
            return None
        request = DialogRequest(record, leg, to_caller, "ACK", cseq, noop_status_callback, HeadersAndBody(b"", body))
        ack = AckRequest(route, b"%b %b ACK %d" % (record.key, leg.tag, cseq), self._create_builder(request, route))
        ack.is_destination_allowed = partial(
            may_send_generated_in_dialog_request, self.worker, record, leg, to_caller, "ACK"
        )
        return ack

    def _create_builder(self, request: DialogRequest, route: LegRoute) -> RequestBuilder:
        """Return the function that builds the request, and the ACK for its 2xx, once the listener is known."""
        party, destination = (request.record, request.leg, request.to_caller), route.destination
        authorized = self._with_credentials(
            request.content, request.digest_client, request.method, destination.request_uri
        )

        def build(method: str, via: bytes, local_hostport: bytes) -> bytes:
            content = authorized if method == request.method else HeadersAndBody()
            contact_host = local_hostport if route.peer.our_name else b""
            datagram = build_in_dialog_request(*party, method, request.cseq, destination, via, content, contact_host)
            return rewrite_tag_and_cseq_for_recipient(self.worker.branch_and_route_signer, *party, datagram)

        return build

    def _with_credentials(
        self, content: HeadersAndBody, digest_client: DigestClient | None, method: str, uri: bytes
    ) -> HeadersAndBody:
        """Return `content`, a request's headers and body, with digest authorization headers added.

        If there was no challenge, `digest_client` is None and `content` is returned unchanged.
        """
        if digest_client is None:
            return content
        cnonce = new_cnonce(self.worker.features[Gateways].random_float_function)
        lines = digest_client.authorization_headers(method.encode(), uri, cnonce, content.body)
        return replace(content, headers=content.headers + lines)

    def _with_next_sdp_version(self, party: CallPartyReference, method: str, content: HeadersAndBody) -> HeadersAndBody:
        """Return the `content` of a re-INVITE or UPDATE with its SDP o= line rewritten for `party`.

        The party then sees a new version of the SDP session that it already knows (RFC 3264 §8).
        """
        if method not in SESSION_UPDATE_METHODS or not content.body:
            return content
        return replace(content, body=self.bridged_calls.sdp_to_send(party, method, content.body))

    def _deliver_to_local_uas(self, request: DialogRequest) -> None:
        """Deliver a request to this server itself, as the callee of a parked call. Its status is always 200."""

        def deliver() -> None:
            self.bridged_calls.uas_for_call_parking.on_server_generated_request(
                request.record, request.leg, request.method, request.cseq, request.content.body, request.on_response
            )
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
        """Resend a request with trunk credentials after a gateway has challenged it. Return False if it is not resent.

        An OPTIONS ping is not resent, because the challenge already shows that the gateway is up.
        """
        tag, to_caller = request.leg.tag, request.to_caller
        gateways = self.worker.features.get(Gateways)
        dialog = self.load_owned_dialog(request.record.key)
        if gateways is None or dialog is None or request.method == "OPTIONS":
            return False
        listener: Address = self.worker.server_identity.listeners[client.listener]
        profiles = [] if to_caller else dialog.profiles()
        gateway = find_gateway_of_call_leg(gateways, profiles, client.address, listener.hostport)
        if gateway is None or not gateway.username:
            return False
        digest_client = request.digest_client or DigestClient(gateway.username, gateway.password)
        if not digest_client.accept_challenge(response):
            self.worker.log.warning("gateway refuses our login", gateway=gateway.name, status=response.status)
            return False
        allocated_cseq: list[int] = []

        def allocate(record: DialogRecord) -> bool:
            leg = record.find_callee(tag)
            allocated_cseq[:] = [0 if leg is None else allocate_cseq(leg, to_caller)]
            return allocated_cseq[0] > 0

        if not dialog.modify_record(allocate):
            return False
        record = dialog.record()
        leg = record.find_callee(tag)
        if leg is not None:
            self.send(replace(request, record=record, leg=leg, cseq=allocated_cseq[0], digest_client=digest_client))
        return leg is not None


class OneShotCallback(TimerOwner):
    """A callback that runs only once, when a request gets its final response or when a timer expires."""

    def __init__(self, callback: Callable[[], None] | None) -> None:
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

    on_challenge: Callable[[Message, Transaction], bool]
    on_response: ResponseHandler | None
    cseq_in_dialog_record: int  # CSeq in the dialog record; a B2BUA leg sees a different one

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response; after a challenge, a request with credentials replaces this one."""
        is_challenge = response.status in AUTH_HEADERS_BY_STATUS and not self.is_finished
        if is_challenge and self.on_challenge(response, client):
            self.is_finished = True
        is_final = response.status >= 200 and (response.status < 300 or not self.is_finished)
        response_handler = self.on_response if is_final else None
        if response_handler is not None and response_handler(self._restore_internal_ids(response)):
            self.ack_datagram = b""
        super().on_response_received(client, response, now)

    def _restore_internal_ids(self, response: Message) -> Message:
        internal = unmask_tags_in_response(self.worker.branch_and_route_signer, response)
        shift = self.cseq_in_dialog_record - internal.cseq
        return parse(rewrite_message(internal, header_changes_for_cseq_shift(internal, shift))) if shift else internal


def via_branch_hash_input(call_party: CallPartyReference, method: str, cseq: int) -> bytes:
    """Return bytes that identify an in-dialog request by its dialog, party, method and CSeq. The
    request's Via branch is derived from them, so a resent request has the same branch.
    """
    return b"%b %b %d %b %d" % (
        call_party.dialog_key,
        call_party.callee_tag,
        call_party.is_caller,
        method.encode(),
        cseq,
    )
