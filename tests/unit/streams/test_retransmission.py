"""Requests from connections are retransmitted internally until a response or a timeout."""

from __future__ import annotations

import weakref
from typing import Any

import pytest

from proxy.streams.header_scan import scan_headers, scan_transaction_key
from proxy.streams.retransmission import RETRANSMIT_TIMEOUT_S, StreamRequestRetryQueue
from proxy.transaction.timers import Timers


def request(method: str, number: int) -> bytes:
    return (
        f"{method} sip:x SIP/2.0\r\nVia: SIP/2.0/TCP x;branch=z9hG4bK{number}\r\n"
        f"CSeq: 1 {method}\r\nContent-Length: 0\r\n\r\n"
    ).encode()


def response_to(request: bytes) -> bytes:
    return b"SIP/2.0 200 OK" + request[request.index(b"\r\n") :]


INVITE, REGISTER, BYE = request("INVITE", 1), request("REGISTER", 2), request("BYE", 3)


def hold(retransmitter: StreamRequestRetryQueue, connection: Any, data: bytes, now: float) -> None:
    retransmitter.track_request(connection, scan_headers(data), data, now)


def deliver_response(retransmitter: StreamRequestRetryQueue, connection: Any, data: bytes) -> None:
    retransmitter.on_response(connection, scan_headers(response_to(data)), response_to(data))


def new_retransmitter(max_bytes: int = 1_000) -> tuple[Timers, list[tuple[Any, bytes]], StreamRequestRetryQueue]:
    timers = Timers()
    resent: list[tuple[Any, bytes]] = []

    def resend(connection: Any, data: bytes) -> bool:
        resent.append((connection, data))
        return connection != "closed"

    return timers, resent, StreamRequestRetryQueue(timers, max_bytes, resend)


def test_request_is_retransmitted_until_it_gets_a_response():
    timers, resent, retransmitter = new_retransmitter()
    hold(retransmitter, "phone", INVITE, 100.0)
    hold(retransmitter, "other", REGISTER, 100.0)
    timers.fire_due(100.4)
    assert resent == []
    timers.fire_due(100.6)
    assert resent == [("phone", INVITE), ("other", REGISTER)]
    deliver_response(retransmitter, "other", INVITE)  # a response on another connection
    deliver_response(retransmitter, "phone", request("CANCEL", 1))  # a response to another method
    assert retransmitter.pending_count == 2
    assert [retransmitter.has_pending_request(connection) for connection in ("phone", "other", "third")] == [
        True,
        True,
        False,
    ]
    deliver_response(retransmitter, "phone", INVITE)
    assert not retransmitter.has_pending_request("phone")
    timers.fire_due(102.0)
    assert resent[2:] == [("other", REGISTER)]
    assert retransmitter.retransmission_count == 3


@pytest.mark.parametrize(("connection", "times"), [("phone", 10), ("closed", 1)])
def test_retransmission_stops_on_timeout_or_closed_connection(connection, times):
    timers, resent, retransmitter = new_retransmitter()
    hold(retransmitter, connection, BYE, 0.0)
    for tenth in range(500):
        timers.fire_due(tenth / 10)
    assert len(resent) == times
    assert (retransmitter.pending_bytes, retransmitter.pending_count, len(timers)) == (0, 0, 0)


def test_memory_for_pending_requests_is_limited():
    timers, resent, retransmitter = new_retransmitter(len(INVITE))
    hold(retransmitter, "phone", BYE, 0.0)
    hold(retransmitter, "phone", INVITE, 0.0)
    assert (retransmitter.pending_bytes, retransmitter.pending_count) == (len(BYE), 1)
    deliver_response(retransmitter, "phone", BYE)
    hold(retransmitter, "phone", INVITE, 0.0)
    timers.fire_due(0.6)
    assert resent == [("phone", INVITE)]


def test_duplicate_request_is_stored_once():
    timers, resent, retransmitter = new_retransmitter()
    hold(retransmitter, "phone", request("CANCEL", 3), 0.0)
    hold(retransmitter, "phone", BYE, 0.0)
    assert retransmitter.pending_cancel_count == 1, "counted so that its response is not matched to another request"
    deliver_response(retransmitter, "phone", request("CANCEL", 3))
    assert (retransmitter.pending_cancel_count, retransmitter.pending_count) == (0, 1)
    hold(retransmitter, "phone", BYE, 0.3)
    timers.fire_due(0.6)
    hold(retransmitter, "reconnected phone", BYE, 0.7)
    timers.fire_due(1.3)
    assert resent == [("phone", BYE), ("reconnected phone", BYE)]
    assert (retransmitter.pending_count, retransmitter.has_pending_request("phone")) == (1, False)


def test_response_is_matched_by_branch_alone_unless_a_cancel_is_pending():
    _, _, retransmitter = new_retransmitter()
    hold(retransmitter, "phone", BYE, 0.0)
    retransmitter.on_response("phone", scan_transaction_key(response_to(BYE), False), response_to(BYE))
    assert retransmitter.pending_count == 0


def test_completed_request_keeps_no_reference_to_its_connection():
    _, _, retransmitter = new_retransmitter()
    connection = {"a connection"}
    hold(retransmitter, connection, BYE, 0.0)
    deliver_response(retransmitter, connection, BYE)
    left = weakref.ref(connection)
    del connection
    assert left() is None


def test_ten_thousand_requests_are_matched_to_their_responses():
    timers, resent, retransmitter = new_retransmitter(1 << 30)
    requests = [request("INVITE", number) for number in range(10_000)]
    connections = ["a", "b", "c"]
    for _ in range(2):  # the second round reuses the entries
        for at, each in enumerate(requests):
            hold(retransmitter, connections[at % 3], each, 0.0)
        assert retransmitter.pending_count == 10_000
        for at, each in enumerate(requests):
            if at % 3:
                deliver_response(retransmitter, connections[at % 3], each)
        assert sorted(retransmitter.drop_connection("a")) == sorted(requests[::3])
        timers.fire_due(1.0)
    assert (retransmitter.pending_bytes, resent) == (0, [])


def test_request_stored_without_retransmission_expires():
    timers, resent = Timers(), []
    retransmitter = StreamRequestRetryQueue(
        timers, 1_000, lambda *arguments: bool(resent.append(arguments)), RETRANSMIT_TIMEOUT_S
    )
    hold(retransmitter, "phone", BYE, 0.0)
    hold(retransmitter, "other", INVITE, 1.0)
    timers.fire_due(RETRANSMIT_TIMEOUT_S - 0.1)
    assert (retransmitter.drop_connection("other"), retransmitter.pending_count) == ([INVITE], 1)
    timers.fire_due(40.0)
    assert (retransmitter.pending_count, resent) == (0, [])
