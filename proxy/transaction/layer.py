"""The SIP transaction layer, sans-I/O: it takes messages and time, and queues datagrams.

The caller parses a message, passes it to `TransactionLayer.receive`, fires the due timers, and
sends the contents of `outbox`. The layer uses no socket, clock or randomness. Matching follows RFC
3261 §17.1.3 and §17.2.3.
"""

from __future__ import annotations

from collections.abc import Callable

import cython

from proxy.constants import OURSELVES
from proxy.errors import BadMessage
from proxy.limits.bounds import PLACE_BYTES
from proxy.sip.address import Address
from proxy.sip.message import Message, parse
from proxy.sip.patching import ack_for
from proxy.sip.scanner import call_id_hash, hash_call_id
from proxy.transaction.matching import Matched, Matching, has_cookie, server_key
from proxy.transaction.states import FIRST, Action, Found, Machine, State, Stimulus, Tally, flatten
from proxy.transaction.timers import Timed, TimerConfig, Timers

ABSORBED = int(Found.ABSORBED)
NEW_REQUEST = int(Found.NEW_REQUEST)
STRAY_ACK = int(Found.STRAY_ACK)
STRAY_RESPONSE = int(Found.STRAY_RESPONSE)
SPARE_RESPONSE = int(Found.SPARE_RESPONSE)

COMPLETED = int(State.COMPLETED)
ACCEPTED = int(State.ACCEPTED)
TERMINATED = int(State.TERMINATED)
REQUEST = int(Stimulus.REQUEST)
ACK = int(Stimulus.ACK)
SEND_PROVISIONAL = int(Stimulus.SEND_PROVISIONAL)
SEND_SUCCESS = int(Stimulus.SEND_SUCCESS)
SEND_FAILURE = int(Stimulus.SEND_FAILURE)
PROVISIONAL = int(Stimulus.PROVISIONAL)
SUCCESS = int(Stimulus.SUCCESS)
FAILURE = int(Stimulus.FAILURE)
TRANSPORT_ERROR = int(Stimulus.TRANSPORT_ERROR)
RETRANSMIT = int(Stimulus.RETRANSMIT)
TIMEOUT = int(Stimulus.TIMEOUT)
LINGER = int(Stimulus.LINGER)
STIMULI = len(Stimulus)
STATES = len(State)
IGNORED = -1  # next-state value for an ignored stimulus
NOTHING = -1  # marks an unused action slot
SEND_RESPONSE = int(Action.SEND_RESPONSE)
RESEND_RESPONSE = int(Action.RESEND_RESPONSE)
SEND_REQUEST = int(Action.SEND_REQUEST)
SEND_ACK = int(Action.SEND_ACK)
PASS = int(Action.PASS)
REPORT_TIMEOUT = int(Action.REPORT_TIMEOUT)
REPORT_TRANSPORT_ERROR = int(Action.REPORT_TRANSPORT_ERROR)
START_RETRANSMIT = int(Action.START_RETRANSMIT)
START_RETRANSMIT_T2 = int(Action.START_RETRANSMIT_T2)
START_TIMEOUT = int(Action.START_TIMEOUT)
START_LINGER = int(Action.START_LINGER)
START_LINGER_T4 = int(Action.START_LINGER_T4)

CLIENT_INVITE = int(Machine.CLIENT_INVITE)
CLIENT_NON_INVITE = int(Machine.CLIENT_NON_INVITE)
SERVER_INVITE = int(Machine.SERVER_INVITE)
SERVER_NON_INVITE = int(Machine.SERVER_NON_INVITE)
MOST = 3
if not cython.compiled:
    NEXT, ACTIONS = [0] * (4 * STATES * STIMULI), [0] * (4 * STATES * STIMULI * MOST)
for row, entry in enumerate(step for machine in Machine for step in flatten(machine)):
    NEXT[row] = IGNORED if entry is None else entry[0]
    for column in range(MOST):
        done = () if entry is None else entry[1]
        ACTIONS[row * MOST + column] = done[column] if column < len(done) else NOTHING
FIRST_STATES = tuple(int(FIRST[machine][0]) for machine in Machine)
FIRST_ACTIONS = tuple(tuple(int(action) for action in FIRST[machine][1]) for machine in Machine)
ENDED = int(Tally.ENDED)
RESENT_T1 = int(Tally.RESENT_T1)
RESENT_T2 = int(Tally.RESENT_T2)
REPEATED = int(Tally.REPEATED)
UNANSWERED = int(Tally.UNANSWERED)
TALLIES = 1 + max(Tally)


class TransactionUser(Timed):
    """Base class of the transaction user (TU, RFC 3261 §5); override the callbacks needed."""

    def response_received(self, client: Transaction, response: Message, now: float) -> None:
        """Handle a response that a client transaction passes up."""

    def timed_out(self, transaction: Transaction, now: float) -> None:
        """Handle the expiry of timer B, F or H."""

    def transport_failed(self, transaction: Transaction, now: float) -> None:
        """Handle a failure to send one of the transaction's messages."""

    def lagging(self, client: Transaction, now: float) -> None:
        """Handle a slow response: an INVITE is being retransmitted, or timer E has reached T2."""

    def released(self, transaction: Transaction) -> None:
        """Drop references to a finished transaction; cycles are not garbage-collected."""


class Transaction(Matched):
    """A SIP server or client transaction; `machine` selects one of the four state machines.

    `datagram` is the message to retransmit: a server's last response, or a client's request or,
    after a non-2xx final response, its ACK. `call` is the Call-ID hash, or 0 if it was not given.
    """

    def begin(
        self,
        layer: TransactionLayer,
        machine: int,
        user: TransactionUser,
        address: Address,
        listener: int,
        call: int,
    ) -> None:
        """Initialise the transaction; cheaper than passing arguments to `__init__`."""
        self.layer = layer
        self.machine = machine
        self.call = call
        self.user: TransactionUser | None = user
        self.address = address
        self.listener = listener
        self.state: int = FIRST_STATES[machine]
        self.interval = 0.0
        self.datagram = b""
        self.places = 0  # share of the layer's capacity

    def fire(self, timer: int, now: float) -> None:
        """Handle an expired timer; `timer` is the `Stimulus` to feed to the state machine."""
        if self.state != TERMINATED:
            driven = self.layer.drive(self, timer, None, now)
            if driven and timer == RETRANSMIT and self.machine >= SERVER_INVITE:
                self.layer.tally[REPEATED] += 1

    def respond(self, status: int, datagram: bytes, now: float) -> bool:
        """Send the transaction user's response; return False if the state does not allow it."""
        stimulus = SEND_FAILURE
        if status < 200:
            stimulus = SEND_PROVISIONAL
        elif status < 300:
            stimulus = SEND_SUCCESS
        if NEXT[(self.machine * STATES + self.state) * STIMULI + stimulus] == IGNORED:
            return False
        self.datagram = datagram
        self.layer.admit(self, len(datagram))
        if 200 <= status < 700 and self.state < COMPLETED:
            self.layer.tally[ENDED + status // 100] += 1
        return self.layer.drive(self, stimulus, None, now)


class TransactionLayer:
    """All SIP transactions of one worker.

    `capacity` limits their total number of slots (see `full`). A large message takes several slots,
    because it is kept as long as its transaction. `outbox` collects (datagram, address, listener,
    transaction or None) in sending order.
    """

    def __init__(self, config: TimerConfig, capacity: int) -> None:
        self.t1 = config.t1
        self.t2 = config.t2
        self.t4 = config.t4
        self.transaction_timeout = 64 * config.t1
        self.capacity = capacity
        self.taken = 0  # capacity slots in use
        self.timers = Timers()
        self.after_t1 = self.timers.queue(self.t1)
        self.after_t4 = self.timers.queue(self.t4)
        self.after_patience = self.timers.queue(self.transaction_timeout)
        self.servers = Matching(capacity)
        self.clients = Matching(capacity, signed=True)
        self.outbox: list[Outgoing] = []
        # receives responses to locally generated requests
        self.come_home: Callable[[bytes], None] | None = None
        if not cython.compiled:
            self.tally = [0] * TALLIES

    def tallies(self) -> list[int]:
        """Return the cumulative statistics, indexed by `Tally`, for the worker's counters."""
        return [self.tally[column] for column in range(TALLIES)]

    def full(self) -> bool:
        """Return True if one more transaction would exceed the capacity."""
        return self.taken >= self.capacity

    def crowded(self) -> bool:
        """Return True if a server transaction plus its first branch would exceed the capacity."""
        return self.taken + 1 >= self.capacity

    def admit(self, transaction: Transaction, size: int) -> None:
        """Charge a transaction the capacity slots needed to hold a message of `size` bytes."""
        places = 1 + size // PLACE_BYTES
        if places > transaction.places:
            self.taken += places - transaction.places
            transaction.places = places

    def expect(self, message: Message) -> None:
        """Prefetch the hash bucket in which this message will be looked up."""
        if not message.is_request:
            self.clients.expect(message.branch)
        elif self.servers.count and has_cookie(message.branch):
            self.servers.expect(server_key(message))

    def receive(self, message: Message, now: float) -> int:
        """Match a received message to a transaction and return a `Found` value."""
        if not message.is_request:
            return self.receive_response(message, now)
        method = message.method
        if method == "ACK":
            return self.receive_ack(message, now)
        server = self.server_of(message, method)
        if server is None:
            return NEW_REQUEST
        self.drive(server, REQUEST, message, now)
        return ABSORBED

    def receive_ack(self, ack: Message, now: float) -> int:
        """Match an ACK: absorb it for a non-2xx response, and pass it on for a 2xx (RFC 6026)."""
        server = self.server_of(ack, "INVITE")
        if server is None:
            return STRAY_ACK
        self.drive(server, ACK, ack, now)
        return STRAY_ACK if server.state == ACCEPTED else ABSORBED

    def receive_response(self, response: Message, now: float) -> int:
        """Pass a response to its client transaction (§17.1.3) and return a `Found` value."""
        client = self.client_of(response.branch, response.cseq_method)
        if client is None:
            return STRAY_RESPONSE
        self.admit(client, len(response.data))
        stimulus = FAILURE
        if response.status < 200:
            stimulus = PROVISIONAL
        elif response.status < 300:
            stimulus = SUCCESS
        if self.drive(client, stimulus, response, now) or client.machine == CLIENT_INVITE:
            return ABSORBED
        return SPARE_RESPONSE

    def invite_of(self, cancel: Message) -> Transaction | None:
        """Return the INVITE server transaction that a CANCEL targets (§9.2), or None."""
        return self.server_of(cancel, "INVITE")

    def server_of(self, request: Message, method: str) -> Transaction | None:
        """Return the server transaction with this method and the request's key, or None."""
        if not self.servers.count:
            return None  # avoids computing the key
        found: Transaction | None = self.servers.find(method, server_key(request))
        return found

    def client_of(self, branch: bytes, method: str) -> Transaction | None:
        """Return the client transaction with this branch and method, or None."""
        found: Transaction | None = self.clients.find(method, branch)
        return found

    def everything(self) -> list[Transaction]:
        """Return a list of all server and client transactions."""
        return self.servers.everything() + self.clients.everything()

    def calls(self) -> set[int]:
        """Return the Call-ID hashes of all transactions."""
        return {one.call or call_id_hash(one.datagram) for one in self.everything()}

    def unfinished(self) -> int:
        """Return the number of transactions without a final response."""
        return sum(one.state < COMPLETED for one in self.everything())

    def serve(
        self, request: Message, address: Address, listener: int, user: TransactionUser
    ) -> Transaction:
        """Create the server transaction for a request; its responses go to `address`."""
        method = request.method
        machine = SERVER_INVITE if method == "INVITE" else SERVER_NON_INVITE
        call = hash_call_id(request.call_id)
        server = Transaction.__new__(Transaction)
        server.begin(self, machine, user, address, listener, call)
        self.servers.enter(method, server_key(request), server)
        self.admit(server, len(request.data))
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
        call: int = 0,
    ) -> Transaction:
        """Create a client transaction for this branch and method, and send its request."""
        machine = CLIENT_INVITE if method == "INVITE" else CLIENT_NON_INVITE
        client = Transaction.__new__(Transaction)
        client.begin(self, machine, user, address, listener, call)
        client.datagram = datagram
        self.clients.enter(method, branch, client)
        self.admit(client, len(datagram))
        for action in FIRST_ACTIONS[machine]:
            self.perform(client, action, None, now)
        return client

    def send(self, datagram: bytes, address: Address, listener: int) -> None:
        """Send a datagram statelessly, without a transaction."""
        if listener == OURSELVES:
            self.keep_here(datagram)
        else:
            self.outbox.append((datagram, address, listener, None))

    def keep_here(self, datagram: bytes) -> None:
        """Deliver a response to a request that this worker generated for itself."""
        if datagram and self.come_home is not None:
            self.come_home(datagram)

    def drive(
        self, transaction: Transaction, stimulus: int, message: Message | None, now: float
    ) -> bool:
        """Run one state machine transition; return False if the stimulus is ignored."""
        row = (transaction.machine * STATES + transaction.state) * STIMULI + stimulus
        state = NEXT[row]
        if state == IGNORED:
            return False
        transaction.state = state
        for column in range(row * MOST, row * MOST + MOST):
            if ACTIONS[column] == NOTHING:
                break
            self.perform(transaction, ACTIONS[column], message, now)
        if state >= COMPLETED:
            self.settle(transaction)
        return True

    def perform(
        self, transaction: Transaction, action: int, message: Message | None, now: float
    ) -> None:
        """Perform one `Action` of a state machine transition."""
        if action == PASS:
            self.hand_up(transaction, message, now)
        elif action == SEND_RESPONSE:
            self.queue(transaction)
        elif action == START_LINGER:
            self.after_patience.start(now + self.transaction_timeout, transaction, LINGER)
        elif action == START_LINGER_T4:
            self.after_t4.start(now + self.t4, transaction, LINGER)
        elif action == START_RETRANSMIT:
            self.start_retransmit(transaction, now)
        elif action == START_RETRANSMIT_T2:
            if transaction.interval >= self.t2:
                self.lag(transaction, now)
            transaction.interval = self.t2
            self.timers.start(now, self.t2, transaction, RETRANSMIT)
        elif action == START_TIMEOUT:
            self.after_patience.start(now + self.transaction_timeout, transaction, TIMEOUT)
        elif action == RESEND_RESPONSE:
            self.queue(transaction)
        elif action == SEND_REQUEST:
            if transaction.interval > 0:
                if transaction.address.transport:
                    return
                if transaction.machine == CLIENT_INVITE:
                    self.lag(transaction, now)
                    if transaction.state == TERMINATED:
                        return
                self.tally[self.resent(transaction.interval)] += 1
            self.queue(transaction)
        elif action == SEND_ACK:
            self.acknowledge(transaction, message)
        else:
            self.report(transaction, action, now)

    def queue(self, transaction: Transaction) -> None:
        """Queue the transaction's stored datagram for sending, if it has one."""
        if transaction.listener == OURSELVES:
            self.keep_here(transaction.datagram)
        elif transaction.datagram:
            self.outbox.append(
                (transaction.datagram, transaction.address, transaction.listener, transaction)
            )

    def start_retransmit(self, transaction: Transaction, now: float) -> None:
        """Start timer A, E or G: T1, then doubling; E and G stop at T2 (§17.1.2.2, §17.2.1)."""
        if transaction.address.transport and transaction.machine != CLIENT_NON_INVITE:
            return  # reliable transport; timer E still runs, to detect slow responses
        if not transaction.interval:
            transaction.interval = self.t1
            self.after_t1.start(now + self.t1, transaction, RETRANSMIT)
            return
        interval = transaction.interval * 2
        if interval >= self.t2 and transaction.machine != CLIENT_INVITE:
            interval = self.t2
            if transaction.machine == CLIENT_NON_INVITE:
                self.lag(transaction, now)
        transaction.interval = interval
        self.timers.start(now, interval, transaction, RETRANSMIT)

    def resent(self, interval: float) -> int:
        """Return the `Tally` column for a request retransmitted after `interval`."""
        if interval >= 8 * self.t1:
            return RESENT_T2
        return RESENT_T1 + (interval >= 2 * self.t1) + (interval >= 4 * self.t1)

    def acknowledge(self, client: Transaction, response: Message | None) -> None:
        """Send the ACK for a non-2xx final response; it replaces the stored INVITE."""
        if response is not None and not client.datagram.startswith(b"ACK "):
            try:
                client.datagram = ack_for(parse(client.datagram), response)
            except BadMessage:
                # the sent request exceeds our parser's limits; wait for timer D
                client.datagram = b""
        self.queue(client)

    def lag(self, client: Transaction, now: float) -> None:
        """Tell the transaction user that a response is slow in coming (RFC 4320 §4.1)."""
        user = client.user
        if user is not None:
            user.lagging(client, now)

    def hand_up(self, transaction: Transaction, message: Message | None, now: float) -> None:
        """Pass a response to the transaction user; `receive` reports an ACK instead."""
        user = transaction.user
        if user is not None and message is not None and not message.is_request:
            user.response_received(transaction, message, now)

    def report(self, transaction: Transaction, action: int, now: float) -> None:
        """Report a timeout or transport error to the transaction user."""
        user = transaction.user
        if action == REPORT_TIMEOUT and transaction.machine < SERVER_INVITE:
            self.tally[UNANSWERED] += 1
        if user is None:
            return
        if action == REPORT_TIMEOUT:
            user.timed_out(transaction, now)
        else:
            user.transport_failed(transaction, now)

    def abandon(self, transaction: Transaction) -> None:
        """Terminate a transaction that will get no response (RFC 4320 §4.2, RFC 3261 §9.1)."""
        transaction.state = TERMINATED
        self.settle(transaction)

    def settle(self, transaction: Transaction) -> None:
        """Free what a completed transaction no longer needs, and remove a terminated one."""
        machine = transaction.machine
        if transaction.state == TERMINATED:
            matching = self.clients if machine < SERVER_INVITE else self.servers
            matching.leave(transaction)
            self.taken -= transaction.places
            transaction.places = 0
            self.release(transaction)
            transaction.datagram = b""
        elif transaction.state == ACCEPTED:
            transaction.datagram = b""  # no more retransmissions
            if machine == SERVER_INVITE:
                self.release(transaction)
        else:
            self.release(transaction)
            if machine == CLIENT_NON_INVITE:
                transaction.datagram = b""

    def release(self, transaction: Transaction) -> None:
        """Detach a transaction from its transaction user, and notify the user."""
        user = transaction.user
        if user is not None:
            transaction.user = None
            user.released(transaction)


Outgoing = tuple[bytes, Address, int, Transaction | None]  # an entry of the outbox
