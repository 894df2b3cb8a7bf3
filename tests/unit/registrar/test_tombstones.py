"""The tombstones that a removal leaves when bindings are replicated."""

from __future__ import annotations

import pytest

from proxy.limits import bounds
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings, expiry_cutoffs_without_cluster
from proxy.registrar.layout import MIN_TOMBSTONE_AGE_S, PUSH_TOKEN_FIELD, TOMBSTONE_FLAG
from proxy.registrar.lookup import lookup
from proxy.registrar.replica_merge import BindingsCodec, binding_merge_key
from proxy.registrar.tombstones import binding_key, make_binding_tombstone
from proxy.shm.layout import COUNT_INCREMENT_PER_UNREGISTERED_AOR
from proxy.versions.hlc import HybridClock
from tests.unit.registrar.conftest import AOR, NOW, Registrar

C1, C2 = b"sip:alice@198.51.100.7", b"sip:alice@198.51.100.8"
FLOW = b';+sip.instance="<urn:uuid:A>";reg-id=1'
CODEC = BindingsCodec()


@pytest.fixture
def node(registrar: Registrar) -> Registrar:
    registrar.use(replicated=True, node=7, max_contacts=2)
    return registrar


def contact(uri: bytes, more: bytes = b"") -> bytes:
    return b"Contact: <" + uri + b">" + more


def live(registrar: Registrar) -> list[bytes]:
    return [binding.contact for binding in registrar.bindings() if not binding.flags & TOMBSTONE_FLAG]


def tombstone_keys(registrar: Registrar) -> list[bytes]:
    return [binding_key(binding) for binding in registrar.bindings() if binding.flags & TOMBSTONE_FLAG]


def record(registrar: Registrar) -> bytes:
    payload = registrar.table.read_with_cas_token(AOR)[0]
    assert payload is not None
    return payload


def test_tombstone_has_the_contact_uri_and_a_later_version(node):
    node.register(contact(C1), b"User-Agent: x")
    (before,) = node.bindings()
    # the clock was set back
    result = node.register(contact(C1), b"Expires: 0", cseq=2, now=NOW - 100)
    assert (result.status, result.headers, result.is_record_changed) == (200, b"", True)
    (left,) = node.bindings()
    assert (left.contact, left.flags, left.expires_at, left.origin_node) == (C1, TOMBSTONE_FLAG, 1, 7)
    assert left.replication_version > before.replication_version
    assert left.call_id == left.user_agent == left.received == left.socket == b""
    assert lookup(node.table, AOR, "INVITE", NOW) == []
    assert node.table.total_item_count == COUNT_INCREMENT_PER_UNREGISTERED_AOR
    assert CODEC.is_valid_body(record(node))


@pytest.mark.parametrize(
    "change",
    [
        lambda node: node.register(contact(C1), cseq=2),
        lambda node: node.register(contact(C1), b"User-Agent: new", cseq=2),
        lambda node: node.register(contact(C1), b"Expires: 0", cseq=2),
        lambda node: node.editor.add_binding(AOR, Binding(C1), NOW, NOW * 1_000),
        lambda node: node.editor.set_contact_unresponsive(AOR, C1, True, NOW * 1_000),
        lambda node: node.editor.remove_contact(AOR, C1, NOW, NOW * 1_000),
        lambda node: node.editor.remove_contact(AOR, C2, NOW, NOW * 1_000),
        lambda node: node.editor.remove_aor(AOR, NOW * 1_000),
        lambda node: node.editor.remove_push_token(AOR, b"fcm  1", NOW * 1_000),
    ],
)
def test_every_change_gets_the_highest_version_in_the_record(node, change):
    """This holds even if the local clock is behind that of the previous writer."""
    node.register(contact(C1))
    woken = Binding(C2)
    woken.optional_fields = {PUSH_TOKEN_FIELD: b"fcm  1"}
    node.editor.add_binding(AOR, woken, NOW, NOW * 1_000)
    node.register(contact(b"sip:gone@h", b";expires=0"), call_id=b"other", now=NOW + 500)
    before = max(binding.replication_version for binding in node.bindings())
    node.clock = HybridClock()
    change(node)
    assert max(binding.replication_version for binding in node.bindings()) > before
    assert {b"sip:gone@h", b"*"} & set(tombstone_keys(node)), "removed bindings keep their tombstones"


def test_flow_tombstone_has_instance_and_reg_id(node):
    node.register(contact(C1, FLOW))
    node.register(contact(C1, FLOW + b";expires=0"), cseq=2)
    (left,) = node.bindings()
    assert (left.contact, left.instance, left.reg_id) == (b"", b"<urn:uuid:A>", 1)
    assert binding_key(left) == binding_merge_key(record(node), 8) == b"<urn:uuid:a>\x001"
    assert CODEC.is_valid_body(record(node))


def test_removing_one_of_two_contacts_keeps_the_other(node):
    node.register(contact(C1) + b", <" + C2 + b">")
    result = node.register(contact(C1), b"Expires: 0", cseq=2)
    assert result.headers == b"Contact: <" + C2 + b">;expires=3600\r\n"
    assert (live(node), tombstone_keys(node), node.table.total_item_count) == ([C2], [C1], 1)
    refresh = node.register(contact(C2), cseq=3, now=NOW + 10)
    assert refresh.headers == b"Contact: <" + C2 + b">;expires=3600\r\n"
    assert (live(node), tombstone_keys(node), node.table.total_item_count) == ([C2], [C1], 1)
    # earlier than the live binding's expiry
    assert node.table.expires_at(AOR) == NOW + MIN_TOMBSTONE_AGE_S
    assert [binding.origin_node for binding in node.bindings()] == [7, 7]


def test_wildcard_removal_leaves_one_tombstone(node):
    node.register(contact(C1) + b", <" + C2 + b">")
    node.editor.remove_contact(AOR, C1, NOW, NOW * 1_000)
    # a tombstone cannot be marked unresponsive
    assert not node.editor.set_contact_unresponsive(AOR, C1, True, NOW * 1_000)
    assert node.register(b"Contact: *", b"Expires: 0").status == 500  # RFC 3261 §10.3-6
    node.register(b"Contact: *", b"Expires: 0", call_id=b"rebooted")
    assert [(binding.contact, binding.origin_node) for binding in node.bindings()] == [(b"*", 7)]


def test_evicted_contacts_leave_tombstones(registrar):
    registrar.use(replicated=True, max_contacts=1, when_full="replace")
    registrar.register(contact(C1))
    registrar.register(contact(C2), call_id=b"other", now=NOW + 1)
    assert (live(registrar), tombstone_keys(registrar)) == ([C2], [C1])
    assert registrar.register(contact(C1), call_id=b"third", now=NOW + 2).status == 200
    assert (live(registrar), tombstone_keys(registrar)) == ([C1], [C2])


@pytest.mark.parametrize(("more", "left"), [(b"", [b"sip:a@HOST.example"]), (FLOW, [])])
def test_respelled_contact_leaves_a_tombstone_unless_it_is_a_flow(node, more, left):
    node.register(contact(b"sip:a@HOST.example", more))
    node.register(contact(b"sip:a@host.example", more), cseq=2)
    assert (live(node), tombstone_keys(node)) == ([b"sip:a@host.example"], left)


def test_removing_an_unknown_contact_leaves_a_tombstone(node):
    """The phone unregisters at a node that has not received its binding yet."""
    result = node.register(contact(C1, b";expires=0") + b", " + b"<" + C2 + b">" + FLOW + b";expires=0")
    assert (result.status, result.headers, result.is_record_changed) == (200, b"", True)
    assert tombstone_keys(node) == [C1, b"<urn:uuid:a>\x001"]
    remote = Binding(C1, b"c1@phone", 1)
    remote.replication_version, remote.origin_node = (NOW * 1000 - 5) << 16, 8
    merged = CODEC.merge(record(node), encode_bindings([remote]))
    assert all(binding.flags & TOMBSTONE_FLAG for binding in decode_bindings(merged))


def test_retransmitted_register_writes_nothing(node):
    both = contact(C1) + b", <" + C2 + b">;expires=0"
    node.register(both)
    before = record(node)
    assert node.register(both).status == 200
    assert record(node) == before


def test_tombstones_are_limited_and_the_newest_are_kept(node):
    many = bounds.MAX_CONTACT_TOMBSTONES + 10
    for number in range(many):
        uri = b"sip:a@192.0.2.1:%d" % (10_000 + number)
        node.register(contact(uri), cseq=2 * number + 1, now=NOW + number)
        node.register(contact(uri, b";expires=0"), cseq=2 * number + 2, now=NOW + number)
        assert len(tombstone_keys(node)) == min(number + 1, bounds.MAX_CONTACT_TOMBSTONES)
    left = tombstone_keys(node)
    assert b"sip:a@192.0.2.1:%d" % (10_000 + many - 1) in left
    assert b"sip:a@192.0.2.1:10000" not in left


def test_operator_removal_leaves_tombstones(node):
    node.register(contact(C1) + b", <" + C2 + b">")
    assert node.editor.remove_contact(AOR, C1, NOW, NOW * 1000)
    assert not node.editor.remove_contact(AOR, C1, NOW, NOW * 1000)
    assert (live(node), tombstone_keys(node), node.bindings()[1].origin_node) == ([C2], [C1], 7)
    added = Binding(C1)
    added.origin_node = 7
    node.editor.add_binding(AOR, added, NOW, NOW * 1000)
    assert (sorted(live(node)), tombstone_keys(node)) == ([C1, C2], [])
    assert node.editor.remove_aor(AOR, NOW * 1000)
    assert (live(node), tombstone_keys(node)) == ([], [b"*"])
    assert [binding.modified_at for binding in node.bindings()] == [NOW]
    assert not node.editor.remove_aor(AOR, NOW * 1000)
    highest = max(binding.replication_version for binding in node.bindings())
    assert highest > added.replication_version


def test_flow_replaced_by_an_operator_leaves_a_tombstone(node):
    node.register(contact(C1, FLOW))
    node.editor.add_binding(AOR, Binding(C1), NOW, NOW * 1000)
    assert (live(node), tombstone_keys(node)) == ([C1], [b"<urn:uuid:a>\x001"])


def test_move_to_another_aor_uses_a_new_version_and_respects_tombstones(node):
    node.register(contact(C1), contact(C2), to=b"<sip:former@example.com>")
    node.register(contact(C1), b"Expires: 0")
    node.editor.move_bindings(b"former@example.com", AOR, NOW + 5, (NOW + 5) * 1000)
    assert (live(node), tombstone_keys(node), node.bindings()[0].modified_at) == ([C2], [C1], NOW + 5)
    # all have expired
    node.editor.move_bindings(AOR, b"former@example.com", NOW + 9_000, (NOW + 9_000) * 1000)
    assert [binding.replication_version >> 16 for binding in node.bindings()] == [(NOW + 9_000) * 1000]


def test_sweep_removes_tombstones_once_resurrection_is_impossible(node):
    table = node.table
    node.register(contact(C1))
    node.register(contact(C1), b"Expires: 0", cseq=2)
    (left,) = node.bindings()
    assert table.scan_expired(NOW + MIN_TOMBSTONE_AGE_S - 1, 0, 10)[0] == []
    assert table.scan_expired(NOW + MIN_TOMBSTONE_AGE_S, 0, 10)[0] == [AOR]
    assert (
        expire_bindings(table, AOR, BindingExpiryCutoffs(7, NOW + MIN_TOMBSTONE_AGE_S, 5, left.replication_version))
        == 0
    )
    assert len(node.bindings()) == 1
    assert (
        expire_bindings(table, AOR, BindingExpiryCutoffs(7, NOW + MIN_TOMBSTONE_AGE_S, 5, left.replication_version + 1))
        == 0
    )
    assert table.count == 0


def test_bindings_of_other_nodes_expire_after_a_grace_period(node):
    remote = make_binding_tombstone(Binding(C1), NOW, 8)
    remote.flags, remote.expires_at, remote.replication_version = 0, NOW, 5
    node.register(contact(C2, b";expires=60"))
    (local,) = node.bindings()
    local.expires_at = NOW
    node.table.commit(AOR, node.table.read_with_cas_token(AOR)[1], encode_bindings([local, remote]), NOW, 2)
    assert expire_bindings(node.table, AOR, BindingExpiryCutoffs(7, NOW, 5, 0)) == 1
    assert live(node) == [C1]
    assert expire_bindings(node.table, AOR, BindingExpiryCutoffs(7, NOW + 5, 5, 0)) == 1
    assert node.table.count == 0


def test_standalone_server_drops_its_tombstones(node):
    node.register(contact(C1) + b", <" + C2 + b">")
    node.register(contact(C1), b"Expires: 0", cseq=2)
    assert expire_bindings(node.table, AOR, expiry_cutoffs_without_cluster(7, NOW)) == 0
    assert [binding.contact for binding in node.bindings()] == [C2]


def test_versions_rise_above_tombstones_of_a_faster_clock(node):
    node.register(contact(C1))
    node.register(contact(C1), b"Expires: 0", cseq=2, now=NOW + 50)
    (left,) = node.bindings()
    node.clock = HybridClock()
    node.register(contact(C2), cseq=3)
    assert min(binding.replication_version for binding in node.bindings()) == left.replication_version
    assert max(binding.replication_version for binding in node.bindings()) > left.replication_version


def test_removals_of_unregistered_aors_leave_room_for_registrations(node):
    for number in range(node.table.capacity + 1):
        assert not node.editor.remove_aor(b"%d@example.com" % number, NOW * 1_000, may_be_incomplete=True)
    assert 0.8 * node.table.capacity < node.table.count < 0.9 * node.table.capacity
    assert node.register(contact(C1)).status == 200
