"""Requests from connections are retransmitted internally until a response or a timeout."""

from __future__ import annotations

import weakref
from typing import Any

import pytest

from proxy.streams.header_scan import scan_branch_and_method, scan_headers
from proxy.streams.retransmission import RETRANSMIT_TIMEOUT_S, StreamRetransmitter
from proxy.transaction.timers import Timers


def request(method: str, number: int) -> bytes:
    return (
        f"{method} sip:x SIP/2.0\r\nVia: SIP/2.0/TCP x;branch=z9hG4bK{number}\r\n"
        f"CSeq: 1 {method}\r\nContent-Length: 0\r\n\r\n"
    ).encode()


def response_to(request: bytes) -> bytes:
    return b"SIP/2.0 200 OK" + request[request.index(b"\r\n") :]


INVITE, REGISTER, BYE = request("INVITE", 1), request("REGISTER", 2), request("BYE", 3)


def hold(held: StreamRetransmitter, way: Any, data: bytes, now: float) -> None:
    held.track_request(way, scan_headers(data), data, now)


def deliver_response(held: StreamRetransmitter, way: Any, data: bytes) -> None:
    held.on_response(way, scan_headers(response_to(data)), response_to(data))


def new_retransmitter(most: int = 1_000) -> tuple[Timers, list[tuple[Any, bytes]], StreamRetransmitter]:
    timers = Timers()
    said: list[tuple[Any, bytes]] = []

    def say(way: Any, data: bytes) -> bool:
        said.append((way, data))
        return way != "closed"

    return timers, said, StreamRetransmitter(timers, most, say)


def test_request_is_retransmitted_until_it_gets_a_response():
    timers, said, held = new_retransmitter()
    hold(held, "phone", INVITE, 100.0)
    hold(held, "other", REGISTER, 100.0)
    timers.fire_due(100.4)
    assert said == []
    timers.fire_due(100.6)
    assert said == [("phone", INVITE), ("other", REGISTER)]
    deliver_response(held, "other", INVITE)  # a response on another connection
    deliver_response(held, "phone", request("CANCEL", 1))  # a response to another method
    assert held.pending_count == 2
    assert [held.has_pending_request(way) for way in ("phone", "other", "third")] == [
        True,
        True,
        False,
    ]
    deliver_response(held, "phone", INVITE)
    assert not held.has_pending_request("phone")
    timers.fire_due(102.0)
    assert said[2:] == [("other", REGISTER)]
    assert held.retransmission_count == 3


@pytest.mark.parametrize(("way", "times"), [("phone", 10), ("closed", 1)])
def test_retransmission_stops_on_timeout_or_closed_connection(way, times):
    timers, said, held = new_retransmitter()
    hold(held, way, BYE, 0.0)
    for tenth in range(500):
        timers.fire_due(tenth / 10)
    assert len(said) == times
    assert (held.pending_bytes, held.pending_count, len(timers)) == (0, 0, 0)


def test_memory_for_pending_requests_is_limited():
    timers, said, held = new_retransmitter(len(INVITE))
    hold(held, "phone", BYE, 0.0)
    hold(held, "phone", INVITE, 0.0)
    assert (held.pending_bytes, held.pending_count) == (len(BYE), 1)
    deliver_response(held, "phone", BYE)
    hold(held, "phone", INVITE, 0.0)
    timers.fire_due(0.6)
    assert said == [("phone", INVITE)]


def test_duplicate_request_is_stored_once():
    timers, said, held = new_retransmitter()
    hold(held, "phone", request("CANCEL", 3), 0.0)
    hold(held, "phone", BYE, 0.0)
    assert held.pending_cancel_count == 1, (
        "counted so that its response is not matched to another request"
    )
    deliver_response(held, "phone", request("CANCEL", 3))
    assert (held.pending_cancel_count, held.pending_count) == (0, 1)
    hold(held, "phone", BYE, 0.3)
    timers.fire_due(0.6)
    hold(held, "phone, come back", BYE, 0.7)
    timers.fire_due(1.3)
    assert said == [("phone", BYE), ("phone, come back", BYE)]
    assert (held.pending_count, held.has_pending_request("phone")) == (1, False)


def test_response_is_matched_by_branch_alone_unless_a_cancel_is_pending():
    _, _, held = new_retransmitter()
    hold(held, "phone", BYE, 0.0)
    held.on_response("phone", scan_branch_and_method(response_to(BYE), False), response_to(BYE))
    assert held.pending_count == 0


def test_completed_request_keeps_no_reference_to_its_connection():
    _, _, held = new_retransmitter()
    way = {"a connection"}
    hold(held, way, BYE, 0.0)
    deliver_response(held, way, BYE)
    left = weakref.ref(way)
    del way
    assert left() is None


def test_ten_thousand_requests_are_matched_to_their_responses():
    timers, said, held = new_retransmitter(1 << 30)
    requests = [request("INVITE", number) for number in range(10_000)]
    ways = ["a", "b", "c"]
    for _ in range(2):  # the second round reuses the entries
        for at, each in enumerate(requests):
            hold(held, ways[at % 3], each, 0.0)
        assert held.pending_count == 10_000
        for at, each in enumerate(requests):
            if at % 3:
                deliver_response(held, ways[at % 3], each)
        assert sorted(held.drop_connection("a")) == sorted(requests[::3])
        timers.fire_due(1.0)
    assert (held.pending_bytes, said) == (0, [])


def test_request_stored_without_retransmission_expires():
    timers, said = Timers(), []
    held = StreamRetransmitter(
        timers, 1_000, lambda *what: bool(said.append(what)), RETRANSMIT_TIMEOUT_S
    )
    hold(held, "phone", BYE, 0.0)
    hold(held, "other", INVITE, 1.0)
    timers.fire_due(RETRANSMIT_TIMEOUT_S - 0.1)
    assert (held.drop_connection("other"), held.pending_count) == ([INVITE], 1)
    timers.fire_due(40.0)
    assert (held.pending_count, said) == (0, [])
