"""Location lookup: only live bindings, ordered by q-value and filtered by method."""

from __future__ import annotations

import gc

import pytest

from proxy.constants import TCP, TLS, WS, WSS
from proxy.limits.bounds import MAX_MEMOIZED_INPUT_BYTES
from proxy.registrar.lookup import has_live_binding, lookup, target_for
from proxy.sip.address import address_with_transport
from tests.unit.registrar.conftest import AOR, LISTENER, NOW, Registrar


def uris(registrar: Registrar, method: str, now: int = NOW) -> list[bytes]:
    return [target.uri for target in lookup(registrar.table, AOR, method, now)]


def test_target_has_all_fields_needed_for_a_branch(registrar):
    registrar.use(node=7)
    registrar.register(b"Contact: <sip:a@10.0.0.7;ob>;q=0.25", b"Allow: INVITE")
    (target,) = lookup(registrar.table, AOR, "INVITE", NOW)
    assert target.uri == b"sip:a@10.0.0.7;ob"
    assert target.received == b"198.51.100.7:5060"
    assert (target.socket, target.origin) == (LISTENER, 7)
    assert (target.path, target.q, target.methods, target.flags) == (b"", 250, 1, 1)
    assert repr(target).startswith("<Target b'sip:a@10.0.0.7;ob' q=250")


@pytest.mark.parametrize("uri", [b"sips:a@10.0.0.7", b"SIPS:a@10.0.0.7"])
def test_sips_contact_is_not_routed_to_its_udp_source(registrar, uri):
    registrar.register(b"Contact: <" + uri + b">")
    (target,) = lookup(registrar.table, AOR, "INVITE", NOW)
    assert (target.uri, target.received) == (uri, b"")


def test_next_hop_must_be_a_sip_uri():
    assert target_for(b"sip:a@h1", b"sips:edge").next_hop == b"sips:edge"
    with pytest.raises(ValueError, match="next_hop"):
        target_for(b"sip:a@h1", b"192.0.2.1")


@pytest.mark.parametrize("transport", [TCP, TLS, WS, WSS])
def test_a_sips_contact_is_reached_by_its_own_connection(registrar, transport):
    registrar.source = address_with_transport(registrar.source, transport, 0x1A)
    registrar.register(b"Contact: <sips:a@x7.invalid;transport=ws>")
    (target,) = lookup(registrar.table, AOR, "INVITE", NOW)
    assert target.received == registrar.source.hostport_with_uri_params


def test_targets_are_ordered_by_q_then_registration_order(registrar):
    registrar.register(b"Contact: <sip:a@h1>;q=0.1, <sip:b@h2>;q=0.9, <sip:c@h3>, <sip:d@h4>;q=0.9, <sip:e@h5>;q=0")
    assert uris(registrar, "") == [b"sip:c@h3", b"sip:b@h2", b"sip:d@h4", b"sip:a@h1", b"sip:e@h5"]


INSTANCE = b';+sip.instance="<urn:uuid:00000000-0000-1000-8000-AABBCCDDEEFF>"'


def test_only_one_flow_per_instance_is_tried_at_a_time(registrar):
    for number in (1, 2, 3):
        instance = INSTANCE.lower() if number == 2 else INSTANCE
        flow = b"Contact: <sip:a@h%d>;reg-id=%d" % (number, number) + instance
        registrar.register(flow, cseq=number, now=NOW + number)
    registrar.register(b"Contact: <sip:b@h4>;reg-id=1", call_id=b"c2")  # no instance, so no flow
    registrar.register(b"Contact: <sip:c@h5>;reg-id=1;+sip.instance=another", call_id=b"c3")
    registrar.register(b"Contact: <sip:d@h6>", call_id=b"c4")
    newest, *others = lookup(registrar.table, AOR, "INVITE", NOW)
    assert newest.uri == b"sip:a@h3"
    flows = [(target.uri, target.fallback_outbound_flow) for target in others]
    assert flows == [(b"sip:b@h4", None), (b"sip:c@h5", None), (b"sip:d@h6", None)], (
        "the other contacts ring in parallel"
    )
    assert newest.fallback_outbound_flow.uri == b"sip:a@h2"
    assert newest.fallback_outbound_flow.fallback_outbound_flow.uri == b"sip:a@h1"


def test_unresponsive_contact_is_tried_last(registrar):
    registrar.register(b"Contact: <sip:a@h1>, <sip:b@h2>;q=0")
    assert registrar.editor.set_contact_unresponsive(AOR, b"sip:a@h1", True, NOW * 1000)
    assert not registrar.editor.set_contact_unresponsive(AOR, b"sip:c@h3", True, NOW * 1000)
    assert uris(registrar, "INVITE") == [b"sip:b@h2", b"sip:a@h1"]
    for expires in (b"60", b"0"):  # another phone registers and unregisters
        registrar.register(b"Contact: <sip:d@h4>;q=0.5;expires=" + expires, call_id=b"c" + expires)
    assert uris(registrar, "INVITE") == [b"sip:b@h2", b"sip:a@h1"]
    for call_id in (b"c1@phone", b"rebooted"):
        registrar.editor.set_contact_unresponsive(AOR, b"sip:a@h1", True, NOW * 1000)
        registrar.register(b"Contact: <sip:a@h1>", cseq=2, call_id=call_id)
        assert uris(registrar, "INVITE") == [b"sip:a@h1", b"sip:b@h2"]


def test_unresponsive_flow_is_not_tried_first(registrar):
    for number in (1, 2):
        flow = b"Contact: <sip:a@h%d>;reg-id=%d" % (number, number) + INSTANCE
        registrar.register(flow, cseq=number)
    registrar.editor.set_contact_unresponsive(AOR, b"sip:a@h2", True, NOW * 1000)
    (target,) = lookup(registrar.table, AOR, "INVITE", NOW)
    assert (target.uri, target.fallback_outbound_flow.uri) == (b"sip:a@h1", b"sip:a@h2")


def test_expired_bindings_are_not_returned(registrar):
    registrar.register(b"Contact: <sip:a@h1>;expires=100, <sip:b@h2>;expires=200")
    registrar.register(b"Contact: <sip:c@h3>, <sip:d@h4>", b"Allow: MESSAGE", call_id=b"c2")
    assert uris(registrar, "INVITE", NOW + 99) == [b"sip:a@h1", b"sip:b@h2"]
    assert uris(registrar, "INVITE", NOW + 100) == [b"sip:b@h2"]
    assert has_live_binding(registrar.table, AOR, NOW + 3_599)
    assert not has_live_binding(registrar.table, AOR, NOW + 3_600)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("INVITE", [b"sip:all@h1", b"sip:some@h2"]),
        ("MESSAGE", [b"sip:all@h1"]),
        ("NOTIFY", [b"sip:all@h1", b"sip:some@h2"]),
        ("X-WEIRD", [b"sip:all@h1"]),
        ("", [b"sip:all@h1", b"sip:some@h2"]),
    ],
)
def test_targets_are_filtered_by_allowed_methods(registrar, method, expected):
    registrar.register(b"Contact: <sip:all@h1>")
    registrar.register(b"Contact: <sip:some@h2>", b"Allow: INVITE, ACK, BYE", call_id=b"c2")
    assert uris(registrar, method) == expected


def test_allow_header_cache_is_limited(registrar):
    rules, largest_size = registrar.rules, 0
    invite = rules.allow_header_to_method_mask(b"INVITE")
    fields = vars(rules).values() if hasattr(rules, "__dict__") else gc.get_referents(rules)
    (cache,) = (field for field in fields if isinstance(field, dict))
    assert rules.allow_header_to_method_mask(b"INVITE".ljust(MAX_MEMOIZED_INPUT_BYTES + 1)) == invite
    assert cache == {b"INVITE": invite}
    for number in range(1_100):
        assert rules.allow_header_to_method_mask(b"INVITE,X%d" % number) & invite
        largest_size = max(largest_size, len(cache))
    assert largest_size == 1_024
