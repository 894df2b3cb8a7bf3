"""A REGISTER that refreshes a binding."""

from __future__ import annotations

import pytest

from proxy.constants import WS
from proxy.registrar.commit import commit_bindings
from proxy.registrar.methods import methods_mask
from proxy.sip.address import Address, address_with_transport
from proxy.sip.message import parse
from tests.unit.registrar.conftest import AOR, LISTENER, NOW, register

PLAIN = b"Contact: <sip:alice@198.51.100.7>"
HOSTS = (b"198.51.100.7:0", b"203.0.113.9", b"198.51.100.7", b"198.51.100.77")


def test_refresh_from_a_new_nat_port_updates_received(registrar):
    for cseq, port in enumerate((4711, 4711, 4712), 1):
        registrar.source = Address.parse(b"203.0.113.9", port)
        registrar.register(PLAIN, cseq=cseq)
        assert [binding.received for binding in registrar.bindings()] == [registrar.source.hostport_with_uri_params]


@pytest.mark.parametrize("hostport", HOSTS)
def test_refresh_restores_a_missing_received_address(registrar, hostport):
    """Another program may have stored the binding in the database without it."""
    line = b"Contact: <sip:alice@%b>" % hostport
    registrar.register(line)
    (binding,) = registrar.bindings()
    received, binding.received = binding.received, b""
    assert received == (b"" if line == PLAIN else registrar.source.hostport_with_uri_params)
    commit_bindings(registrar.table, AOR, registrar.table.read_with_cas_token(AOR)[1], [binding])
    registrar.register(line, cseq=2)
    assert [each.received for each in registrar.bindings()] == [received]


@pytest.mark.parametrize("longest", [0, 300])
def test_refresh_binds_the_contact_to_its_current_connection(registrar, longest):
    registrar.use(nat_expires=longest)
    websocket_contact = b"Contact: <sip:alice@x.invalid;transport=ws>"
    first, other = (address_with_transport(registrar.source, WS, flow) for flow in (7, 8))
    registrar.source = first
    registrar.register(websocket_contact)
    registrar.source = other
    registrar.register(websocket_contact, cseq=2)
    assert [binding.received for binding in registrar.bindings()] == [other.hostport_with_uri_params]


@pytest.mark.parametrize("to", [b"<sip:alice@192.0.2.1>", b"<sip:%61lice@example.com>"])
def test_equivalent_to_uris_refresh_the_same_binding(registrar, to):
    registrar.register(PLAIN)
    assert registrar.register(PLAIN, cseq=2, to=to).status == 200
    assert [binding.cseq for binding in registrar.bindings()] == [2]


@pytest.mark.parametrize("call_id", [b"c2@phone", b"c22@phone", b"c1@phone"])
@pytest.mark.parametrize("cseq", [1, 7, 8])
def test_rebooted_phone_refreshes_its_binding(registrar, call_id, cseq):
    registrar.register(PLAIN, cseq=7)
    again = registrar.register(PLAIN, cseq=cseq, call_id=call_id, now=NOW + 100)
    (binding,) = registrar.bindings()
    expected = (500, b"c1@phone", 7) if call_id == b"c1@phone" and cseq < 8 else (200, call_id, cseq)
    assert (again.status, binding.call_id, binding.cseq) == expected


def test_no_cached_state_leaks_from_one_phone_to_the_next(registrar):
    """A domain that has since been removed is not served from a cache either."""
    instance, results = registrar.new_registrar(), []
    instance.rules.domains.load_rows([[b"example.net", None, b"0"]])
    for cseq in (1, 2, 3):
        for aor, allow in ((b"bob@example.net", b"NOTIFY"), (b"eve@example.net", b"INVITE")):
            to = {"to": b"<sip:" + aor + b">", "call_id": aor, "cseq": cseq}
            data = register(PLAIN, b"Allow: " + allow, **to).data
            request = parse(data.replace(b"sip:example.com", b"sip:example.net", 1))
            results.append(instance.save(request, registrar.source, LISTENER, NOW * 1_000).status)
            assert registrar.bindings(aor)[0].allowed_methods_mask == methods_mask(allow)
        if cseq == 2:
            instance.rules.domains.load_rows([])
    assert results == [200] * 4 + [404] * 2
