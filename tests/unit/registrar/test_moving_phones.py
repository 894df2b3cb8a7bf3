"""Matching contacts to one user agent, and replacing its old bindings when it moves."""

import pytest

from proxy.constants import TCP, UDP
from proxy.registrar.binding import Binding
from proxy.registrar.layout import FLAG_BEHIND_NAT
from proxy.registrar.lookup import lookup
from proxy.sip.address import Address, address_with_transport
from tests.unit.registrar.conftest import AOR, LISTENER, NOW, contact, register

C1 = b"Contact: <sip:alice@198.51.100.7>"
C2 = b"Contact: <sip:alice@198.51.100.8>"
URI1, URI2 = b"sip:alice@198.51.100.7", b"sip:alice@198.51.100.8"
INSTANCE = b'+sip.instance="<urn:uuid:00000000-0000-1000-8000-AABBCCDDEEFF>"'


def test_contacts_are_compared_as_uris(registrar):
    registrar.register(b"Contact: <sip:bob@198.51.100.7;transport=udp;a=b>")
    registrar.register(b"Contact: <sip:b%6Fb@198.51.100.7;TRANSPORT=UDP;c=d>", cseq=2)
    assert registrar.contacts() == [b"sip:b%6Fb@198.51.100.7;TRANSPORT=UDP;c=d"]
    registrar.register(b"Contact: <sip:Bob@198.51.100.7;transport=udp>", cseq=3)
    assert len(registrar.contacts()) == 2


def test_flow_is_identified_by_instance_and_reg_id(registrar):
    registrar.register(C1 + b";reg-id=1;" + INSTANCE)
    registrar.register(C1 + b";reg-id=2;" + INSTANCE, cseq=2)
    assert [b.reg_id for b in registrar.bindings()] == [1, 2]
    moved = b"Contact: <sip:alice@203.0.113.50>;reg-id=1;" + INSTANCE.lower()
    result = registrar.register(moved, cseq=3)
    assert [(b.contact, b.reg_id) for b in registrar.bindings()] == [(b"sip:alice@203.0.113.50", 1), (URI1, 2)]
    assert b";reg-id=1\r\n" in result.headers
    assert registrar.register(moved, cseq=3).is_record_changed is False
    registrar.register(C1 + b";expires=0", cseq=4)  # a flow can also be removed by its URI
    assert [b.reg_id for b in registrar.bindings()] == [1]


def test_plain_contact_can_become_a_second_flow(registrar):
    registrar.register(C1 + b";reg-id=1;" + INSTANCE, C2)
    registrar.register(C2 + b";reg-id=2;" + INSTANCE, cseq=2)
    assert [(b.contact, b.reg_id) for b in registrar.bindings()] == [(URI1, 1), (URI2, 2)]


def test_reg_id_without_an_instance_is_ignored(registrar):
    registrar.register(C1 + b";reg-id=1")
    registrar.register(C2 + b";reg-id=1", cseq=2, call_id=b"another")
    assert [(b.contact, b.reg_id) for b in registrar.bindings()] == [(URI1, 0), (URI2, 0)]
    for number, stored in ((2**31 - 1, 2**31 - 1), (2**31, 0), (0, 0)):  # RFC 5626 §4.2
        registrar.register(C1 + b";reg-id=%d;" % number + INSTANCE, call_id=b"%d" % number)
        assert registrar.bindings()[0].reg_id == stored


def test_moved_instance_replaces_its_old_contact(registrar):
    registrar.register(C1 + b";" + INSTANCE, cseq=7)
    registrar.register(C2 + b";" + INSTANCE.lower(), call_id=b"rebooted")
    assert registrar.contacts() == [URI2]
    both = C1 + b";" + INSTANCE, C2 + b";" + INSTANCE
    registrar.register(*both, cseq=2, call_id=b"rebooted")
    assert registrar.contacts() == [URI2, URI1]  # both were in one REGISTER
    line = b"Contact: <sip:line2@198.51.100.7:5060>;" + INSTANCE
    registrar.register(line, cseq=3, call_id=b"rebooted")
    # Two lines of one phone share an address.
    assert registrar.contacts() == [URI1, b"sip:line2@198.51.100.7:5060"]
    for cseq, old in ((1, C2), (3, contact(9))):  # a late REGISTER from the old address
        late = registrar.register(old + b";" + INSTANCE, cseq=cseq, call_id=b"rebooted")
        assert late.status == 500


def test_old_contact_is_replaced_even_if_other_contacts_are_registered(registrar):
    registrar.register(C1 + b";" + INSTANCE)
    registrar.register(contact(9), C2 + b";" + INSTANCE, cseq=2)
    assert registrar.contacts() == [b"sip:alice@198.51.100.9", URI2]


@pytest.mark.parametrize(
    ("first", "second"), [(b"A", b"A;reg-id=1"), (b"A;reg-id=1", b"A"), (b"A", b"B"), (b"A;reg-id=1", b"B;reg-id=1")]
)
def test_other_instances_and_flow_vs_plain_contacts_are_kept_separate(registrar, first, second):
    registrar.register(C1 + b";+sip.instance=" + first)
    registrar.register(C2 + b";+sip.instance=" + second, call_id=b"other")
    assert registrar.contacts() == [URI1, URI2]


@pytest.mark.parametrize("transport", [UDP, TCP])
@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("first", [True, False])
def test_removing_the_old_contact_of_a_flow_keeps_the_new_one(registrar, together, first, transport):
    flow = b";reg-id=1;" + INSTANCE
    registrar.register(C1 + flow)
    registrar.source = address_with_transport(Address.parse(b"198.51.100.8", 5060), transport, 8)
    bind, remove = C2 + flow, C1 + flow + b";expires=0"
    lines = (remove, bind) if first else (bind, remove)
    for _ in range(2):  # the second is a retransmission
        if together:
            assert registrar.register(*lines, cseq=2).status == 200
            assert registrar.contacts() == [URI2]
    if not together:
        for cseq, line in enumerate(lines, 2):
            assert registrar.register(line, cseq=cseq).status == 200
        assert registrar.contacts() == [URI2]


@pytest.mark.parametrize(("network", "edge"), [(b"198.51.100", b""), (b"192.168.1", b""), (b"10.0.0", b"203.0.113.5")])
def test_removing_old_flow_contact_keeps_new_one_behind_nat_or_edge_proxy(registrar, network, edge):
    flow, path = b";reg-id=1;" + INSTANCE, (b"Path: <sip:%b;lr>" % edge,) if edge else ()
    for cseq, line in enumerate((C2 + flow, C1 + flow, C2 + flow + b";expires=0"), 1):
        moved = line.replace(b"198.51.100", network)
        assert registrar.register(moved, *path, cseq=cseq).status == 200
    assert registrar.contacts() == [b"sip:alice@%b.7" % network]


def test_a_flow_may_be_removed_from_a_new_address(registrar):
    flow = b";reg-id=1;" + INSTANCE
    registrar.register(C1 + flow)
    registrar.source = Address.parse(b"198.51.100.8", 5060)
    registrar.register(C2 + flow + b";expires=0", cseq=2)
    assert registrar.contacts() == []


def test_call_id_may_be_part_of_the_identity(registrar):
    registrar.use(match_call_id=True)
    registrar.register(C1)
    registrar.register(C1, call_id=b"c2@phone")
    assert registrar.contacts() == [URI1, URI1]
    registrar.register(C1 + b";expires=0", cseq=2, call_id=b"c2@phone")
    assert [b.call_id for b in registrar.bindings()] == [b"c1@phone"]


def test_nat_flag_is_cleared_when_the_phone_leaves_the_nat(registrar):
    by_hand = Binding(b"sip:alice@192.168.1.5")
    by_hand.flags = 6  # flags set by the operator
    registrar.editor.add_binding(AOR, by_hand, NOW, NOW * 1000)
    flow = b';+sip.instance="<urn:uuid:A>";reg-id=1'
    for cseq, host, flags in ((1, b"192.168.1.5", 6 | FLAG_BEHIND_NAT), (2, b"198.51.100.7", 6)):
        registrar.register(b"Contact: <sip:alice@%b>%b" % (host, flow), cseq=cseq)
        (binding,) = registrar.bindings()
        assert (binding.flags, binding.received != b"") == (flags, flags != 6)


def test_target_uses_the_latest_source_address_and_listener(registrar):
    """The phone's NAT drops packets from any other socket."""
    registrar.register(C1)
    registrar.source = Address.parse(b"203.0.113.9", 40_000)
    for cseq, listener in enumerate((LISTENER, b"192.0.2.1:5080"), 2):
        registrar.new_registrar().save(register(C1, cseq=cseq), registrar.source, listener, NOW * 1000)
        (phone,) = lookup(registrar.table, AOR, "INVITE", NOW)
        assert (phone.received, phone.socket, phone.flags) == (b"203.0.113.9:40000", listener, 1)


@pytest.mark.parametrize("pause", [1, 0])
@pytest.mark.parametrize(
    ("when_full", "phones", "left"),
    [
        ("replace", "a1 b2 a1 c3", "13"),  # the least recently refreshed contact is evicted
        ("replace", "a1 a2 a1 a4", "14"),
        ("replace", "b1 a2 a3", "13"),  # a phone's own contact is evicted before another phone's
        ("refuse", "b1 a2 a3 a4", "14"),  # so a roaming phone never hits the limit
        ("refuse", "a1 b2 c3", "12"),
        ("refuse", "a1 b2 a1 b2", "12"),
    ],
)
def test_eviction_order_at_max_contacts(registrar, when_full, phones, left, pause):
    """Without an instance, a phone is identified by its Call-ID (the letter in `phones`)."""
    registrar.use(max_contacts=2, when_full=when_full, retry_after=7)
    for later, (call_id, number) in enumerate(phones.split()):
        line = contact(int(number)) + b";expires=%d" % (600 * int(number))
        call = {"call_id": call_id.encode(), "cseq": later + 1}
        if pause:  # marking a contact unresponsive does not refresh it
            registrar.editor.set_contact_unresponsive(AOR, URI1[:-1] + b"2", True, (NOW + later) * 1_000)
        result = registrar.register(line, **call, now=NOW + pause * later)
    assert "".join(chr(uri[-1]) for uri in registrar.contacts()) == left
    full = (503, b"Retry-After: 7\r\n", AOR)
    assert ((result.status, result.headers, result.aor) == full) == (number not in left)


@pytest.mark.parametrize("when_full", ["replace", "refuse"])
def test_one_register_may_carry_up_to_max_contacts(registrar, when_full):
    registrar.use(max_contacts=2, when_full=when_full)
    registrar.register(contact(1))
    assert registrar.register(contact(1), contact(2), contact(3), cseq=2).status == 503
    removal = contact(1) + b";expires=0"
    for cseq, lines in ((3, (removal, contact(2), contact(3))), (4, (contact(4), contact(5)))):
        assert registrar.register(*lines, cseq=cseq).headers.count(b"Contact:") == 2
