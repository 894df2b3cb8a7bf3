"""The Contact that the sides of a hidden call see, in each of its four shapes."""

from __future__ import annotations

import pytest

from proxy.dialog.decoded import DialogRecord, Leg, encode
from proxy.dialog.layout import HEAD, LATER
from proxy.dialog.record import with_string
from proxy.dialog.topology_hiding import (
    TO_CALLEE,
    TO_CALLER,
    Hidden,
    contact_here,
    counted,
    hidden_in,
    is_between,
    nameless,
    noted,
    with_parameters,
)
from proxy.shm.named_values import listed, pairs

OURS = b"<sip:192.0.2.100:5060;lr;did=1.2.3>"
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
def test_a_contact_leads_here_and_says_what_call_it_is(flags, info, uri):
    assert contact_here(Hidden(flags, ours=OURS), TO_CALLEE, CONTACT, info) == b"<%b>" % uri
    if b"n" in flags:  # as if it had them where they belong; the user was for show
        plain = contact_here(Hidden(b"t", ours=OURS), TO_CALLEE, CONTACT, info)
        assert b"<%b>" % with_parameters(uri) == plain


def test_who_has_named_no_contact_has_no_user_to_keep():
    """The other side gets its BYE all the same."""
    assert contact_here(Hidden(b"tub", ours=OURS), TO_CALLEE, b"") == b"<sip:192.0.2.100>"


def test_each_side_sees_the_address_of_its_own_network():
    hidden = Hidden(b"t", ours=b"<sip:10.0.0.1;lr;did=1.2.3>, <sip:203.0.113.1:50601;lr;did=1.2.3>")
    to_caller, to_callee = (contact_here(hidden, to, CONTACT) for to in (TO_CALLER, TO_CALLEE))
    assert to_caller == b"<sip:10.0.0.1;did=1.2.3;th=1>", "the callee reads it"
    assert to_callee == b"<sip:203.0.113.1:50601;did=1.2.3;th=2>"


@pytest.mark.parametrize("uri", [b"sip:bob@h", b"sip:bob.th.2@h", b"sip:h;x=.th.1"])
def test_other_contacts_stay_as_they_are(uri):
    assert with_parameters(uri) == uri


def test_the_numbers_of_the_other_side_are_lower_by_what_it_had_used():
    hidden = Hidden(b"tb7/3")
    assert (hidden.shift(to_callee=True), hidden.shift(to_callee=False)) == (7, 3)
    assert Hidden(b"tb7").shift(to_callee=False) == 0
    assert Hidden(b"t7/3").shift(to_callee=True) == 0
    assert [Hidden(flags).is_uncounted() for flags in (b"tb7", b"tb7/3", b"t7")] == [1, 0, 0]


@pytest.mark.parametrize(("generated", "used"), [(0, 69), (5, 0)])
def test_numbers_go_on_from_a_request_of_ours(generated, used):
    """Else what a callee sends first is shown as 1."""
    record = DialogRecord(b"x\0a", callees=[Leg(b"b", caller_generated=generated)])
    record.hidden = listed([(b"", b"tb7 "), (b"b", OURS)])
    payload = with_string(
        encode(record), LATER, listed(list(counted(encode(record), HEAD, 70).items()))
    )
    hidden = hidden_in(payload, HEAD)
    assert (hidden.shift(to_callee=False), hidden.is_uncounted()) == (used, False)


def test_the_last_answer_of_a_callee_says_by_which_route_he_is_reached():
    record = DialogRecord(b"x\0a", callees=[Leg(b"b")])
    for ours in (b"<sip:early;lr>", OURS):
        hidden = Hidden(b"t", b"pbx", ours)
        record.hidden = noted(encode(record), b"b", hidden, b"")[b"hidden"]
    assert hidden_in(encode(record), HEAD).texts() == hidden.texts()
    assert noted(encode(record), b"b", hidden, b"") == {}
    assert not is_between(encode(record)), "the letters of a prefix are no flags"


def test_somebody_in_another_call_keeps_the_ways_and_none_of_the_names():
    ways = [OURS, b"<sip:caller;lr>", b"<sip:callee;lr>"]
    assert nameless(Hidden(b"tub7", b"th", *ways)).texts() == [b"t", b"", *ways]


def test_who_lets_many_tags_ring_leaves_room_in_the_record_for_the_answer():
    record = DialogRecord(b"x\0a", callees=[Leg(b"0")])
    record.hidden = listed([(b"0\0", b"/6")])
    for number in range(100):
        fields = noted(encode(record), b"%d" % number, Hidden(b"tb", ours=OURS), b"")
        record.hidden = fields[b"hidden"]
    known = dict(pairs(record.hidden))
    assert {b"", b"0", b"0\0", b"99"} <= set(known)
    assert len(known) < 40


def test_a_user_may_look_like_our_parameters():
    uri = b"sip:dr.th.did.x.did.1.2.3.th.2@192.0.2.100"
    assert with_parameters(uri) == b"sip:192.0.2.100;did=1.2.3;th=2"
