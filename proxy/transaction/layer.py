"""The SIP transaction layer, sans-I/O: it takes messages and time, and queues datagrams.

The worker parses a message, passes it to `TransactionLayer.match_received_message`, fires the due
timers, and sends the contents of `outbox`. The layer uses no socket, clock or randomness. Matching
follows RFC 3261 §17.1.3 and §17.2.3.
"""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.errors import BadMessage
from proxy.limits.bounds import BYTES_PER_TRANSACTION_SLOT
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_ack
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from proxy.transaction.matching import TransactionEntry, TransactionTable, has_magic_cookie, server_transaction_key
from proxy.transaction.states import (
    INITIAL_TRANSITIONS,
    TransactionAction,
    TransactionCounterId,
    TransactionEvent,
    TransactionKind,
    TransactionMatchResult,
    TransactionState,
    flatten_transition_table,
)
from proxy.transaction.timers import TimerConfig, TimerOwner, Timers

ABSORBED_BY_TRANSACTION = int(TransactionMatchResult.ABSORBED_BY_TRANSACTION)
NEW_REQUEST = int(TransactionMatchResult.NEW_REQUEST)
STRAY_ACK = int(TransactionMatchResult.STRAY_ACK)
STRAY_RESPONSE = int(TransactionMatchResult.STRAY_RESPONSE)
RESPONSE_AFTER_FINAL = int(TransactionMatchResult.RESPONSE_AFTER_FINAL)

_STATE_COMPLETED = int(TransactionState.COMPLETED)
_STATE_ACCEPTED = int(TransactionState.ACCEPTED)
_STATE_TERMINATED = int(TransactionState.TERMINATED)
REQUEST_RECEIVED_AGAIN = int(TransactionEvent.REQUEST_RECEIVED_AGAIN)
ACK_RECEIVED = int(TransactionEvent.ACK_RECEIVED)
TU_SENDS_1XX = int(TransactionEvent.TU_SENDS_1XX)
TU_SENDS_2XX = int(TransactionEvent.TU_SENDS_2XX)
TU_SENDS_300_699 = int(TransactionEvent.TU_SENDS_300_699)
RECEIVED_1XX = int(TransactionEvent.RECEIVED_1XX)
RECEIVED_2XX = int(TransactionEvent.RECEIVED_2XX)
RECEIVED_300_699 = int(TransactionEvent.RECEIVED_300_699)
TRANSPORT_ERROR = int(TransactionEvent.TRANSPORT_ERROR)
RETRANSMIT_TIMER_FIRED = int(TransactionEvent.RETRANSMIT_TIMER_FIRED)
TIMEOUT_TIMER_FIRED = int(TransactionEvent.TIMEOUT_TIMER_FIRED)
CLEANUP_TIMER_FIRED = int(TransactionEvent.CLEANUP_TIMER_FIRED)
_STIMULUS_COUNT = len(TransactionEvent)
_STATE_COUNT = len(TransactionState)
_STIMULUS_IGNORED = -1  # next-state value for an ignored stimulus
_NO_ACTION = -1  # marks an unused action slot
SEND_RESPONSE = int(TransactionAction.SEND_RESPONSE)
RESEND_RESPONSE = int(TransactionAction.RESEND_RESPONSE)
SEND_REQUEST = int(TransactionAction.SEND_REQUEST)
SEND_ACK = int(TransactionAction.SEND_ACK)
PASS_TO_TU = int(TransactionAction.PASS_TO_TU)
REPORT_TIMEOUT = int(TransactionAction.REPORT_TIMEOUT)
REPORT_TRANSPORT_ERROR = int(TransactionAction.REPORT_TRANSPORT_ERROR)
START_RETRANSMIT_TIMER = int(TransactionAction.START_RETRANSMIT_TIMER)
START_RETRANSMIT_TIMER_T2 = int(TransactionAction.START_RETRANSMIT_TIMER_T2)
START_TIMEOUT_TIMER = int(TransactionAction.START_TIMEOUT_TIMER)
START_CLEANUP_TIMER = int(TransactionAction.START_CLEANUP_TIMER)
START_CLEANUP_TIMER_T4 = int(TransactionAction.START_CLEANUP_TIMER_T4)

CLIENT_INVITE = int(TransactionKind.CLIENT_INVITE)
CLIENT_NON_INVITE = int(TransactionKind.CLIENT_NON_INVITE)
SERVER_INVITE = int(TransactionKind.SERVER_INVITE)
SERVER_NON_INVITE = int(TransactionKind.SERVER_NON_INVITE)
_MAX_ACTIONS_PER_TRANSITION = 3
if not cython.compiled:
    NEXT_STATE, ACTIONS = (
        [0] * (4 * _STATE_COUNT * _STIMULUS_COUNT),
        [0] * (4 * _STATE_COUNT * _STIMULUS_COUNT * _MAX_ACTIONS_PER_TRANSITION),
    )
for row, entry in enumerate(step for machine in TransactionKind for step in flatten_transition_table(machine)):
    NEXT_STATE[row] = _STIMULUS_IGNORED if entry is None else entry[0]
    for column in range(_MAX_ACTIONS_PER_TRANSITION):
        done = () if entry is None else entry[1]
        ACTIONS[row * _MAX_ACTIONS_PER_TRANSITION + column] = done[column] if column < len(done) else _NO_ACTION
_INITIAL_STATE_BY_TRANSACTION_TYPE = tuple(int(INITIAL_TRANSITIONS[machine][0]) for machine in TransactionKind)
_INITIAL_ACTIONS_BY_TRANSACTION_TYPE = tuple(
    tuple(int(action) for action in INITIAL_TRANSITIONS[machine][1]) for machine in TransactionKind
)
_STAT_FINAL_RESPONSES_BY_CLASS = int(TransactionCounterId.FINAL_RESPONSES_BY_CLASS)
_STAT_FIRST_REQUEST_RETRANSMISSIONS = int(TransactionCounterId.FIRST_REQUEST_RETRANSMISSIONS)
_STAT_LATER_REQUEST_RETRANSMISSIONS = int(TransactionCounterId.LATER_REQUEST_RETRANSMISSIONS)
_STAT_RESPONSE_RESENT = int(TransactionCounterId.RESPONSE_RESENT)
_STAT_CLIENT_TIMEOUTS = int(TransactionCounterId.CLIENT_TIMEOUTS)
_TRANSACTION_STAT_COUNT = 1 + max(TransactionCounterId)


class TransactionUser(TimerOwner):
    """Base class of the transaction user (TU, RFC 3261 §5); override the callbacks needed."""

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response that a client transaction passes to its transaction user."""

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        """Handle a transaction that has timed out without a final response or an ACK (timer B, F or H of RFC 3261)."""

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        """Handle a failure to send one of the transaction's messages."""

    def on_response_overdue(self, client_transaction: Transaction, now: float) -> None:
        """Handle a request that has had no response for some time but has not timed out.

        For an INVITE, this is called whenever timer A fires, on any transport. For other methods, it is
        called when the retransmission interval (timer E) reaches T2.
        """

    def on_invite_rejected(self, client: Transaction, response: Message) -> None:
        """Handle the first failure response to an INVITE, just before the ACK replaces it in `client.datagram`."""

    def on_transaction_released(self, transaction: Transaction) -> None:
        """Handle the end of a transaction. The transaction user must drop its references to it,
        because the garbage collector does not see all of the core's objects.
        """


class Transaction(TransactionEntry):
    """A SIP server or client transaction. `transaction_type` selects one of the four state machines
    of RFC 3261 §17: client or server, INVITE or non-INVITE. `address` is the remote address to
    which its messages are sent.

    `datagram` is the message to retransmit: a server's last response, or a client's request or,
    after a non-2xx final response, its ACK. `call_id_hash` is the Call-ID hash, or 0 if it was not
    given.
    """

    def initialize(
        self,
        layer: TransactionLayer,
        transaction_type: int,
        transaction_user: TransactionUser,
        address: Address,
        listener: int,
        call_id_hash: int,
    ) -> None:
        """Set the fields of a newly created transaction. This is separate from `__init__` because
        passing arguments to a constructor is slower.
        """
        self.layer = layer
        self.transaction_type = transaction_type
        self.call_id_hash = call_id_hash
        self.transaction_user: TransactionUser | None = transaction_user
        self.address = address
        self.listener = listener
        self.state: int = _INITIAL_STATE_BY_TRANSACTION_TYPE[transaction_type]
        self.retransmit_interval_s = 0.0
        self.datagram = b""
        self.capacity_slots_used = 0  # share of the layer's capacity

    def set_destination_address(self, address: Address) -> None:
        """Send the transaction's further messages to `address`."""
        self.address = address

    def on_timer(self, timer: int, now: float) -> None:
        """Handle an expired timer of the transaction's state machine, or of its transaction user."""
        if timer >= _STIMULUS_COUNT:
            if self.transaction_user is not None:
                self.transaction_user.on_timer(timer - _STIMULUS_COUNT, now)
        elif self.state != _STATE_TERMINATED:
            has_transition = self.layer.apply_event_to_state_machine(self, timer, None, now)
            if has_transition and timer == RETRANSMIT_TIMER_FIRED and self.transaction_type >= SERVER_INVITE:
                self.layer.stats[_STAT_RESPONSE_RESENT] += 1

    def start_transaction_user_timer(self, now: float, duration: float, timer: int) -> None:
        """Start a timer that calls the transaction user's `on_timer` after `duration` seconds.

        Nothing is called if the transaction user (TU) has been detached from the transaction by
        then. The timer refers only to the transaction, so it does not keep the TU in memory after
        the final response. A timer that the TU started directly would do so.
        """
        self.layer.timers.start(now, duration, self, _STIMULUS_COUNT + timer)

    def send_response(self, status: int, datagram: bytes, now: float) -> bool:
        """Send the transaction user's response; return False if the state does not allow it."""
        stimulus = TU_SENDS_300_699
        if status < 200:
            stimulus = TU_SENDS_1XX
        elif status < 300:
            stimulus = TU_SENDS_2XX
        if (
            NEXT_STATE[(self.transaction_type * _STATE_COUNT + self.state) * _STIMULUS_COUNT + stimulus]
            == _STIMULUS_IGNORED
        ):
            return False
        self.datagram = datagram
        self.layer.count_message_size_against_capacity(self, len(datagram))
        if 200 <= status < 700 and self.state < _STATE_COMPLETED:
            self.layer.stats[_STAT_FINAL_RESPONSES_BY_CLASS + status // 100] += 1
        return self.layer.apply_event_to_state_machine(self, stimulus, None, now)


class TransactionLayer:
    """The transaction layer of one worker, which holds all of its SIP transactions.

    Memory is counted in slots of `BYTES_PER_TRANSACTION_SLOT` bytes. Each transaction takes at least
    one slot, and several if it stores a large message. New requests are admitted up to `capacity`
    slots (see `is_at_limit`). As many again are a reserve for the calls that have been admitted (see
    `is_full`), because a call's BYE takes as many slots as its INVITE.

    Messages to send are appended to `outbox`, as (datagram, address, listener, transaction or
    None).
    """

    def __init__(self, config: TimerConfig, capacity: int) -> None:
        self.t1 = config.t1
        self.t2 = config.t2
        self.t4 = config.t4
        self.transaction_timeout_s = 64 * config.t1
        self.capacity = capacity
        self.capacity_slots_used = 0  # capacity slots in use
        self.timers = Timers()
        self.t1_timer_queue = self.timers.get_queue_for_duration(self.t1)
        self.t4_timer_queue = self.timers.get_queue_for_duration(self.t4)
        self.timeout_timer_queue = self.timers.get_queue_for_duration(self.transaction_timeout_s)
        self.server_transactions = TransactionTable(capacity)
        self.client_transactions = TransactionTable(capacity, is_keyed_by_own_via_branch=True)
        self.outbox: list[QueuedOutgoingDatagram] = []
        self.has_queued_failure_ack = False  # `outbox` may hold an ACK for a failure response
        # receives responses to locally generated requests
        self.on_response_to_local_request: Callable[[bytes], None] | None = None
        if not cython.compiled:
            self.stats = [0] * _TRANSACTION_STAT_COUNT

    def get_stats(self) -> list[int]:
        """Return the cumulative transaction statistics, indexed by `TransactionCounterId`."""
        return [self.stats[column] for column in range(_TRANSACTION_STAT_COUNT)]

    def is_full(self) -> bool:
        """Return True if both the capacity and the reserve are used up, so that no transaction may be created."""
        return self.capacity_slots_used >= 2 * self.capacity

    def is_at_limit(self) -> bool:
        """Return True if a server transaction and one client transaction would need the reserve."""
        return self.capacity_slots_used + 1 >= self.capacity

    def count_message_size_against_capacity(self, transaction: Transaction, size_bytes: int) -> None:
        """Count a stored message of `size_bytes` bytes against the transaction layer's capacity.
        Capacity is measured in slots: a transaction takes one, plus one for every
        `BYTES_PER_TRANSACTION_SLOT` bytes of its largest message.

        A large message makes its transaction occupy several slots.
        """
        slots = 1 + size_bytes // BYTES_PER_TRANSACTION_SLOT
        if slots > transaction.capacity_slots_used:
            self.capacity_slots_used += slots - transaction.capacity_slots_used
            transaction.capacity_slots_used = slots

    def prefetch_transaction_bucket(self, message: Message) -> None:
        """Load the hash bucket of a message's transaction into the CPU cache, ahead of the lookup."""
        if not message.is_request:
            self.client_transactions.prefetch(message.branch)
        elif self.server_transactions.transaction_count and has_magic_cookie(message.branch):
            self.server_transactions.prefetch(server_transaction_key(message))

    def match_received_message(self, message: Message, now: float) -> int:
        """Match a received message to a transaction and return a `TransactionMatchResult` value."""
        if not message.is_request:
            return self._receive_response(message, now)
        method = message.method
        if method == "ACK":
            return self._receive_ack(message, now)
        server = self.find_server_transaction(message, method)
        if server is None:
            return NEW_REQUEST
        self.apply_event_to_state_machine(server, REQUEST_RECEIVED_AGAIN, message, now)
        return ABSORBED_BY_TRANSACTION

    def _receive_ack(self, ack: Message, now: float) -> int:
        """Match an ACK: absorb it for a non-2xx response, and pass it on for a 2xx (RFC 6026)."""
        server = self.find_server_transaction(ack, "INVITE")
        if server is None:
            return STRAY_ACK
        self.apply_event_to_state_machine(server, ACK_RECEIVED, ack, now)
        return STRAY_ACK if server.state == _STATE_ACCEPTED else ABSORBED_BY_TRANSACTION

    def _receive_response(self, response: Message, now: float) -> int:
        """Pass a response to its client transaction (RFC 3261 §17.1.3) and return a `TransactionMatchResult` value."""
        client = self.find_client_transaction(response.branch, response.cseq_method)
        if client is None:
            return STRAY_RESPONSE
        self.count_message_size_against_capacity(client, len(response.data))
        stimulus = RECEIVED_300_699
        if response.status < 200:
            stimulus = RECEIVED_1XX
        elif response.status < 300:
            stimulus = RECEIVED_2XX
        if self.apply_event_to_state_machine(client, stimulus, response, now) or (
            client.transaction_type == CLIENT_INVITE and (stimulus != RECEIVED_2XX or client.state != _STATE_COMPLETED)
        ):
            return ABSORBED_BY_TRANSACTION
        return RESPONSE_AFTER_FINAL

    def find_cancelled_invite(self, cancel: Message) -> Transaction | None:
        """Return the INVITE server transaction that a CANCEL targets (RFC 3261 §9.2), or None."""
        return self.find_server_transaction(cancel, "INVITE")

    def find_server_transaction(self, request: Message, method: str) -> Transaction | None:
        """Return the server transaction for `method` that matches `request` by the rules of RFC
        3261 §17.2.3, or None.
        """
        if not self.server_transactions.transaction_count:
            return None  # avoids computing the key
        transaction: Transaction | None = self.server_transactions.find(method, server_transaction_key(request))
        return transaction

    def get_server_transaction(self, request: Message) -> Transaction | None:
        """Return the server transaction that would absorb this request, or None."""
        return self.find_server_transaction(request, request.method)

    def last_response(self, request: Message) -> bytes:
        """Return the response that a request's server transaction would retransmit, or b""."""
        server = self.find_server_transaction(request, request.method)
        return b"" if server is None else server.datagram

    def find_client_transaction(self, branch: bytes, method: str) -> Transaction | None:
        """Return the client transaction with this branch and method, or None."""
        transaction: Transaction | None = self.client_transactions.find(method, branch)
        return transaction

    def create_server_transaction(
        self, request: Message, address: Address, listener: int, user: TransactionUser
    ) -> Transaction:
        """Create the server transaction for a request; its responses go to `address`."""
        method = request.method
        machine = SERVER_INVITE if method == "INVITE" else SERVER_NON_INVITE
        call = hash_call_id(request.call_id)
        server = Transaction.__new__(Transaction)
        server.initialize(self, machine, user, address, listener, call)
        self.server_transactions.add(method, server_transaction_key(request), server)
        self.count_message_size_against_capacity(server, len(request.data))
        return server

    def send_request(
        self,
        branch: bytes,
        method: str,
        datagram: bytes,
        address: Address,
        listener: int,
        user: TransactionUser,
        now: float,
        call_id_hash: int = 0,
    ) -> Transaction:
        """Create a client transaction for this branch and method, and send its request."""
        machine = CLIENT_INVITE if method == "INVITE" else CLIENT_NON_INVITE
        client = Transaction.__new__(Transaction)
        client.initialize(self, machine, user, address, listener, call_id_hash)
        client.datagram = datagram
        self.client_transactions.add(method, branch, client)
        self.count_message_size_against_capacity(client, len(datagram))
        for action in _INITIAL_ACTIONS_BY_TRANSACTION_TYPE[machine]:
            self._perform_action(client, action, None, now)
        return client

    def restore_invite_transaction(
        self, invite: Message, address: Address, listener: int, user: TransactionUser, call_id_hash: int
    ) -> Transaction:
        """Create the client transaction of an INVITE that another worker has sent.

        It starts in the Proceeding state, so nothing is sent and no timer runs.
        """
        client: Transaction = cython.declare(Transaction, Transaction.__new__(Transaction))
        client.initialize(self, CLIENT_INVITE, user, address, listener, call_id_hash)
        client.state = TransactionState.PROCEEDING
        client.datagram = invite.data
        self.client_transactions.add("INVITE", invite.branch, client)
        self.count_message_size_against_capacity(client, len(invite.data))
        return client

    def send_stateless(self, datagram: bytes, address: Address, listener: int) -> None:
        """Send a datagram statelessly, without a transaction."""
        if listener == LISTENER_ID_FOR_OWN_REQUESTS:
            self._deliver_locally(datagram)
        else:
            self.outbox.append((datagram, address, listener, None))

    def _deliver_locally(self, datagram: bytes) -> None:
        """Deliver the response to a request that this worker generated itself. It goes to the
        `on_response_to_local_request` callback instead of the network.
        """
        if datagram and self.on_response_to_local_request is not None:
            self.on_response_to_local_request(datagram)

    def apply_event_to_state_machine(
        self, transaction: Transaction, event: int, message: Message | None, now: float
    ) -> bool:
        """Apply an event (`event`), such as a received message or an expired timer, to a
        transaction's state machine. Return False if the current state ignores that event.
        """
        row = (transaction.transaction_type * _STATE_COUNT + transaction.state) * _STIMULUS_COUNT + event
        state = NEXT_STATE[row]
        if state == _STIMULUS_IGNORED:
            return False
        transaction.state = state
        for column in range(
            row * _MAX_ACTIONS_PER_TRANSITION, row * _MAX_ACTIONS_PER_TRANSITION + _MAX_ACTIONS_PER_TRANSITION
        ):
            if ACTIONS[column] == _NO_ACTION:
                break
            self._perform_action(transaction, ACTIONS[column], message, now)
        if state >= _STATE_COMPLETED:
            self._clean_up(transaction)
        return True

    def _perform_action(self, transaction: Transaction, action: int, message: Message | None, now: float) -> None:
        """Perform one `TransactionAction` of a state machine transition."""
        if action == PASS_TO_TU:
            self._pass_to_transaction_user(transaction, message, now)
        elif action == SEND_RESPONSE:
            self._queue_datagram(transaction)
        elif action == START_CLEANUP_TIMER:
            self.timeout_timer_queue.start(now + self.transaction_timeout_s, transaction, CLEANUP_TIMER_FIRED)
        elif action == START_CLEANUP_TIMER_T4:
            self.t4_timer_queue.start(now + self.t4, transaction, CLEANUP_TIMER_FIRED)
        elif action == START_RETRANSMIT_TIMER:
            self._start_retransmit(transaction, now)
        elif action == START_RETRANSMIT_TIMER_T2:
            if transaction.retransmit_interval_s >= self.t2:
                self._report_slow_response(transaction, now)
            transaction.retransmit_interval_s = self.t2
            self.timers.start(now, self.t2, transaction, RETRANSMIT_TIMER_FIRED)
        elif action == START_TIMEOUT_TIMER:
            self.timeout_timer_queue.start(now + self.transaction_timeout_s, transaction, TIMEOUT_TIMER_FIRED)
        elif action == RESEND_RESPONSE:
            self._queue_datagram(transaction)
        elif action == SEND_REQUEST:
            if transaction.retransmit_interval_s > 0:
                if transaction.transaction_type == CLIENT_INVITE:
                    self._report_slow_response(transaction, now)
                if transaction.address.transport or transaction.state == _STATE_TERMINATED:
                    return
                self.stats[self._retransmit_stat_index(transaction.retransmit_interval_s)] += 1
            self._queue_datagram(transaction)
        elif action == SEND_ACK:
            self._send_ack(transaction, message)
        else:
            self._report_failure(transaction, action, now)

    def _queue_datagram(self, transaction: Transaction) -> None:
        """Queue the transaction's stored datagram for sending, if it has one."""
        if transaction.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            self._deliver_locally(transaction.datagram)
        elif transaction.datagram:
            self.outbox.append((transaction.datagram, transaction.address, transaction.listener, transaction))

    def _start_retransmit(self, transaction: Transaction, now: float) -> None:
        """Start the retransmission timer (timer A, E or G of RFC 3261). The first interval is T1,
        and each later one is twice as long. The intervals of timers E and G never exceed T2
        (§17.1.2.2, §17.2.1).
        """
        if transaction.address.transport and transaction.transaction_type >= SERVER_INVITE:
            return  # reliable transport; timers A and E still run, to detect slow responses
        if not transaction.retransmit_interval_s:
            transaction.retransmit_interval_s = self.t1
            self.t1_timer_queue.start(now + self.t1, transaction, RETRANSMIT_TIMER_FIRED)
            return
        interval = transaction.retransmit_interval_s * 2
        if interval >= self.t2 and transaction.transaction_type != CLIENT_INVITE:
            interval = self.t2
            if transaction.transaction_type == CLIENT_NON_INVITE:
                self._report_slow_response(transaction, now)
        transaction.retransmit_interval_s = interval
        self.timers.start(now, interval, transaction, RETRANSMIT_TIMER_FIRED)

    def _retransmit_stat_index(self, interval: float) -> int:
        """Return the index in `stats` of the counter for a request retransmission.

        The first, the second, the third and all later retransmissions are counted separately. They
        are told apart by `interval`, the retransmission interval in seconds, which doubles from T1.
        """
        if interval >= 8 * self.t1:
            return _STAT_LATER_REQUEST_RETRANSMISSIONS
        return _STAT_FIRST_REQUEST_RETRANSMISSIONS + (interval >= 2 * self.t1) + (interval >= 4 * self.t1)

    def _send_ack(self, client: Transaction, response: Message | None) -> None:
        """Send the ACK for a non-2xx final response, and store it for retransmission in place of the INVITE."""
        if response is not None and not client.datagram.startswith(b"ACK "):
            if client.transaction_user is not None:
                client.transaction_user.on_invite_rejected(client, response)
            try:
                client.datagram = build_ack(parse(client.datagram), response)
            except BadMessage:
                # the sent request exceeds our parser's limits; wait for timer D
                client.datagram = b""
        self._queue_datagram(client)
        self.has_queued_failure_ack = True

    def pop_deferrable_non_2xx_acks(self) -> list[QueuedOutgoingDatagram]:
        """Remove from `outbox` the ACKs for failure responses that can be sent after everything else, and return them.

        An ACK stays if a later INVITE of its call goes to the same host, for example with
        credentials, because the host may reject it while the first INVITE is unacknowledged. An ACK
        on a reliable transport stays too, because it stops no retransmissions.
        """
        self.has_queued_failure_ack = False
        acks: list[QueuedOutgoingDatagram] = []
        later_invites = set()
        for index in range(len(self.outbox) - 1, -1, -1):
            datagram, address, _, client = self.outbox[index]
            if client is None or client.transaction_type != CLIENT_INVITE:
                continue
            host_and_call = (address.host, client.call_id_hash or datagram_call_id_hash(datagram))
            if not datagram.startswith(b"ACK "):
                later_invites.add(host_and_call)
            elif not address.transport and host_and_call not in later_invites:
                acks.append(self.outbox.pop(index))
        acks.reverse()
        return acks

    def _report_slow_response(self, client: Transaction, now: float) -> None:
        """Tell the transaction user that a response is slow in coming (RFC 4320 §4.1)."""
        user = client.transaction_user
        if user is not None:
            user.on_response_overdue(client, now)

    def _pass_to_transaction_user(self, transaction: Transaction, message: Message | None, now: float) -> None:
        """Pass a response to the transaction user.

        An ACK is not passed on here; `match_received_message` reports it through its result.
        """
        user = transaction.transaction_user
        if user is not None and message is not None and not message.is_request:
            user.on_response_received(transaction, message, now)

    def _report_failure(self, transaction: Transaction, action: int, now: float) -> None:
        """Report a timeout or transport error to the transaction user."""
        user = transaction.transaction_user
        if action == REPORT_TIMEOUT and transaction.transaction_type < SERVER_INVITE:
            self.stats[_STAT_CLIENT_TIMEOUTS] += 1
        if user is None:
            return
        if action == REPORT_TIMEOUT:
            user.on_transaction_timeout(transaction, now)
        else:
            user.on_transport_error(transaction, now)

    def abandon_transaction(self, transaction: Transaction) -> None:
        """Terminate a transaction at once, without sending anything. This is for a request that
        will never get a final response (RFC 4320 §4.2, RFC 3261 §9.1).
        """
        transaction.state = _STATE_TERMINATED
        self._clean_up(transaction)

    def _clean_up(self, transaction: Transaction) -> None:
        """Free what a completed transaction no longer needs, and remove a terminated one."""
        machine = transaction.transaction_type
        if transaction.state == _STATE_TERMINATED:
            table = self.client_transactions if machine < SERVER_INVITE else self.server_transactions
            table.remove(transaction)
            self.capacity_slots_used -= transaction.capacity_slots_used
            transaction.capacity_slots_used = 0
            self._detach_transaction_user(transaction)
            transaction.datagram = b""
        elif transaction.state == _STATE_ACCEPTED:
            transaction.datagram = b""  # no more retransmissions
            if machine == SERVER_INVITE:
                self._detach_transaction_user(transaction)
        else:
            self._detach_transaction_user(transaction)
            if machine == CLIENT_NON_INVITE:
                transaction.datagram = b""

    def _detach_transaction_user(self, transaction: Transaction) -> None:
        """Remove a transaction's reference to its transaction user (TU, RFC 3261 §5), and call the
        TU's `on_transaction_released`.
        """
        user = transaction.transaction_user
        if user is not None:
            transaction.transaction_user = None
            user.on_transaction_released(transaction)


QueuedOutgoingDatagram = tuple[bytes, Address, int, Transaction | None]
