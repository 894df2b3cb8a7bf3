"""Tests for matching a call's party to the registered phone reached at the same host."""

from __future__ import annotations

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, LegRecord
from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.registrar.lookup import lookup
from proxy.shm.location_table import LocationTable
from proxy.subscriptions.notify_bodies import presence_state
from proxy.subscriptions.user_calls import (
    UserRoleInCall,
    device_id_of_binding,
    is_leg_to_users_device,
    possible_device_ids_of_party,
)
from tests.support.calls.dialog_views import view_of

INSIDE = b"sip:101@192.168.1.10:5060"
EDGE = b"<sip:edge.example.net;lr>"


@pytest.mark.parametrize(
    ("received", "path", "source", "routes", "seen", "is_same"),
    [
        # behind the same NAT router, and behind a different one
        (b"203.0.113.1:5062", b"", b"203.0.113.1:5099", b"", b"203.0.113.1:5099", True),
        (b"203.0.113.1:5062", b"", b"203.0.113.2:5062", b"", b"203.0.113.2:5062", False),
        (b"203.0.113.1:5062", b"", b"", b"", b"203.0.113.1:5062", True),
        # on the local network, while a customer's phone has the same address
        (b"", b"", b"", b"", b"192.168.1.10:5060", True),
        (b"", b"", b"203.0.113.2:5060", b"", b"203.0.113.2:5060", False),
        # over a connection, and over IPv6
        (b"203.0.113.1:9;transport=tls", b"", b"203.0.113.1:8;transport=tls", b"", b"", True),
        (b"[2001:db8::1]:5060", b"", b"[2001:db8::1]:5061", b"", b"", True),
        (b"[2001:db8::1]:5060", b"", b"[2001:db8::2]:5060", b"", b"", False),
        # through another proxy, known by address and by name
        (b"", EDGE, b"", EDGE, b"203.0.113.9:5060", True),
        (b"", b"<sip:edge.example.net>, <sip:a@192.0.2.5>", b"", EDGE, b"203.0.113.9:5060", True),
        (b"", b"<sip:203.0.113.9;lr>", b"", b"", b"203.0.113.9:5060", True),
        (b"", EDGE, b"", b"<sip:other.example.net;lr>", b"203.0.113.8:5060", False),
        (b"", b"", b"", EDGE, b"203.0.113.9:5060", False),
    ],
)
def test_phone_is_identified_by_where_it_is_reached(tmp_path, received, path, source, routes, seen, is_same):
    table = LocationTable.create(str(tmp_path / "location.table"), 10)
    binding = Binding(INSIDE, b"c", 1)
    binding.received, binding.path = received, path
    assert commit_bindings(table, b"101@example.com", 0, [binding])
    (phone,) = lookup(table, b"101@example.com", "", 0)
    assert (device_id_of_binding(phone) in possible_device_ids_of_party(INSIDE, source, routes, seen)) == is_same


def test_contact_is_normalised_for_matching():
    written = b"SIP:101@Desk.example.com;transport=tcp"
    other = b"sip:101@desk.example.com:5060"
    assert possible_device_ids_of_party(written, b"", b"", b"") == possible_device_ids_of_party(other, b"", b"", b"")


@pytest.mark.parametrize("registered", [b"", b":5060"])
@pytest.mark.parametrize("called_port", [b"", b":5060"])
def test_callee_matches_phone_with_or_without_default_port(tmp_path, registered, called_port):
    table = LocationTable.create(str(tmp_path / "location.table"), 10)
    binding = Binding(b"sip:101@192.0.2.7" + registered, b"c", 1)
    binding.received = b"192.0.2.9" + registered
    assert commit_bindings(table, b"101@example.com", 0, [binding])
    targets = dict(enumerate(lookup(table, b"101@example.com", "", 0)))
    for host in (b"192.0.2.7", b"192.0.2.9"):
        assert is_leg_to_users_device(
            view_of(DialogRecord(b"", callees=[LegRecord(b"b", destination=host + called_port)])).callees[0], targets
        )
    assert not is_leg_to_users_device(
        view_of(DialogRecord(b"", callees=[LegRecord(b"b", destination=b"192.0.2.8" + called_port)])).callees[0],
        targets,
    )


@pytest.mark.parametrize(("silent", "state"), [(False, "open"), (True, "closed")])
def test_phone_that_fails_pings_has_presence_closed(tmp_path, silent, state):
    """A responsive phone with the lowest q still counts as open."""
    table = LocationTable.create(str(tmp_path / "location.table"), 10)
    binding = Binding(INSIDE, b"c", 1)
    binding.is_unresponsive, binding.q = silent, 0
    other = Binding(b"sip:101@192.0.2.7", b"d", 1)
    other.is_unresponsive = True
    assert commit_bindings(table, b"101@example.com", 0, [binding, other])
    assert f"<basic>{state}</basic>" in presence_state(lookup(table, b"101@example.com", "", 0), [])


def test_presence_is_on_the_phone_while_second_call_rings():
    call = DialogRecord(b"key")
    assert "On the phone" in presence_state([], [UserRoleInCall(call, LegRecord(b"rings")), UserRoleInCall(call, None)])
