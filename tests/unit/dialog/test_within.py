"""Requests of our own within a dialog: where they go, and by which numbers (RFC 3261 §12.2)."""

from __future__ import annotations

import random

import pytest

from proxy.dialog import layout
from proxy.dialog.bridge import Parked, count_from, heard, is_own_leg, last_sent, names_shown
from proxy.dialog.cseq_shift import came_as, count_on, sent_as, take_number
from proxy.dialog.decoded import DialogRecord, Leg, decode, encode
from proxy.dialog.local_requests import HEADER_LINES, Content, request_within, way_to
from proxy.dialog.record import key_of
from proxy.dialog.record_checks import is_plausible_record
from proxy.errors import BadMessage
from proxy.shm.named_values import listed
from proxy.sip.header_ids import CONTACT, ROUTE
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message, parse

VIA = b"Via: SIP/2.0/UDP 192.0.2.100:5060;branch=z9hG4bKours\r\n"


def call(**callee: bytes) -> DialogRecord:
    return DialogRecord(
        key=key_of(b"call-1", b"a-tag"),
        state=4,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        caller=Leg(b"a-tag", b"sip:alice@192.0.2.1:5062", b"", b"192.0.2.100:5060"),
        callees=[Leg(**{"tag": b"b-tag", "contact": b"sip:bob@192.0.2.2", **callee}, state=4)],
    )


def made(record: DialogRecord, to_caller: bool, method: str, **content: bytes) -> Message:
    callee = record.callees[0]
    way = way_to(record.caller if to_caller else callee)
    return parse(
        request_within(record, callee, to_caller, method, 17, way, VIA, Content(**content))
    )


def test_a_bye_to_the_callee_comes_from_the_caller():
    bye = made(call(), False, "BYE", headers=b"Reason: Q.850;cause=16\r\n")
    assert (bye.method, bye.request_uri, bye.cseq) == ("BYE", b"sip:bob@192.0.2.2", 17)
    assert (bye.from_addr.uri, bye.from_tag) == (b"sip:alice@example.com", b"a-tag")
    assert (bye.to_addr.uri, bye.to_tag) == (b"sip:bob@example.com", b"b-tag")
    assert bye.call_id == b"call-1"
    assert bye.max_forwards == 70
    assert b"\r\nReason: Q.850;cause=16\r\n" in bye.data
    assert not bye.has(CONTACT)


ALICE, BOB = b"sip:alice@192.0.2.1:5062", b"sip:bob@192.0.2.2"


@pytest.mark.parametrize(
    ("to_caller", "names", "contacts"),
    [
        (True, (b"call-1", b"sip:bob@example.com", b"sip:alice@example.com"), (ALICE, BOB)),
        (False, (b"other", b"sip:1@x", b"sip:2@x"), (BOB, ALICE)),
    ],
)
def test_each_side_is_shown_the_names_that_it_has_seen(to_caller, names, contacts):
    record = call()
    record.callee_call_id = b"other"
    record.mangled_from_uri, record.mangled_to_uri = b"sip:1@x", b"sip:2@x"
    again = made(record, to_caller, "INVITE", body=b"v=0\r\n")
    assert (again.call_id, again.from_uri, again.to_uri) == names
    assert (again.from_tag, again.to_tag)[:: -1 if to_caller else 1] == (b"a-tag", b"b-tag")
    assert (again.request_uri, parse_name_addr(again.header(CONTACT) or b"").uri) == contacts
    assert again.data.endswith(b"Content-Type: application/sdp\r\nContent-Length: 5\r\n\r\nv=0\r\n")
    assert not made(record, to_caller, "ACK").has(CONTACT)


def test_a_body_has_the_type_that_is_given():
    notify = made(call(), True, "NOTIFY", body=b"SIP/2.0 200 OK", content_type=b"message/sipfrag")
    assert b"\r\nContent-Type: message/sipfrag\r\n" in notify.data


@pytest.mark.parametrize(("to_caller", "user", "side"), [(True, b"bob", 2), (False, b"alice", 1)])
def test_in_a_hidden_call_our_contact_leads_to_the_other_side(to_caller, user, side):
    record = call()
    record.hidden = listed([(b"", b"tu "), (b"b-tag", b"<sip:192.0.2.100;lr;did=1.2>")])
    contact = made(record, to_caller, "UPDATE").header(CONTACT)
    assert contact == b"<sip:%b@192.0.2.100;did=1.2;th=%d>" % (user, side)


def test_a_loose_route_set_stays_in_front_of_the_target():
    routes = [b"<sip:p%d.example.net;lr>" % number for number in (1, 2, 3)]
    record = call(routes=b", ".join(routes))
    assert way_to(record.callees[0]).next_hop == b"sip:p1.example.net;lr"
    bye = made(record, False, "BYE")
    assert bye.request_uri == b"sip:bob@192.0.2.2"
    assert bye.values(ROUTE) == routes


def test_a_strict_router_is_the_request_uri():
    record = call(routes=b"<sip:p1.example.net>,<sip:p2.example.net;lr>", socket=b"s:2")
    way = way_to(record.callees[0])
    assert (way.next_hop, way.socket) == (b"sip:p1.example.net", b"s:2")
    bye = made(record, False, "BYE")
    assert bye.request_uri == b"sip:p1.example.net"
    assert bye.values(ROUTE) == [b"<sip:p2.example.net;lr>", b"<sip:bob@192.0.2.2>"]


def test_a_side_without_contact_cannot_be_reached():
    with pytest.raises(BadMessage):
        way_to(call(contact=b"").callees[0])
    assert not made(call(contact=b""), True, "OPTIONS").has(CONTACT), "nor is it named"


def test_who_plays_to_a_waiting_caller_gets_requests_as_any_callee():
    record = call()
    for tag, is_ours in ((b"b-tag", True), (b"", False)):
        record.parked = Parked(tag, b"71@x").encode()
        assert is_own_leg(record, record.callees[0]) == is_ours


def test_an_rfc2543_side_has_no_tag():
    bye = made(call(tag=b""), False, "BYE")
    assert bye.to_tag == b""


def test_only_whole_header_lines_are_added():
    for lines in (b"X-Why: 1\r\n", b"Reason: Q.850;cause=16\r\nX-Why:\r\n"):
        assert HEADER_LINES.fullmatch(lines)
    for lines in (
        b"",
        b"X-Why: 1",
        b"X-Why: 1\r\n\r\n",
        b"X Why: 1\r\n",
        b"X: \0\r\n",
        b"X: 1\n\r\n",
    ):
        assert not HEADER_LINES.fullmatch(lines)


# -- CSeq numbers with requests of our own among them: each receiver sees them rise (§12.2.2) -----


KEY = key_of(b"call", b"caller")
LEG_AT = layout.HEAD


class Direction:
    """One direction of a dialog: what its sender and its receiver count."""

    def __init__(self, to_caller: bool, first: int) -> None:
        self.to_caller = to_caller
        self.leg = Leg(tag=b"callee", state=4)
        self.sent = first
        self.seen = 0
        if not to_caller:
            self.send()

    @property
    def payload(self) -> bytes:
        return encode(DialogRecord(key=KEY, callees=[self.leg]))

    def note(self, number: int) -> None:
        if self.to_caller:
            self.leg.cseq = number
        else:
            self.leg.caller_cseq = number

    def passed(self, number: int) -> int:
        """The number under which a request goes on; its answer comes back with the original."""
        out = sent_as(self.payload, LEG_AT, self.to_caller, number)
        assert came_as(self.payload, LEG_AT, self.to_caller, out) == number
        return out

    def send(self, ahead: int = 1) -> int:
        self.sent += ahead
        self.note(self.sent)
        self.receive(out := self.passed(self.sent))
        return out

    def generate(self) -> int:
        number = take_number(self.leg, self.to_caller)
        self.receive(number)
        return number

    def receive(self, number: int) -> None:
        assert number > self.seen, "out of order: 500"
        self.seen = number


@pytest.mark.parametrize("to_caller", [True, False])
def test_nothing_is_shifted_until_we_speak(to_caller):
    direction = Direction(to_caller, 101)
    assert [direction.send() for _ in range(3)] == [direction.sent - 2 + i for i in range(3)]


@pytest.mark.parametrize("to_caller", [True, False])
def test_requests_after_ours_go_on_with_higher_numbers(to_caller):
    caller = Direction(to_caller, 0)
    assert not to_caller or caller.send()
    assert caller.seen == 1
    assert [caller.generate(), caller.generate()] == [2, 3]
    assert caller.passed(1) == 1  # the ACK of the INVITE
    assert caller.send() == 4
    assert [caller.generate(), caller.generate()] == [5, 6]
    assert caller.passed(2) == 4  # the ACK of the re-INVITE, though we spoke meanwhile
    assert caller.send(10) == 16


def test_a_callee_that_has_sent_nothing_may_begin_anywhere():
    callee = Direction(True, 0)
    assert callee.generate() == 1
    assert callee.send() == 2
    other = Direction(True, 40_000)
    other.generate()
    assert other.send() == 40_002


@pytest.mark.parametrize("seed", range(20))
def test_any_mixture_rises(seed):
    chance = random.Random(seed)
    direction = Direction(bool(seed % 2), chance.randrange(2**30))
    for _ in range(200):
        if chance.random() < 0.4:
            direction.generate()
        else:
            out = direction.send(chance.choice((1, 1, 1, 7)))
            assert direction.passed(direction.sent) == out  # repeated: the same number


@pytest.mark.parametrize("to_caller", [True, False])
def test_the_last_number_there_is(to_caller):
    leg = Leg(cseq=0x7FFFFFFE, caller_cseq=0x7FFFFFFE)
    assert [take_number(leg, to_caller) for _ in range(2)] == [0x7FFFFFFF, 0]
    assert is_plausible_record(encode(DialogRecord(KEY, callees=[leg]))), "other nodes take it"


@pytest.mark.parametrize("to_caller", [True, False])
def test_a_request_that_is_sent_once_more_is_answered_under_its_own_number(to_caller):
    """After a challenge, though its sender has used later numbers meanwhile."""
    direction = Direction(to_caller, 6)
    direction.send(3)
    sent = take_number(direction.leg, to_caller, 7)
    assert (sent, direction.passed(7)) == (direction.seen + 1, sent)


def test_an_invite_that_went_on_under_another_number_is_counted_on_from_there():
    record = call()
    assert count_on(record, b"b-tag", 5, 9)
    assert not count_on(record, b"b-tag", 6, 20), "that is known"
    assert not count_on(record, b"nobody", 5, 9)
    assert last_sent(record.callees[0], False) == 9
    payload = encode(record)
    for number, sent in ((5, 9), (6, 10), (8, 12)):
        assert sent_as(payload, LEG_AT, False, number) == sent
        assert came_as(payload, LEG_AT, False, sent) == number


@pytest.mark.parametrize("to_caller", [False, True])
@pytest.mark.parametrize(("last", "since"), [(9, 4), (4, 9)])
def test_who_speaks_to_a_side_from_now_on_goes_on_above_what_it_has_seen(to_caller, last, since):
    leg = Leg(caller_cseq=2, cseq=3, before=5, caller_before=5)
    assert (heard(leg, True), heard(leg, False)) == (2, 3)
    assert last_sent(leg, to_caller) == heard(leg, not to_caller)
    count_from(leg, to_caller, last, since)
    payload = encode(DialogRecord(KEY, callees=[leg]))
    assert [sent_as(payload, LEG_AT, to_caller, since + n) for n in (0, 1)] == [since, 10]
    assert last_sent(leg, to_caller) == 9
    assert take_number(leg, to_caller) == 10
    assert last_sent(leg, to_caller) == 10


def test_the_record_keeps_it():
    direction = Direction(False, 5)
    direction.generate()
    assert decode(KEY, direction.payload).callees[0] == direction.leg


def test_each_side_sees_the_names_of_the_invite_that_it_had():
    record = call()
    record.mangled_from_uri, record.mangled_to_uri = b"sip:x@y", b"sip:z@y"
    callee = record.callees[0]
    assert names_shown(record, callee, False) == (b"<sip:x@y>;tag=a-tag", b"<sip:z@y>;tag=b-tag")
    assert names_shown(record, callee, True) == (
        b"<sip:bob@example.com>;tag=b-tag",
        b"<sip:alice@example.com>;tag=a-tag",
    )
