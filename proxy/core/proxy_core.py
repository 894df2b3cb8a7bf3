"""The proxy core (RFC 3261 §16): the entry point for every datagram that a worker receives.

Requests of known transactions and all responses go to the transaction layer; new requests go to the
policy. Messages that match no transaction are forwarded statelessly.
"""

from __future__ import annotations

from functools import partial
from traceback import format_tb

import cython

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.core.context import WorkerContext
from proxy.core.failed_call_messages import note_cancel
from proxy.core.hooks import PolicyHandler, get_topology_hiding_hooks
from proxy.core.next_hop.reconnecting_phones import follow_responder
from proxy.core.overload import reject_if_overloaded
from proxy.core.policy_acks import UnmatchedAckDispatcher
from proxy.core.probes import PendingProbes
from proxy.core.proxy_request import ProxyRequest, make_proxy_request
from proxy.core.stateless import (
    forward_ack_without_policy,
    forward_unmatched_cancel,
    handle_unmatched_ack,
    handle_unmatched_response,
)
from proxy.errors import BadMessage, BadUri
from proxy.limits import causes
from proxy.limits.counters import (
    BASE_COLUMN_OF_STATELESS_NXX_SENT,
    DROPPED_MALFORMED,
    INTERNAL_ERRORS,
    IPC_MESSAGES_RECEIVED,
    KEEPALIVES_RECEIVED,
    MALFORMED_REQUESTS,
    MALFORMED_RESPONSES,
    MESSAGES_WITH_BAD_HEADER,
    MESSAGES_WITH_BAD_URI,
    PARSE_ERROR_RESPONSES_SENT,
    REQUESTS_DROPPED,
    REQUESTS_RECEIVED,
    RESPONSES_RECEIVED,
    RETRANSMISSIONS_ABSORBED,
    STATEFUL_RESPONSES_RECEIVED,
    STATELESS_RESPONSES_SENT,
    STUN_REQUESTS_RECEIVED,
)
from proxy.shm.history import unreadable_input_event
from proxy.sip import scanner
from proxy.sip.address import Address, address_from_sockaddr
from proxy.sip.message import Message, parse
from proxy.sip.parse_error_response import build_parse_error_response, destination_of_parse_error_response
from proxy.sip.patching import reason_header_lines
from proxy.sip.scanner import classify_datagram
from proxy.sip.stun import stun_binding_response
from proxy.transaction.layer import Transaction
from proxy.transaction.states import TransactionMatchResult

# by `may_rewrite_from_header`
_ACK_FORWARDERS = {flag: partial(forward_ack_without_policy, flag) for flag in (False, True)}
ABSORBED_BY_TRANSACTION = int(TransactionMatchResult.ABSORBED_BY_TRANSACTION)
_REQUEST_FOR_NEW_TRANSACTION = int(TransactionMatchResult.NEW_REQUEST)
_RESPONSE_AFTER_FINAL_RESPONSE = int(TransactionMatchResult.RESPONSE_AFTER_FINAL)
_ACK_WITHOUT_TRANSACTION = int(TransactionMatchResult.STRAY_ACK)
_RESPONSE_WITHOUT_TRANSACTION = int(TransactionMatchResult.STRAY_RESPONSE)
DATAGRAM_KIND_SIP = scanner.DATAGRAM_KIND_SIP
DATAGRAM_KIND_STUN = scanner.DATAGRAM_KIND_STUN
MAX_TRACEBACK_CHARACTERS = 2_500
# placeholder for a 200 that needs no parsing if it responds to a probe
_POSSIBLE_PROBE_RESPONSE = object()
# messages parsed together before any is handled (see ARCHITECTURE.md)
_MESSAGES_PER_PARSE_BATCH = 32


class ProxyCore:
    """The entry point for all datagrams that one worker receives.

    It parses them and passes them to their transaction or to the policy. Messages to send are
    queued in the transaction layer's `outbox`.
    """

    def __init__(self, worker: WorkerContext, policy: PolicyHandler) -> None:
        self.worker = worker
        self.policy = policy
        # whether the policy ever rewrites the caller's identity
        self.policy_rewrites_caller_id = False
        self.ack_router: UnmatchedAckDispatcher | None = None  # None: the policy gets no ACKs
        self.probes = worker.features[PendingProbes] = PendingProbes(worker)

    def set_pass_unmatched_acks_to_policy(self, is_enabled: bool) -> None:
        """Set whether the ACKs that match no transaction are passed to the policy."""
        self.ack_router = (self.ack_router or UnmatchedAckDispatcher()) if is_enabled else None

    def receive_batch(self, batch: list[tuple[int, bytes, int, bytes]]) -> None:
        """Process a batch of (listener, sockaddr, receive time in ns, data) datagrams.

        Datagrams are parsed in groups, and each group's responses are handled before its requests,
        because the code for parsing, responses and requests does not fit into the L1 cache
        together. UDP guarantees no order between different senders.
        """
        layer = self.worker.transaction_layer
        start = 0
        while start < len(batch):
            part = batch[start : start + _MESSAGES_PER_PARSE_BATCH]
            messages = [
                _POSSIBLE_PROBE_RESPONSE if self.probes.may_match(data) else _parse_datagram(listener, data)
                for listener, _, _, data in part
            ]
            response_mask = 0  # bitmask of the datagrams that are responses
            for index in range(len(messages)):
                parsed = messages[index]
                if parsed is _POSSIBLE_PROBE_RESPONSE:
                    response_mask |= 1 << index
                elif isinstance(parsed, Message):
                    message = parsed
                    if not message.is_request:
                        response_mask |= 1 << index
                    layer.prefetch_transaction_bucket(message)
            if response_mask:
                self._handle_datagrams_in_bit_mask(part, messages, response_mask)
            self._handle_datagrams_in_bit_mask(part, messages, ~response_mask)
            start += _MESSAGES_PER_PARSE_BATCH

    def _handle_datagrams_in_bit_mask(
        self, datagrams: list[tuple[int, bytes, int, bytes]], parsed: list[object], selection_mask: int
    ) -> None:
        """Handle each datagram of a batch whose bit is set in `selection_mask`.

        This lets the responses of a group be handled before its requests.
        """
        shedder = self.worker.load_shedder
        for index in range(len(datagrams)):
            if not selection_mask >> index & 1:
                continue
            listener, sockaddr, received_ns, data = datagrams[index]
            if shedder.shed_if_received_before_ns:
                shedder.flag_message_if_queued_too_long(received_ns)
            self._handle_datagram(parsed[index], data, sockaddr, listener)

    def _handle_datagram(self, parsed: object, data: bytes, sockaddr: bytes, listener: int) -> None:
        """Handle one received datagram, given the result of parsing it.

        An exception is caught and logged, so that it affects only this datagram.
        """
        try:
            if listener == LISTENER_ID_FOR_IPC_MESSAGES:
                self._dispatch_internal_message(data)
            elif parsed is _POSSIBLE_PROBE_RESPONSE:
                if not self.probes.receive_unparsed(data):
                    self.receive(data, address_from_sockaddr(sockaddr), listener)
            else:
                self._dispatch_parsed_message(parsed, data, address_from_sockaddr(sockaddr), listener)
        except Exception as error:  # noqa: BLE001 - one bad datagram must not crash the worker
            self._on_internal_error(error, data, sockaddr, listener)

    def _on_internal_error(self, error: Exception, data: bytes, sockaddr: bytes, listener: int) -> None:
        """Log an exception raised while handling a datagram, and reply 500 statelessly."""
        self.log_internal_error(error, data[:80].partition(b"\r\n")[0])
        if listener != LISTENER_ID_FOR_IPC_MESSAGES:
            bad_message = BadMessage("Internal Error", 500)
            self._reply_stateless(data, bad_message, address_from_sockaddr(sockaddr), listener)

    def log_internal_error(self, error: Exception, message: bytes = b"") -> None:
        """Count and log an internal error raised by a datagram or timer."""
        self.worker.counters.add(INTERNAL_ERRORS, 1)
        trace = "".join(format_tb(error.__traceback__))[-MAX_TRACEBACK_CHARACTERS:]
        self.worker.log.error("internal error", error=repr(error), message=message, trace=trace)

    def _dispatch_internal_message(self, data: bytes) -> None:
        """Dispatch a message from another process of this node to its handler."""
        self.worker.counters.add(IPC_MESSAGES_RECEIVED, 1)
        handler = self.worker.internal_message_handlers.get(data[0]) if data else None
        if handler is not None:
            handler(data[1:])

    def receive(self, data: bytes, source: Address, listener: int) -> None:
        """Parse and dispatch one datagram from the network."""
        self._dispatch_parsed_message(_parse_datagram(listener, data), data, source, listener)

    def replay_request(self, data: bytes, source: Address, listener: int) -> None:
        """Handle a stored request again. It is not counted, because a node infers from that count that it is online."""
        message = _parse_datagram(listener, data)
        try:
            if isinstance(message, Message) and message.is_request:
                self._receive_request(message, source, listener)
        except BadMessage as error:
            self._reject_malformed(data, error, source, listener)

    def _dispatch_parsed_message(self, parsed: object, data: bytes, source: Address, listener: int) -> None:
        """Dispatch a result of `_parse_datagram` as a request, a response or a non-SIP datagram."""
        try:
            if not isinstance(parsed, Message):
                self._handle_non_sip(parsed, data, source, listener)
                return
            message = parsed
            if message.is_request:
                self.worker.counters.add(REQUESTS_RECEIVED, 1)
                self._receive_request(message, source, listener)
            else:
                self._receive_response(message, source, listener)
        except BadMessage as error:
            self._reject_malformed(data, error, source, listener)

    def _handle_non_sip(self, parsed: object, data: bytes, source: Address, listener: int) -> None:
        """Handle a parse error or a keepalive; STUN binding requests get a response.

        A CRLF keepalive gets none, because RFC 5626 §3.5.1 defines no pong for UDP.
        """
        # re-raising would create a reference cycle via the traceback
        if isinstance(parsed, BadMessage):
            self._reject_malformed(data, parsed, source, listener)
        elif isinstance(parsed, Exception):
            self._on_internal_error(parsed, data, source.sockaddr, listener)
        elif classify_datagram(data) == DATAGRAM_KIND_STUN:
            self.worker.counters.add(STUN_REQUESTS_RECEIVED, 1)
            response = stun_binding_response(data, source)
            if response:
                self.worker.transaction_layer.send_stateless(response, source, listener)
        else:
            self.worker.counters.add(KEEPALIVES_RECEIVED, 1)

    def _reject_malformed(self, data: bytes, error: BadMessage, source: Address, listener: int) -> None:
        """Count a malformed message, and reply 4xx if it is a request that can be replied to."""
        counters = self.worker.counters
        counters.add(MESSAGES_WITH_BAD_HEADER, 1)
        if isinstance(error, BadUri):
            counters.add(MESSAGES_WITH_BAD_URI, 1)
        self.worker.log.debug("malformed message", source=source.hostport, error=error.reason)
        if self._reply_stateless(data, error, source, listener):
            counters.add(MALFORMED_REQUESTS, 1)
            if data.startswith((b"REGISTER ", b"INVITE ")):
                event = unreadable_input_event(
                    self.worker.wall_ms, source.hostport, causes.INVALID_REQUEST, error.reason
                )
                self.worker.log.add_to_event_history(event)
        else:
            counters.add(DROPPED_MALFORMED, 1)
            if data.startswith(b"SIP/2.0 "):
                counters.add(MALFORMED_RESPONSES, 1)

    def _reply_stateless(self, data: bytes, error: BadMessage, source: Address, listener: int) -> bool:
        """Send a stateless error response to the unparsed request `data`, with the status code of
        `error`. Return False if no response can be built from it.
        """
        response = build_parse_error_response(data, error, source)
        if response is None:
            return False
        counters = self.worker.counters
        counters.add(STATELESS_RESPONSES_SENT, 1)
        counters.add(PARSE_ERROR_RESPONSES_SENT, 1)
        counters.add(BASE_COLUMN_OF_STATELESS_NXX_SENT + error.status // 100, 1)
        self.worker.transaction_layer.send_stateless(
            response, destination_of_parse_error_response(response, source), listener
        )
        return True

    def _receive_request(self, message: Message, source: Address, listener: int) -> None:
        """Handle a request: absorb a retransmission, process ACK or CANCEL, or run the policy."""
        worker = self.worker
        match = worker.transaction_layer.match_received_message(message, worker.now)
        if match == ABSORBED_BY_TRANSACTION:
            if message.method != "ACK":  # the ACK for a non-2xx is not a retransmission
                worker.counters.add(RETRANSMISSIONS_ABSORBED, 1)
        elif match == _ACK_WITHOUT_TRANSACTION:
            self._receive_unmatched_ack(make_proxy_request(worker, message, source, listener))
        elif message.data[message.start] == ord("C") and message.method == "CANCEL":
            self._receive_cancel(make_proxy_request(worker, message, source, listener))
        elif match == _REQUEST_FOR_NEW_TRANSACTION and not (
            worker.load_shedder.is_shedding and reject_if_overloaded(worker, message, source, listener)
        ):
            make_proxy_request(worker, message, source, listener).run(self.policy)

    def _receive_unmatched_ack(self, ack: ProxyRequest) -> None:
        """Forward an ACK that matches no transaction, or let the policy route it."""
        if self.worker.send_to_anycast_peers is not None:  # another node may be retransmitting a failure response
            self.worker.send_to_anycast_peers(ack.message.data)
        may_rewrite_from = self.policy_rewrites_caller_id
        if self.ack_router is None:
            handle_unmatched_ack(ack, _ACK_FORWARDERS[may_rewrite_from])
        else:
            self.ack_router.on_ack(ack, self.policy, may_rewrite_from)

    def _receive_response(self, message: Message, source: Address, listener: int) -> None:
        """Pass a response to its client transaction, or forward it if our Via branch is valid."""
        worker = self.worker
        worker.counters.add(RESPONSES_RECEIVED, 1)
        if source.flow and message.cseq_method == "INVITE":
            _check_connection_of_response(worker, message, source)
        match = worker.transaction_layer.match_received_message(message, worker.now)
        if match != ABSORBED_BY_TRANSACTION and 200 <= message.status < 300 and message.cseq_method == "INVITE":
            observer, has_failed = worker.features.dialog_observer, match == _RESPONSE_AFTER_FINAL_RESPONSE
            if (
                observer is not None and observer.forks.hang_up_stray_answer(message, source, listener, has_failed)
            ) or has_failed:
                return
        if match == _RESPONSE_WITHOUT_TRANSACTION:
            if self.probes.receive(message):
                return
            upstream_branch = handle_unmatched_response(worker, message, source, listener)
            if upstream_branch and self.ack_router is not None:
                self.ack_router.on_stateless_response(message, upstream_branch)
            return
        worker.counters.add(STATEFUL_RESPONSES_RECEIVED, 1)
        if match == _RESPONSE_AFTER_FINAL_RESPONSE and worker.send_to_anycast_peers is not None:
            worker.send_to_anycast_peers(message.data)

    def _receive_cancel(self, request: ProxyRequest) -> None:
        """Reply to a CANCEL and cancel its INVITE, or forward it statelessly (RFC 3261 §9.2, §16.10)."""
        worker = self.worker
        server = worker.transaction_layer.find_cancelled_invite(request.message)
        if server is None:
            if not forward_unmatched_cancel(request, self.policy_rewrites_caller_id):
                request.reply(481)
            return
        invite = server.transaction_user
        message = request.message
        if (
            isinstance(invite, ProxyRequest)
            and not _cancel_matches_invite(message, invite.message)
            and not _cancel_matches_invite(_undo_topology_hiding_in_cancel(worker, message), invite.message)
        ):
            worker.counters.add(REQUESTS_DROPPED, 1)  # forged CANCEL with a guessed branch
            return
        request.reply(200)
        if isinstance(invite, ProxyRequest):
            note_cancel(invite, request)
            invite.cancel(reason_header_lines(request.message), worker.now)


def _undo_topology_hiding_in_cancel(worker: WorkerContext, cancel: Message) -> Message:
    """Return a CANCEL with topology hiding undone."""
    restored = get_topology_hiding_hooks(worker).undo_hiding_in_request(cancel)
    return cancel if restored is None else restored[0]


def _cancel_matches_invite(cancel: Message, invite: Message) -> bool:
    """Return True if a CANCEL has its INVITE's Call-ID, From tag and CSeq (RFC 3261 §9.1).

    The source address is not compared: mobile phones change it during a call, and carriers send
    from several.
    """
    return cancel.call_id == invite.call_id and cancel.from_tag == invite.from_tag and cancel.cseq == invite.cseq


@cython.cfunc  # type: ignore[untyped-decorator]
@cython.locals(worker=WorkerContext, response=Message, source=Address, client=Transaction)  # type: ignore[untyped-decorator]
def _check_connection_of_response(worker: WorkerContext, response: Message, source: Address) -> None:
    """Move an INVITE to the connection of its response, if the connection on which it was sent has closed."""
    client = worker.transaction_layer.find_client_transaction(response.branch, "INVITE")
    if client is None or not client.address.flow or client.address.flow == source.flow:
        return
    if worker.open_connection_tables is not None and not worker.open_connection_tables.is_open(client.address.flow):
        follow_responder(client, source)


def _parse_datagram(listener: int, data: bytes) -> object:
    """Parse a datagram. Return the message, the parse exception, or None if it is not SIP."""
    if listener == LISTENER_ID_FOR_IPC_MESSAGES or classify_datagram(data) != DATAGRAM_KIND_SIP:
        return None
    try:
        return parse(data)
    except Exception as error:  # noqa: BLE001 - handled later, in order
        return error
