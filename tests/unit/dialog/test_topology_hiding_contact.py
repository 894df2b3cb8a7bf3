"""Tests for the four forms of the Contact header that topology hiding generates."""

from __future__ import annotations

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.dialog.feature_state.topology_hiding import (
    DIRECTION_TO_CALLEE,
    DIRECTION_TO_CALLER,
    TopologyHidingState,
    build_topology_hiding_contact,
    is_dialog_in_b2bua_mode,
    move_user_part_to_parameters,
    put_callee_cseq_offset,
    put_hiding_state,
    read_hiding_state,
    topology_hiding_state_after_transfer,
)
from proxy.shm.named_values import decode_pairs, encode_pairs
from tests.support.calls.dialog_views import view_of

OUR_ROUTE = b"<sip:192.0.2.100:5060;lr;did=1.2.3>"
CONTACT = b"sip:bob@10.0.0.7:5062"


@pytest.mark.parametrize(
    ("flags", "info", "uri"),
    [
        (b"t", b"", b"sip:192.0.2.100;did=1.2.3;th=2"),
        (b"tu", b"", b"sip:bob@192.0.2.100;did=1.2.3;th=2"),
        (b"", b";thinfo=kD0x", b"sip:192.0.2.100;thinfo=kD0x;th=2"),
        (b"tb", b"", b"sip:192.0.2.100"),
        (b"tub", b"", b"sip:bob@192.0.2.100"),
        (b"tn", b"", b"sip:did.1.2.3.th.2@192.0.2.100"),
        (b"tun", b"", b"sip:bob.did.1.2.3.th.2@192.0.2.100"),
        (b"n", b";thinfo=kD0x", b"sip:thinfo.kD0x.th.2@192.0.2.100"),
    ],
)
def test_contact_points_to_proxy_and_identifies_dialog(flags, info, uri):
    assert (
        build_topology_hiding_contact(
            TopologyHidingState(flags, server_routes=OUR_ROUTE), DIRECTION_TO_CALLEE, CONTACT, info
        )
        == b"<%b>" % uri
    )
    if b"n" in flags:  # restores the real URI parameters; the user part only carried them
        plain = build_topology_hiding_contact(
            TopologyHidingState(b"t", server_routes=OUR_ROUTE), DIRECTION_TO_CALLEE, CONTACT, info
        )
        assert b"<%b>" % move_user_part_to_parameters(uri) == plain


def test_missing_contact_yields_no_user_part():
    """The other party still receives its BYE."""
    assert (
        build_topology_hiding_contact(TopologyHidingState(b"tub", server_routes=OUR_ROUTE), DIRECTION_TO_CALLEE, b"")
        == b"<sip:192.0.2.100>"
    )


def test_each_party_sees_proxy_address_on_its_own_network():
    hiding = TopologyHidingState(
        b"t", server_routes=b"<sip:10.0.0.1;lr;did=1.2.3>, <sip:203.0.113.1:50601;lr;did=1.2.3>"
    )
    to_caller, to_callee = (
        build_topology_hiding_contact(hiding, to, CONTACT) for to in (DIRECTION_TO_CALLER, DIRECTION_TO_CALLEE)
    )
    assert to_caller == b"<sip:10.0.0.1;did=1.2.3;th=1>", "this Contact is sent to the callee"
    assert to_callee == b"<sip:203.0.113.1:50601;did=1.2.3;th=2>"


@pytest.mark.parametrize("uri", [b"sip:bob@h", b"sip:bob.th.2@h", b"sip:h;x=.th.1"])
def test_foreign_contacts_are_unchanged(uri):
    assert move_user_part_to_parameters(uri) == uri


def test_cseq_offset_is_tracked_per_direction():
    hiding = TopologyHidingState(b"tb7/3")
    assert (hiding.cseq_offset(to_callee=True), hiding.cseq_offset(to_callee=False)) == (7, 3)
    assert TopologyHidingState(b"tb7").cseq_offset(to_callee=False) == 0
    assert TopologyHidingState(b"t7/3").cseq_offset(to_callee=True) == 0
    assert [TopologyHidingState(flags).needs_callee_cseq_offset() for flags in (b"tb7", b"tb7/3", b"t7")] == [1, 0, 0]


@pytest.mark.parametrize(("generated", "used"), [(0, 69), (5, 0)])
def test_cseq_continues_after_locally_generated_request(generated, used):
    """Otherwise the callee's first request is forwarded with CSeq 1."""
    record = DialogRecord(b"x\0a", callees=[LegRecord(b"b", proxy_cseq_to_caller=generated)])
    record.topology_hiding = encode_pairs([(b"", b"tb7 "), (b"b", OUR_ROUTE)])
    caller = view_of(record).find_party(b"b", True)
    assert put_callee_cseq_offset(caller, 70)
    hiding = read_hiding_state(caller)
    assert (hiding.cseq_offset(to_callee=False), hiding.needs_callee_cseq_offset()) == (used, False)


def test_latest_response_of_callee_determines_its_route():
    call = view_of(DialogRecord(b"x\0a", callees=[LegRecord(b"b")]))
    for our_route in (b"<sip:early;lr>", OUR_ROUTE):
        hiding = TopologyHidingState(b"t", b"pbx", our_route)
        assert put_hiding_state(call, b"b", hiding, b"")
    assert read_hiding_state(call.callees[0]).to_fields() == hiding.to_fields()
    assert not put_hiding_state(call, b"b", hiding, b"")
    assert not is_dialog_in_b2bua_mode(call), "letters in a prefix are not parsed as flags"


def test_party_moved_to_another_call_keeps_routes_but_no_identifiers():
    routes = [OUR_ROUTE, b"<sip:caller;lr>", b"<sip:callee;lr>"]
    assert topology_hiding_state_after_transfer(TopologyHidingState(b"tub7", b"th", *routes)).to_fields() == [
        b"t",
        b"",
        *routes,
    ]


def test_many_early_dialogs_leave_space_in_record_for_2xx():
    record = DialogRecord(b"x\0a", callees=[LegRecord(b"0")])
    record.topology_hiding = encode_pairs([(b"0\0", b"/6")])
    call = view_of(record)
    for number in range(100):
        put_hiding_state(call, b"%d" % number, TopologyHidingState(b"tb", server_routes=OUR_ROUTE), b"")
    stored = dict(decode_pairs(call.record().topology_hiding))
    assert {b"", b"0", b"0\0", b"99"} <= set(stored)
    assert len(stored) < 40


def test_user_part_may_resemble_encoded_parameters():
    uri = b"sip:dr.th.did.x.did.1.2.3.th.2@192.0.2.100"
    assert move_user_part_to_parameters(uri) == b"sip:192.0.2.100;did=1.2.3;th=2"
