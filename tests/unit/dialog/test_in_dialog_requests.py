"""Tests for routing and CSeq of locally generated in-dialog requests (RFC 3261 §12.2)."""

from __future__ import annotations

import random

import pytest

from proxy.dialog import layout
from proxy.dialog.bridge import (
    ParkingState,
    adjust_cseq_offset_after_transfer,
    build_from_and_to_headers,
    is_leg_answered_locally,
    last_received_cseq,
    last_sent_cseq,
)
from proxy.dialog.cseq_shift import (
    allocate_cseq,
    copy_with_cseq_offset,
    cseq_before_forwarding,
    translate_cseq_for_forwarding,
)
from proxy.dialog.decoded import DialogRecord, Leg, decode_dialog_record, encode_dialog_record
from proxy.dialog.local_requests import (
    HEADER_LINES_PATTERN,
    HeadersAndBody,
    build_in_dialog_request,
    in_dialog_destination_of,
)
from proxy.dialog.record import dialog_key
from proxy.dialog.record_checks import is_valid_dialog_record
from proxy.errors import BadMessage
from proxy.shm.named_values import encode_pairs
from proxy.sip.header_ids import CONTACT, ROUTE
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message, parse

VIA = b"Via: SIP/2.0/UDP 192.0.2.100:5060;branch=z9hG4bKours\r\n"


def call(**callee: bytes) -> DialogRecord:
    return DialogRecord(
        key=dialog_key(b"call-1", b"a-tag"),
        state=4,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        caller=Leg(b"a-tag", b"sip:alice@192.0.2.1:5062", b"", b"192.0.2.100:5060"),
        callees=[Leg(**{"tag": b"b-tag", "contact": b"sip:bob@192.0.2.2", **callee}, state=4)],
    )


def build_request(record: DialogRecord, to_caller: bool, method: str, **content: bytes) -> Message:
    callee = record.callees[0]
    routing = in_dialog_destination_of(record.caller if to_caller else callee)
    return parse(
        build_in_dialog_request(record, callee, to_caller, method, 17, routing, VIA, HeadersAndBody(**content))
    )


def test_bye_to_callee_uses_caller_identity():
    bye = build_request(call(), False, "BYE", headers=b"Reason: Q.850;cause=16\r\n")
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
def test_each_party_gets_the_dialog_identifiers_it_knows(to_caller, names, contacts):
    record = call()
    record.callee_call_id = b"other"
    record.mangled_from_uri, record.mangled_to_uri = b"sip:1@x", b"sip:2@x"
    again = build_request(record, to_caller, "INVITE", body=b"v=0\r\n")
    assert (again.call_id, again.from_uri, again.to_uri) == names
    assert (again.from_tag, again.to_tag)[:: -1 if to_caller else 1] == (b"a-tag", b"b-tag")
    assert (again.request_uri, parse_name_addr(again.header(CONTACT) or b"").uri) == contacts
    assert again.data.endswith(b"Content-Type: application/sdp\r\nContent-Length: 5\r\n\r\nv=0\r\n")
    assert not build_request(record, to_caller, "ACK").has(CONTACT)


def test_body_uses_given_content_type():
    notify = build_request(call(), True, "NOTIFY", body=b"SIP/2.0 200 OK", content_type=b"message/sipfrag")
    assert b"\r\nContent-Type: message/sipfrag\r\n" in notify.data


@pytest.mark.parametrize(("to_caller", "user", "side"), [(True, b"bob", 2), (False, b"alice", 1)])
def test_contact_in_topology_hidden_call_identifies_other_party(to_caller, user, side):
    record = call()
    record.topology_hiding = encode_pairs([(b"", b"tu "), (b"b-tag", b"<sip:192.0.2.100;lr;did=1.2>")])
    contact = build_request(record, to_caller, "UPDATE").header(CONTACT)
    assert contact == b"<sip:%b@192.0.2.100;did=1.2;th=%d>" % (user, side)


def test_loose_routing_keeps_remote_target_as_request_uri():
    routes = [b"<sip:p%d.example.net;lr>" % number for number in (1, 2, 3)]
    record = call(route_set=b", ".join(routes))
    assert in_dialog_destination_of(record.callees[0]).next_hop == b"sip:p1.example.net;lr"
    bye = build_request(record, False, "BYE")
    assert bye.request_uri == b"sip:bob@192.0.2.2"
    assert bye.values(ROUTE) == routes


def test_strict_router_becomes_request_uri():
    record = call(route_set=b"<sip:p1.example.net>,<sip:p2.example.net;lr>", socket=b"s:2")
    routing = in_dialog_destination_of(record.callees[0])
    assert (routing.next_hop, routing.socket) == (b"sip:p1.example.net", b"s:2")
    bye = build_request(record, False, "BYE")
    assert bye.request_uri == b"sip:p1.example.net"
    assert bye.values(ROUTE) == [b"<sip:p2.example.net;lr>", b"<sip:bob@192.0.2.2>"]


def test_party_without_contact_is_unreachable():
    with pytest.raises(BadMessage):
        in_dialog_destination_of(call(contact=b"").callees[0])
    assert not build_request(call(contact=b""), True, "OPTIONS").has(CONTACT), "the request has no Contact either"


def test_external_music_server_of_parked_call_is_an_ordinary_callee():
    record = call()
    for tag, is_ours in ((b"b-tag", True), (b"", False)):
        record.parking_state = ParkingState(tag, b"71@x").encode()
        assert is_leg_answered_locally(record, record.callees[0]) == is_ours


def test_rfc2543_party_has_no_tag():
    bye = build_request(call(tag=b""), False, "BYE")
    assert bye.to_tag == b""


def test_only_complete_header_lines_are_accepted():
    for lines in (b"X-Why: 1\r\n", b"Reason: Q.850;cause=16\r\nX-Why:\r\n"):
        assert HEADER_LINES_PATTERN.fullmatch(lines)
    for lines in (b"", b"X-Why: 1", b"X-Why: 1\r\n\r\n", b"X Why: 1\r\n", b"X: \0\r\n", b"X: 1\n\r\n"):
        assert not HEADER_LINES_PATTERN.fullmatch(lines)


# -- CSeq shifting: with locally generated requests inserted, CSeq still increases (§12.2.2) ------


KEY = dialog_key(b"call", b"caller")
LEG_AT = layout.RECORD_HEADER_BYTES


class Direction:
    """One direction of a dialog, with the CSeq counters of its sender and receiver."""

    def __init__(self, to_caller: bool, first: int) -> None:
        self.to_caller = to_caller
        self.leg = Leg(tag=b"callee", state=4)
        self.sent = first
        self.seen = 0
        if not to_caller:
            self.send()

    @property
    def payload(self) -> bytes:
        return encode_dialog_record(DialogRecord(key=KEY, callees=[self.leg]))

    def note(self, number: int) -> None:
        if self.to_caller:
            self.leg.cseq = number
        else:
            self.leg.caller_cseq = number

    def forward(self, number: int) -> int:
        """Return the CSeq after forwarding, and check that responses map back to the original."""
        out = translate_cseq_for_forwarding(self.payload, LEG_AT, self.to_caller, number)
        assert cseq_before_forwarding(self.payload, LEG_AT, self.to_caller, out) == number
        return out

    def send(self, ahead: int = 1) -> int:
        self.sent += ahead
        self.note(self.sent)
        self.receive(out := self.forward(self.sent))
        return out

    def generate(self) -> int:
        number = allocate_cseq(self.leg, self.to_caller)
        self.receive(number)
        return number

    def receive(self, number: int) -> None:
        assert number > self.seen, "an out-of-order CSeq would get 500"
        self.seen = number


@pytest.mark.parametrize("to_caller", [True, False])
def test_cseq_is_not_shifted_before_first_generated_request(to_caller):
    direction = Direction(to_caller, 101)
    assert [direction.send() for _ in range(3)] == [direction.sent - 2 + i for i in range(3)]


@pytest.mark.parametrize("to_caller", [True, False])
def test_cseq_is_shifted_after_generated_requests(to_caller):
    caller = Direction(to_caller, 0)
    assert not to_caller or caller.send()
    assert caller.seen == 1
    assert [caller.generate(), caller.generate()] == [2, 3]
    assert caller.forward(1) == 1  # the ACK of the INVITE
    assert caller.send() == 4
    assert [caller.generate(), caller.generate()] == [5, 6]
    assert caller.forward(2) == 4  # the ACK of the re-INVITE, despite requests generated since
    assert caller.send(10) == 16


def test_first_cseq_of_callee_may_have_any_value():
    callee = Direction(True, 0)
    assert callee.generate() == 1
    assert callee.send() == 2
    other = Direction(True, 40_000)
    other.generate()
    assert other.send() == 40_002


@pytest.mark.parametrize("seed", range(20))
def test_cseq_increases_for_any_mix_of_forwarded_and_generated(seed):
    rng = random.Random(seed)
    direction = Direction(bool(seed % 2), rng.randrange(2**30))
    for _ in range(200):
        if rng.random() < 0.4:
            direction.generate()
        else:
            out = direction.send(rng.choice((1, 1, 1, 7)))
            assert direction.forward(direction.sent) == out  # a retransmission keeps its CSeq


@pytest.mark.parametrize("to_caller", [True, False])
def test_cseq_generation_stops_at_maximum(to_caller):
    leg = Leg(cseq=0x7FFFFFFE, caller_cseq=0x7FFFFFFE)
    assert [allocate_cseq(leg, to_caller) for _ in range(2)] == [0x7FFFFFFF, 0]
    assert is_valid_dialog_record(encode_dialog_record(DialogRecord(KEY, callees=[leg]))), "peers accept the record"


@pytest.mark.parametrize("to_caller", [True, False])
def test_response_to_resent_request_gets_original_cseq(to_caller):
    """The request is resent after a challenge, when its sender has already used higher numbers."""
    direction = Direction(to_caller, 6)
    direction.send(3)
    sent = allocate_cseq(direction.leg, to_caller, 7)
    assert (sent, direction.forward(7)) == (direction.seen + 1, sent)


def test_cseq_offset_continues_from_renumbered_invite():
    record = call()
    payload = bytes(copy_with_cseq_offset(b"b-tag", 5, 9, encode_dialog_record(record)))
    assert copy_with_cseq_offset(b"b-tag", 6, 20, payload) is None, "the offset is already stored"
    assert copy_with_cseq_offset(b"nobody", 5, 9, payload) is None
    assert last_sent_cseq(decode_dialog_record(record.key, payload).callees[0], False) == 9
    for number, sent in ((5, 9), (6, 10), (8, 12)):
        assert translate_cseq_for_forwarding(payload, LEG_AT, False, number) == sent
        assert cseq_before_forwarding(payload, LEG_AT, False, sent) == number


@pytest.mark.parametrize("to_caller", [False, True])
@pytest.mark.parametrize(("last", "since"), [(9, 4), (4, 9)])
def test_new_peer_continues_above_last_cseq_the_party_received(to_caller, last, since):
    leg = Leg(caller_cseq=2, cseq=3, previous_cseq_offset_to_callee=5, previous_cseq_offset_to_caller=5)
    assert (last_received_cseq(leg, True), last_received_cseq(leg, False)) == (2, 3)
    assert last_sent_cseq(leg, to_caller) == last_received_cseq(leg, not to_caller)
    adjust_cseq_offset_after_transfer(leg, to_caller, last, since)
    payload = encode_dialog_record(DialogRecord(KEY, callees=[leg]))
    assert [translate_cseq_for_forwarding(payload, LEG_AT, to_caller, since + n) for n in (0, 1)] == [since, 10]
    assert last_sent_cseq(leg, to_caller) == 9
    assert allocate_cseq(leg, to_caller) == 10
    assert last_sent_cseq(leg, to_caller) == 10


def test_cseq_offset_is_stored_in_record():
    direction = Direction(False, 5)
    direction.generate()
    assert decode_dialog_record(KEY, direction.payload).callees[0] == direction.leg


def test_each_party_sees_from_and_to_of_its_own_invite():
    record = call()
    record.mangled_from_uri, record.mangled_to_uri = b"sip:x@y", b"sip:z@y"
    callee = record.callees[0]
    assert build_from_and_to_headers(record, callee, False) == (b"<sip:x@y>;tag=a-tag", b"<sip:z@y>;tag=b-tag")
    assert build_from_and_to_headers(record, callee, True) == (
        b"<sip:bob@example.com>;tag=b-tag",
        b"<sip:alice@example.com>;tag=a-tag",
    )
