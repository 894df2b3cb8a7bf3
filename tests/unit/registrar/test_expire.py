"""Expiry: expired bindings and unreadable records are removed, live bindings stay."""

from __future__ import annotations

import pytest

from proxy.errors import LockTimeout
from proxy.registrar.binding import Binding
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings, expiry_cutoffs_without_cluster
from proxy.registrar.layout import PUSH_TOKEN_FIELD
from proxy.registrar.lookup import lookup
from tests.unit.registrar.conftest import AOR, NOW, Registrar

BOTH = b"Contact: <sip:a@h1>;expires=100, <sip:b@h2>;expires=200"


def test_bindings_expire_individually(registrar):
    registrar.register(BOTH)
    table = registrar.table
    assert table.scan_expired(NOW + 99, 0, 10)[0] == []
    assert expire_bindings(table, AOR, expiry_cutoffs_without_cluster(1, NOW + 99)) == 0
    assert table.scan_expired(NOW + 100, 0, 10)[0] == [AOR]
    assert expire_bindings(table, AOR, expiry_cutoffs_without_cluster(1, NOW + 100)) == 1
    assert registrar.contacts() == [b"sip:b@h2"]
    assert (table.total_item_count, table.expires_at(AOR)) == (1, NOW + 200)
    assert expire_bindings(table, AOR, expiry_cutoffs_without_cluster(1, NOW + 200)) == 1
    assert (table.count, table.total_item_count) == (0, 0)
    assert expire_bindings(table, AOR, expiry_cutoffs_without_cluster(1, NOW + 200)) == 0


def test_only_bindings_of_other_nodes_get_a_grace_period(registrar):
    """The other node may have a refresh that it has not replicated yet."""
    registrar.use(node=1)
    registrar.register(b"Contact: <sip:a@h1>;expires=100")
    for node, expired_count in ((2, 0), (1, 1)):
        cutoffs = BindingExpiryCutoffs(node, NOW + 110, 30, 0)
        assert cutoffs.is_expired(NOW + 100, origin_node=1) == expired_count  # the event history uses this check
        assert expire_bindings(registrar.table, AOR, cutoffs) == expired_count
        assert not cutoffs.is_expired(0, origin_node=1)  # a permanent binding
    assert expiry_cutoffs_without_cluster(1, NOW).is_expired(NOW, origin_node=1)
    assert not expiry_cutoffs_without_cluster(1, NOW).is_expired(NOW + 1, origin_node=1)


def test_concurrent_refresh_wins_over_expiry(registrar):
    registrar.register(BOTH)
    registrar.table.competing_write = lambda: registrar.register(BOTH, cseq=2, now=NOW + 99)
    registrar.table.race_count = 1
    assert (
        expire_bindings(registrar.table, AOR, expiry_cutoffs_without_cluster(1, NOW + 150), registrar.error_counts) == 0
    )
    assert len(registrar.contacts()) == 2
    assert registrar.error_counts.commit_conflicts == 1


def test_expiry_gives_up_after_repeated_conflicts(registrar):
    registrar.register(BOTH)
    cseqs = iter(range(2, 100))
    registrar.table.competing_write = lambda: registrar.register(BOTH, cseq=next(cseqs))
    registrar.table.race_count = 50
    assert expire_bindings(registrar.table, AOR, expiry_cutoffs_without_cluster(1, NOW + 150)) == 0
    assert len(registrar.contacts()) == 2


def test_an_unreadable_record_is_removed(registrar):
    registrar.table.commit(AOR, 0, b"garbage", NOW, 1)
    table = registrar.table
    table.competing_write, table.race_count = (
        lambda: table.commit(AOR, table.read_with_cas_token(AOR)[1], b"more", NOW, 1),
        1,
    )
    assert expire_bindings(registrar.table, AOR, expiry_cutoffs_without_cluster(1, NOW), registrar.error_counts) == 0
    assert registrar.error_counts.corrupt_records == 2
    assert registrar.table.count == 0


# -- Bindings added and removed by an operator ----------------------------------------------------


STATIC = b"sip:gateway@192.0.2.50"


def put(registrar: Registrar, contact: bytes = STATIC, expires: int = 0) -> None:
    binding = Binding(contact)
    binding.expires_at = expires
    registrar.editor.add_binding(AOR, binding, NOW, NOW * 1000)


def test_permanent_contact_never_expires(registrar):
    put(registrar)
    assert [t.uri for t in lookup(registrar.table, AOR, "INVITE", NOW * 2)] == [STATIC]
    assert registrar.table.scan_expired(NOW * 4, 0, 10)[0] == []
    assert registrar.register().headers == b"Contact: <" + STATIC + b">;expires=3600\r\n"


def test_static_contact_coexists_with_a_phone_and_replaces_itself(registrar):
    put(registrar, b"sip:over@h2", expires=NOW)
    put(registrar, b"not a URI at all")
    assert registrar.contacts() == [b"not a URI at all"]
    registrar.register(b"Contact: <sip:phone@h1>")
    put(registrar)
    put(registrar, expires=NOW + 10)
    _, phone, static = registrar.bindings()
    assert (phone.contact, static.contact) == (b"sip:phone@h1", STATIC)
    assert static.replication_version > phone.replication_version
    assert static.modified_at == NOW
    assert registrar.table.expires_at(AOR) == NOW + 10


def test_move_transfers_only_live_bindings_not_already_present(registrar):
    registrar.register(b"Contact: <sip:a@h1>", cseq=9)
    for number, expires in ((1, NOW + 9), (2, NOW + 9), (3, NOW)):
        old = Binding(b"sip:a@h%d" % number, b"old", 1)
        old.expires_at = expires
        registrar.editor.add_binding(b"former", old, NOW - 5, NOW * 1000)
    registrar.editor.move_bindings(b"former", AOR, NOW, NOW * 1000)
    assert [(binding.contact, binding.cseq) for binding in registrar.bindings()] == [(b"sip:a@h1", 9), (b"sip:a@h2", 1)]
    assert registrar.contacts(b"former") == []


def test_unreadable_record_is_overwritten(registrar):
    registrar.table.commit(AOR, 0, b"garbage", NOW, 1)
    assert not registrar.editor.remove_contact(AOR, STATIC, NOW, NOW * 1000)
    assert registrar.editor.remove_aor(AOR, NOW * 1000)
    registrar.table.commit(AOR, 0, b"garbage", NOW, 1)
    put(registrar)
    assert registrar.contacts() == [STATIC]
    assert registrar.editor.remove_contact(AOR, STATIC, NOW, NOW * 1000)
    assert registrar.table.count == 0


def test_edits_give_up_after_repeated_conflicts(registrar):
    assert not registrar.editor.remove_aor(AOR, NOW * 1000)
    registrar.register(b"Contact: <sip:a@h1>")
    woken = Binding(b"sip:b@h2")
    woken.optional_fields = {PUSH_TOKEN_FIELD: b"fcm  1"}
    registrar.editor.add_binding(AOR, woken, NOW, NOW * 1000)
    cseqs = iter(range(2, 1000))
    registrar.table.competing_write = lambda: registrar.register(b"Contact: <sip:a@h1>", cseq=next(cseqs))
    registrar.table.race_count = 1000
    for change in (
        lambda: put(registrar),
        lambda: registrar.editor.remove_contact(AOR, b"sip:a@h1", NOW, NOW * 1000),
        lambda: registrar.editor.set_contact_unresponsive(AOR, b"sip:a@h1", True, NOW * 1000),
        lambda: registrar.editor.remove_push_token(AOR, b"fcm  1", NOW * 1000),
        lambda: registrar.editor.remove_aor(AOR, NOW * 1000),
    ):
        with pytest.raises(LockTimeout):
            change()
    registrar.table.race_count = 3
    assert registrar.editor.remove_aor(AOR, NOW * 1000)
    assert registrar.table.count == 0
