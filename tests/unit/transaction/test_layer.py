"""The four transaction state machines: what they send, exactly when, and their termination."""

from __future__ import annotations

import pytest

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS, TCP
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_response
from proxy.sip.scanner import hash_call_id
from proxy.transaction.layer import Transaction, TransactionLayer, TransactionUser
from proxy.transaction.states import TransactionCounterId, TransactionEvent, TransactionMatchResult, TransactionState
from proxy.transaction.timers import TimerConfig
from workers.udp.census import TransactionCensus

CALLER = Address.parse(b"192.0.2.1", 5060)
CALLEE = Address.parse(b"192.0.2.2", 5060)
TRANSPORT_ERROR = int(TransactionEvent.TRANSPORT_ERROR)


class RecordingUser(TransactionUser):
    """A transaction user that records each event with its time."""

    def __init__(self) -> None:
        self.events: list[tuple[str, float]] = []
        self.releases = 0

    def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
        self.events.append((str(response.status), now))

    def on_transaction_timeout(self, transaction: Transaction, now: float) -> None:
        self.events.append(("timeout", now))

    def on_transport_error(self, transaction: Transaction, now: float) -> None:
        self.events.append(("transport", now))

    def on_response_overdue(self, client_transaction: Transaction, now: float) -> None:
        self.events.append(("lagging", now))

    def on_transaction_released(self, transaction: Transaction) -> None:
        self.releases += 1


class Bench:
    """A transaction layer with a simulated clock and one transaction under test."""

    def __init__(self, capacity: int = 100, config: TimerConfig | None = None) -> None:
        self.layer = TransactionLayer(config or TimerConfig(), capacity)
        self.now = 0.0
        self.user = RecordingUser()
        self.server: Transaction | None = None
        self.sent_at: list[float] = []
        self.sent: list[bytes] = []

    def record_sent(self) -> None:
        for datagram, *_ in self.layer.outbox:
            self.sent.append(datagram)
            self.sent_at.append(self.now)
        self.layer.outbox = []

    def advance_to(self, seconds: float) -> list[float]:
        """Advance the clock to `seconds` and return the times at which messages were sent."""
        self.record_sent()
        self.sent_at.clear()
        while True:
            deadline = self.layer.timers.next_deadline()
            if deadline is None or deadline > seconds:
                break
            self.now = deadline
            self.layer.timers.fire_due(deadline)
            self.record_sent()
        self.now = seconds
        return self.sent_at

    def call(self, method: str = "INVITE") -> Transaction:
        datagram = request(method).data
        return self.layer.send_request(b"z9hG4bKa", method, datagram, CALLEE, 0, self.user, self.now)

    def serve(self, method: str = "INVITE") -> Transaction:
        self.server = self.layer.create_server_transaction(request(method), CALLER, 0, self.user)
        return self.server

    def respond(self, status: int, method: str = "INVITE") -> bool:
        assert self.server is not None
        return self.server.send_response(status, response_message(status, method).data, self.now)

    def receive(self, message: Message) -> int:
        return self.layer.match_received_message(message, self.now)

    @property
    def empty(self) -> bool:
        layer = self.layer
        return not layer.server_transactions and not layer.client_transactions


def request(method: str = "INVITE", branch: str = "z9hG4bKa", host: str = "192.0.2.1") -> Message:
    number = 1
    return parse(
        f"{method} sip:bob@example.com SIP/2.0\r\nVia: SIP/2.0/UDP {host};branch={branch}\r\n"
        f"From: <sip:alice@example.com>;tag=a\r\nTo: <sip:bob@example.com>\r\n"
        f"Call-ID: c1\r\nCSeq: {number} {method}\r\nMax-Forwards: 70\r\n"
        "Content-Length: 0\r\n\r\n".encode()
    )


def response_message(status: int, method: str = "INVITE") -> Message:
    return parse(build_response(request(method), status, b"Answer", b"b" if status > 100 else b""))


def nonzero_counters(bench: Bench) -> dict[int, int]:
    """Return the non-zero counters of the layer."""
    return {column: n for column, n in enumerate(bench.layer.get_stats()) if n}


rings = pytest.mark.parametrize("rings", [0, 2], ids=["at once", "after two 1xx"])
TIMER_A_TIMES = [0.5, 1.5, 3.5, 7.5, 15.5, 31.5]  # after 0.5, 1, 2, 4, 8, 16
TIMER_E_TIMES = [0.5, 1.5, 3.5, 7.5, 11.5, 15.5, 19.5, 23.5, 27.5, 31.5]  # capped at T2


def test_timer_a_doubles_without_bound_and_timer_b_ends_it():
    bench = Bench()
    bench.call()
    assert bench.advance_to(100) == TIMER_A_TIMES
    assert set(bench.sent) == {request().data}
    assert bench.user.events == [*(("lagging", now) for now in TIMER_A_TIMES), ("timeout", 32.0)]
    assert bench.user.releases == 1
    assert bench.empty
    assert len(bench.layer.timers) == 0
    assert nonzero_counters(bench) == {7: 1, 8: 1, 9: 1, 10: 3, TransactionCounterId.CLIENT_TIMEOUTS: 1}


def test_a_provisional_ends_timers_a_and_b():
    bench = Bench()
    client = bench.call()
    bench.advance_to(1)
    bench.receive(response_message(180))
    assert bench.advance_to(500) == []
    assert client.state == TransactionState.PROCEEDING
    assert bench.user.events == [("lagging", 0.5), ("180", 1.0)]


@rings
def test_timer_d_lets_each_retransmitted_failure_be_acknowledged(rings):
    bench = Bench()
    client = bench.call()
    assert [bench.receive(response_message(180)) for _ in range(rings)] == [
        TransactionMatchResult.ABSORBED_BY_TRANSACTION
    ] * rings
    bench.receive(response_message(486))
    assert client.state == TransactionState.COMPLETED
    assert bench.user.releases == 1
    for seconds in (1, 20, 31.9):
        bench.advance_to(seconds)
        assert bench.receive(response_message(486)) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    assert bench.advance_to(31.99) == []
    acks = [data for data in bench.sent if data.startswith(b"ACK ")]
    assert len(acks) == 4
    assert len(set(acks)) == 1
    assert b"\r\nTo: <sip:bob@example.com>;tag=b\r\n" in acks[0]
    assert bench.user.events == [*[("180", 0.0)] * rings, ("486", 0.0)]
    bench.advance_to(32)
    assert bench.empty
    assert bench.receive(response_message(486)) == TransactionMatchResult.STRAY_RESPONSE


@rings
def test_timer_m_lets_every_2xx_through(rings):
    bench = Bench()
    client = bench.call()
    for _ in range(rings):
        bench.receive(response_message(180))
    bench.user.events.clear()
    for seconds in (0, 3, 31.9):
        bench.advance_to(seconds)
        bench.receive(response_message(200))
    assert client.state == TransactionState.ACCEPTED
    assert bench.user.events == [("200", 0.0), ("200", 3.0), ("200", 31.9)]
    # a failure after a 2xx is dropped
    assert bench.receive(response_message(486)) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    bench.advance_to(32)
    assert bench.empty
    assert bench.user.releases == 1
    assert not any(data.startswith(b"ACK") for data in bench.sent)


def test_timer_e_is_capped_at_t2_and_timer_f_ends_it():
    bench = Bench()
    bench.call("MESSAGE")
    assert bench.advance_to(100) == TIMER_E_TIMES
    assert bench.user.events[-1] == ("timeout", 32.0)
    assert bench.user.events[0] == ("lagging", 3.5)  # RFC 4320 §4.1
    assert nonzero_counters(bench) == {
        7: 1,
        8: 1,
        9: 1,
        10: len(TIMER_E_TIMES) - 3,
        TransactionCounterId.CLIENT_TIMEOUTS: 1,
    }
    assert bench.empty
    assert len(bench.layer.timers) == 0


def test_timer_e_in_proceeding_is_t2():
    bench = Bench()
    bench.call("MESSAGE")
    bench.advance_to(1)
    bench.receive(response_message(100, "MESSAGE"))
    assert bench.advance_to(100) == [1.5, 5.5, 9.5, 13.5, 17.5, 21.5, 25.5, 29.5]
    assert ("timeout", 32.0) in bench.user.events
    assert ("lagging", 5.5) in bench.user.events
    assert min(now for event, now in bench.user.events if event == "lagging") >= 3.5


def test_every_timer_follows_its_setting():
    bench = Bench(config=TimerConfig(t1=0.25, t2=1, t4=2))
    bench.call("MESSAGE")
    assert bench.advance_to(3.75) == [0.25, 0.75, 1.75, 2.75, 3.75]
    bench.advance_to(15.75)
    assert not bench.empty
    bench.advance_to(16)
    assert bench.empty
    bench.call("MESSAGE")
    bench.receive(response_message(200, "MESSAGE"))
    bench.advance_to(17.75)
    assert not bench.empty
    bench.advance_to(18)
    assert bench.empty


@rings
@pytest.mark.parametrize("status", [200, 404])
def test_timer_k_absorbs_late_responses(status, rings):
    bench = Bench()
    client = bench.call("MESSAGE")
    for _ in range(rings):
        bench.receive(response_message(100, "MESSAGE"))
    bench.receive(response_message(status, "MESSAGE"))
    assert client.state == TransactionState.COMPLETED
    bench.advance_to(4.9)
    assert bench.receive(response_message(status, "MESSAGE")) == TransactionMatchResult.RESPONSE_AFTER_FINAL
    bench.advance_to(5)
    assert bench.empty
    assert bench.user.events == [*[("100", 0.0)] * rings, (str(status), 0.0)]
    assert bench.sent == [request("MESSAGE").data], "no ACK is sent"


def test_timer_g_retransmits_a_failure_and_timer_h_ends_it():
    bench = Bench()
    bench.serve()
    bench.respond(486)
    assert bench.user.releases == 1
    assert bench.advance_to(100) == TIMER_E_TIMES
    assert bench.empty
    assert nonzero_counters(bench) == {
        TransactionCounterId.FINAL_RESPONSES_BY_CLASS + 4: 1,
        TransactionCounterId.RESPONSE_RESENT: len(TIMER_E_TIMES),
    }
    assert len(bench.layer.timers) == 0


def test_an_ack_ends_timer_g_and_timer_i_the_transaction():
    bench = Bench()
    server = bench.serve()
    bench.respond(486)
    bench.advance_to(1)
    assert bench.receive(request("ACK")) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    assert server.state == TransactionState.CONFIRMED
    assert bench.advance_to(5.9) == []
    assert bench.receive(request("ACK")) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    assert bench.receive(request()) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    bench.advance_to(6)
    assert bench.empty
    assert nonzero_counters(bench) == {
        TransactionCounterId.FINAL_RESPONSES_BY_CLASS + 4: 1,
        TransactionCounterId.RESPONSE_RESENT: 1,
    }
    assert bench.receive(request("ACK")) == TransactionMatchResult.STRAY_ACK
    assert bench.receive(request()) == TransactionMatchResult.NEW_REQUEST


def test_retransmitted_invite_gets_the_last_response():
    bench = Bench()
    bench.serve()
    bench.receive(request())
    bench.record_sent()
    assert bench.sent == []  # no response has been sent yet
    for status in (100, 180, 486):
        bench.respond(status)
        bench.receive(request())
        bench.record_sent()
        assert bench.sent[-2:] == [response_message(status).data] * 2


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (199, TransactionState.PROCEEDING),
        (200, TransactionState.ACCEPTED),
        (299, TransactionState.ACCEPTED),
        (300, TransactionState.COMPLETED),
    ],
)
def test_client_and_server_state_follow_the_response_class(status, state):
    bench = Bench()
    client, server = bench.call(), bench.serve()
    bench.receive(response_message(status)), bench.respond(status)
    assert (client.state, server.state) == (state, state)


def test_completed_request_still_counts_for_its_call():
    bench, data = Bench(), request("BYE").data
    bench.layer.send_request(b"z9hG4bKa", "BYE", data, CALLEE, 0, bench.user, 0, 4711)
    bench.receive(response_message(200, "BYE"))
    calls = CallIdsOfDrainingWorker.create()
    TransactionCensus(bench.layer, calls)
    assert (calls.used_slot_count, calls.contains_call(4711)) == (1, True)


def test_timer_l_absorbs_the_invite_and_passes_2xx_and_ack():
    bench = Bench()
    server = bench.serve()
    bench.respond(200)
    assert server.state == TransactionState.ACCEPTED
    assert bench.user.releases == 1  # the call is not retained for 32 s
    bench.record_sent()
    bench.receive(request())
    bench.record_sent()
    assert len(bench.sent) == 1
    assert bench.respond(200)
    assert not bench.respond(486)
    assert not bench.respond(180)
    # RFC 6026: the ACK is end-to-end, whatever its branch.
    assert bench.receive(request("ACK")) == TransactionMatchResult.STRAY_ACK
    assert (bench.advance_to(31.9), bench.sent) == ([], [response_message(200).data] * 2)
    assert not bench.empty
    bench.advance_to(32)
    assert bench.empty
    assert bench.user.releases == 1


@rings
@pytest.mark.parametrize("status", [200, 404])
def test_timer_j_resends_the_last_response(status, rings):
    bench = Bench()
    server = bench.serve("MESSAGE")
    bench.receive(request("MESSAGE"))
    assert server.state == TransactionState.TRYING
    for _ in range(rings):
        bench.respond(100, "MESSAGE")
        bench.receive(request("MESSAGE"))
    bench.respond(status, "MESSAGE")
    assert not bench.respond(200, "MESSAGE")
    for seconds in (1, 31.9):
        bench.advance_to(seconds)
        bench.receive(request("MESSAGE"))
    bench.record_sent()
    expected = [response_message(code, "MESSAGE").data for code in (100, status)]
    assert bench.sent == expected[:1] * 2 * rings + expected[1:] * 3
    assert nonzero_counters(bench) == {TransactionCounterId.FINAL_RESPONSES_BY_CLASS + status // 100: 1}, (
        "no timer has retransmitted the response"
    )
    bench.advance_to(32)
    assert bench.empty


def test_unfinished_transactions_and_their_calls_are_reported():
    bench = Bench()
    bench.call()
    bench.serve()
    assert TransactionCensus(bench.layer).pending_invite_count == 1
    calls = CallIdsOfDrainingWorker.create()
    assert TransactionCensus(bench.layer, calls).pending_count == 2
    assert (calls.used_slot_count, calls.contains_call(hash_call_id(b"c1"))) == (1, True)
    bench.respond(486)
    bench.receive(response_message(486))
    assert (
        TransactionCensus(bench.layer).pending_count,
        len(bench.layer.server_transactions) + len(bench.layer.client_transactions),
    ) == (0, 2)


@pytest.mark.parametrize("method", ["INVITE", "MESSAGE"])
def test_nothing_is_retransmitted_over_tcp(method):
    bench = Bench()
    caller, callee = (address_with_transport(address, TCP, 7) for address in (CALLER, CALLEE))
    datagram = request(method).data
    bench.layer.send_request(b"z9hG4bKa", method, datagram, callee, 0, bench.user, 0.0)
    bench.server = bench.layer.create_server_transaction(request(method), caller, 0, bench.user)
    bench.respond(486, method)
    bench.record_sent()
    assert len(bench.sent) == 2
    assert bench.advance_to(100) == []
    assert bench.empty
    lags = [now for event, now in bench.user.events if event == "lagging"]
    assert lags == ([0.5, 1.5, 3.5, 7.5, 15.5, 31.5] if method == "INVITE" else TIMER_E_TIMES[2:]), (
        "RFC 4320: the transaction user must learn of the delay"
    )


def test_response_to_the_worker_itself_bypasses_the_socket():
    bench, looped_back = Bench(), []
    bench.layer.on_response_to_local_request = looped_back.append
    bench.server = bench.layer.create_server_transaction(request(), CALLER, LISTENER_ID_FOR_OWN_REQUESTS, bench.user)
    bench.respond(180)
    bench.layer.send_stateless(b"200", CALLER, LISTENER_ID_FOR_OWN_REQUESTS)
    assert looped_back == [response_message(180).data, b"200"]
    assert bench.layer.outbox == []


def test_a_terminated_transaction_does_nothing_more():
    bench = Bench()
    server = bench.serve()
    bench.layer.abandon_transaction(server)
    assert bench.empty
    assert bench.user.releases == 1
    assert not bench.respond(200)
    assert not bench.layer.apply_event_to_state_machine(server, TRANSPORT_ERROR, None, 0.0)
    client = bench.call()
    for _ in range(2):
        bench.layer.abandon_transaction(client)
    bench.record_sent()
    assert bench.advance_to(100) == []
    assert bench.empty
    assert bench.layer.capacity_slots_used == 0


def test_transaction_abandoned_when_lagging_sends_nothing_more():
    class Leaving(RecordingUser):
        def on_response_overdue(self, client: Transaction, now: float) -> None:
            bench.layer.abandon_transaction(client)

    bench = Bench()
    bench.user = Leaving()
    bench.call()
    assert (bench.advance_to(100), nonzero_counters(bench), bench.empty) == ([], {}, True)


@pytest.mark.parametrize(
    ("method", "status", "events"),
    [
        *(("INVITE", 0, ["transport"]), ("MESSAGE", 0, ["transport"])),
        *(("MESSAGE", 100, ["100", "transport"]), ("INVITE", 486, ["486"])),
    ],
)
def test_a_transport_failure_is_reported_once(method, status, events):
    bench = Bench()
    client = bench.call(method)
    if status:
        bench.receive(response_message(status, method))
    bench.layer.apply_event_to_state_machine(client, TRANSPORT_ERROR, None, 0.0)
    bench.layer.apply_event_to_state_machine(client, TRANSPORT_ERROR, None, 0.0)
    assert bench.user.events == [(event, 0.0) for event in events]
    assert nonzero_counters(bench) == {}, "a transport error is not counted as a timeout"
    assert bench.empty
    assert bench.advance_to(100) == []


@pytest.mark.parametrize(("method", "status", "left"), [("INVITE", 0, 1), ("MESSAGE", 100, 0)])
def test_server_transport_error_is_reported_before_the_final_response(method, status, left):
    bench = Bench()
    server = bench.serve(method)
    if status:
        bench.respond(status, method)
    assert bench.layer.apply_event_to_state_machine(server, TRANSPORT_ERROR, None, 0.0)
    assert (bench.user.events, len(bench.layer.server_transactions)) == ([("transport", 0.0)], left)


def test_transaction_still_terminates_if_its_user_raises():
    class Raising(RecordingUser):
        def on_response_received(self, client: Transaction, response: Message, now: float) -> None:
            raise ValueError("bug in the transaction user")

    bench = Bench()
    bench.user = Raising()
    bench.call()
    with pytest.raises(ValueError, match="bug in the transaction user"):
        bench.receive(response_message(200))
    bench.advance_to(32)
    assert bench.empty


def test_matching_is_by_branch_sent_by_and_method():
    bench = Bench()
    bench.serve()
    assert bench.receive(request(branch="z9hG4bKb")) == TransactionMatchResult.NEW_REQUEST
    assert bench.receive(request(host="192.0.2.9")) == TransactionMatchResult.NEW_REQUEST
    assert bench.receive(request(host="192.0.2.1:5070")) == TransactionMatchResult.NEW_REQUEST
    assert bench.receive(request("CANCEL")) == TransactionMatchResult.NEW_REQUEST
    assert bench.receive(request()) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    assert bench.layer.find_cancelled_invite(request("CANCEL")) is bench.server
    assert bench.layer.find_cancelled_invite(request("CANCEL", branch="z9hG4bKb")) is None
    bench.call()
    assert bench.receive(response_message(200, "CANCEL")) == TransactionMatchResult.STRAY_RESPONSE
    assert bench.receive(response_message(200)) == TransactionMatchResult.ABSORBED_BY_TRANSACTION


def test_request_without_the_magic_cookie_is_matched_by_its_other_fields():
    bench = Bench()
    old = parse(request().data.replace(b"z9hG4bKa", b"1"))
    bench.layer.create_server_transaction(old, CALLER, 0, bench.user)
    assert bench.receive(old) == TransactionMatchResult.ABSORBED_BY_TRANSACTION
    for part, other in (
        *((b"tag=a", b"tag=x"), (b"c1", b"c2"), (b"CSeq: 1", b"CSeq: 2")),
        *((b"INVITE sip:bob@", b"INVITE sip:eve@"), (b"UDP 192.0.2.1", b"UDP 192.0.2.9")),
    ):
        assert bench.receive(parse(old.data.replace(part, other))) == TransactionMatchResult.NEW_REQUEST


def test_capacity_counts_client_and_server_transactions():
    bench = Bench(capacity=3)
    assert not bench.layer.is_at_limit()
    bench.serve()
    assert not bench.layer.is_at_limit()
    bench.call()
    assert bench.layer.is_at_limit()  # no room for a request and a branch
    for method in ("MESSAGE", "OPTIONS", "INFO", "BYE"):  # the capacity's last slot, and the reserve
        assert not bench.layer.is_full()
        bench.call(method)
    assert bench.layer.is_full()
    bench.advance_to(100)
    assert not bench.layer.is_at_limit()
    assert not bench.layer.is_full()


def test_large_messages_take_more_of_the_capacity():
    bench = Bench(capacity=50)
    large = request().data + b"x" * 60_000
    for number in range(2):
        bench.layer.send_request(b"z9hG4bK%d" % number, "INVITE", large, CALLEE, 0, bench.user, 0)
        bench.server = bench.layer.create_server_transaction(parse(large), CALLER, 0, bench.user)
        bench.respond(486)
    assert bench.layer.is_full()
    bench.advance_to(100)
    assert bench.layer.capacity_slots_used == 0


def test_large_responses_take_more_of_the_capacity():
    bench = Bench()
    server = bench.serve("MESSAGE")
    client = bench.call("MESSAGE")
    assert bench.layer.capacity_slots_used == 2
    bench.receive(parse(response_message(200, "MESSAGE").data.replace(b"Answer", b"A" * 7_000)))
    server.send_response(200, b"x" * 50_000, bench.now)
    assert (client.capacity_slots_used, server.capacity_slots_used) == (4, 25)
    bench.advance_to(100)
    assert bench.layer.capacity_slots_used == 0


def test_unparsable_sent_invite_gets_no_ack_but_terminates():
    bench = Bench()
    lines = b"".join(b"X-%d: 1\r\n" % number for number in range(200))
    datagram = request().data.replace(b"Content-Length", lines + b"Content-Length")
    bench.layer.send_request(b"z9hG4bKa", "INVITE", datagram, CALLEE, 0, bench.user, 0.0)
    bench.receive(response_message(486))
    assert bench.user.events == [("486", 0.0)]
    bench.advance_to(32)
    assert bench.sent == [datagram]
    assert bench.empty


def test_server_transaction_is_counted_once_by_its_final_response():
    bench = Bench()
    bench.serve()
    for status in (180, 603, 603):
        bench.respond(status)
    assert nonzero_counters(bench) == {6: 1}
    bench = Bench()
    bench.serve()
    assert bench.respond(200)
    assert bench.respond(200)  # the 2xx of another branch
    assert nonzero_counters(bench) == {2: 1}


@pytest.mark.parametrize(("method", "status"), [("INVITE", 200), ("BYE", 200), ("INVITE", 180)])
def test_request_is_freed_once_it_cannot_be_retransmitted(method, status):
    bench = Bench()
    client = bench.call(method)
    bench.receive(response_message(status, method))
    if status < 200:
        bench.layer.abandon_transaction(client)
    assert client.datagram == b""
