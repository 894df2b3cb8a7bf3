"""Tests for routing and CSeq of locally generated in-dialog requests (RFC 3261 §12.2)."""

from __future__ import annotations

import random

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.encoding.record_checks import is_valid_dialog_record
from proxy.dialog.feature_state.bridge import ParkingState
from proxy.dialog.legs.cseq_shift import (
    allocate_cseq,
    continue_cseq_after_transfer,
    cseq_before_forwarding,
    last_sent_cseq,
    set_initial_cseq_shift,
    translate_cseq_for_forwarding,
)
from proxy.dialog.legs.local_requests import (
    HEADER_LINES_PATTERN,
    HeadersAndBody,
    build_from_and_to_headers,
    build_in_dialog_request,
    in_dialog_destination_of,
)
from proxy.dialog.view import Party
from proxy.errors import BadMessage
from proxy.shm.named_values import encode_pairs
from proxy.sip.header_ids import CONTACT, ROUTE
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message, parse
from tests.support.calls.dialog_views import view_of

VIA = b"Via: SIP/2.0/UDP 192.0.2.100:5060;branch=z9hG4bKours\r\n"


def call(**callee: bytes) -> DialogRecord:
    return DialogRecord(
        key=dialog_key(b"call-1", b"a-tag"),
        state=4,
        from_uri=b"sip:alice@example.com",
        to_uri=b"sip:bob@example.com",
        caller=LegRecord(b"a-tag", b"sip:alice@192.0.2.1:5062", b"", b"192.0.2.100:5060"),
        callees=[LegRecord(**{"tag": b"b-tag", "contact": b"sip:bob@192.0.2.2", **callee}, state=4)],
    )


def build_request(record: DialogRecord, to_caller: bool, method: str, **content: bytes) -> Message:
    party = party_in(record, to_caller)
    return parse(build_in_dialog_request(party, method, 17, destination_of(party), VIA, HeadersAndBody(**content)))


def party_in(record: DialogRecord, is_caller: bool = False) -> Party:
    return view_of(record).find_party(record.callees[0].tag, is_caller)


def destination_of(party: Party):
    return in_dialog_destination_of(party.contact, party.route_set, party.nat_address)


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
    assert destination_of(party_in(record)).next_hop == b"sip:p1.example.net;lr"
    bye = build_request(record, False, "BYE")
    assert bye.request_uri == b"sip:bob@192.0.2.2"
    assert bye.values(ROUTE) == routes


def test_strict_router_becomes_request_uri():
    record = call(route_set=b"<sip:p1.example.net>,<sip:p2.example.net;lr>")
    routing = destination_of(party_in(record))
    assert routing.next_hop == b"sip:p1.example.net"
    bye = build_request(record, False, "BYE")
    assert bye.request_uri == b"sip:p1.example.net"
    assert bye.values(ROUTE) == [b"<sip:p2.example.net;lr>", b"<sip:bob@192.0.2.2>"]


def test_party_without_contact_is_unreachable():
    with pytest.raises(BadMessage):
        destination_of(party_in(call(contact=b"")))
    assert not build_request(call(contact=b""), True, "OPTIONS").has(CONTACT), "the request has no Contact either"


def test_external_music_server_of_parked_call_is_an_ordinary_callee():
    record = call()
    for tag, is_ours in ((b"b-tag", True), (b"", False)):
        record.parking_state = ParkingState(tag, b"71@x").encode()
        assert party_in(record).is_local == is_ours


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


class Direction:
    """One direction of a dialog, with the CSeq counters of its sender and receiver."""

    def __init__(self, to_caller: bool, first: int) -> None:
        self.party = party_in(call(), to_caller)
        self.sent = first
        self.seen = 0
        if not to_caller:
            self.send()

    def forward(self, number: int) -> int:
        """Return the CSeq after forwarding, and check that responses map back to the original."""
        out = translate_cseq_for_forwarding(self.party, number)
        assert cseq_before_forwarding(self.party, out) == number
        return out

    def send(self, ahead: int = 1) -> int:
        self.sent += ahead
        self.party.other.cseq = self.sent
        self.receive(out := self.forward(self.sent))
        return out

    def generate(self) -> int:
        number = allocate_cseq(self.party)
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
    party = party_in(DialogRecord(KEY, callees=[LegRecord(cseq=0x7FFFFFFE, caller_cseq=0x7FFFFFFE)]), to_caller)
    assert [allocate_cseq(party) for _ in range(2)] == [0x7FFFFFFF, 0]
    assert is_valid_dialog_record(party.dialog.encoded_record), "peers accept the record"


@pytest.mark.parametrize("to_caller", [True, False])
def test_response_to_resent_request_gets_original_cseq(to_caller):
    """The request is resent after a challenge, when its sender has already used higher numbers."""
    direction = Direction(to_caller, 6)
    direction.send(3)
    sent = allocate_cseq(direction.party, 7)
    assert (sent, direction.forward(7)) == (direction.seen + 1, sent)


def test_cseq_offset_continues_from_renumbered_invite():
    callee = party_in(call())
    assert set_initial_cseq_shift(callee, 5, 9)
    assert not set_initial_cseq_shift(callee, 6, 20), "the offset is already stored"
    assert last_sent_cseq(callee) == 9
    for number, sent in ((5, 9), (6, 10), (8, 12)):
        assert translate_cseq_for_forwarding(callee, number) == sent
        assert cseq_before_forwarding(callee, sent) == number


@pytest.mark.parametrize("to_caller", [False, True])
@pytest.mark.parametrize(("last", "since"), [(9, 4), (4, 9)])
def test_new_peer_continues_above_last_cseq_the_party_received(to_caller, last, since):
    leg = LegRecord(caller_cseq=2, cseq=3, previous_cseq_offset_to_callee=5, previous_cseq_offset_to_caller=5)
    party = party_in(DialogRecord(KEY, callees=[leg]), to_caller)
    assert last_sent_cseq(party) == party.other.cseq == (3 if to_caller else 2)
    continue_cseq_after_transfer(party, last, since)
    assert [translate_cseq_for_forwarding(party, since + n) for n in (0, 1)] == [since, 10]
    assert last_sent_cseq(party) == 9
    assert allocate_cseq(party) == 10
    assert last_sent_cseq(party) == 10


def test_cseq_offset_is_stored_in_record():
    direction = Direction(False, 5)
    direction.generate()
    (leg,) = direction.party.dialog.record().callees
    assert (leg.proxy_cseq_to_callee, leg.caller_cseq_at_last_proxy_request) == (7, 6)


def test_each_party_sees_from_and_to_of_its_own_invite():
    record = call()
    record.mangled_from_uri, record.mangled_to_uri = b"sip:x@y", b"sip:z@y"
    callee = party_in(record)
    assert build_from_and_to_headers(callee) == (b"<sip:x@y>;tag=a-tag", b"<sip:z@y>;tag=b-tag")
    assert build_from_and_to_headers(callee.other) == (
        b"<sip:bob@example.com>;tag=b-tag",
        b"<sip:alice@example.com>;tag=a-tag",
    )
