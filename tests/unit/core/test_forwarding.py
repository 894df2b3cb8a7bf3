"""Tests for the exact bytes of a forwarded request (RFC 3261 §16.6)."""

from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP, TLS, WS
from proxy.core.local_names import ServerIdentity
from proxy.core.signing.flow_token import CALLEE_FLOW_TOKEN_PARAM, CALLER_FLOW_TOKEN_PARAM, build_flow_token
from proxy.errors import BadMessage
from proxy.limits.bounds import MAX_MEMOIZED_INPUT_BYTES
from proxy.registrar.lookup import target_for
from proxy.sip.address import address_with_transport
from proxy.sip.header_ids import MAX_BREADTH, RECORD_ROUTE, ROUTE, VIA
from proxy.sip.message import parse
from tests.support.calls.bench import forwarding_state_of, register_target, request, world
from tests.support.calls.world import address

TARGET = target_for(b"sip:bob@192.0.2.2:5060")


def test_forwarded_request_differs_only_where_required(tmp_path):
    message = request(headers="X-Odd:  Spaced \t,value |s: folded|x-odd: again", max_forwards="10")
    forwarding = forwarding_state_of(world(tmp_path), message)
    sent = forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)
    assert sent.startswith(
        b"INVITE sip:bob@192.0.2.2:5060 SIP/2.0\r\nVia: SIP/2.0/UDP 192.0.2.100:5060;branch=z9hG4bKx\r\n"
    )
    rest = sent.split(b"\r\n", 2)[2]
    expected = message.data.split(b"\r\n", 1)[1].replace(b"Max-Forwards: 10", b"Max-Forwards: 9")
    assert rest == expected


@pytest.mark.parametrize("policy_contact", [b"", b"<sip:pbx@198.51.100.1>"])
@pytest.mark.parametrize(
    ("methods", "contact"),
    [
        ("INVITE UPDATE NOTIFY REFER SUBSCRIBE", b"<sip:a@192.0.2.1:5060>"),
        ("BYE INFO PRACK MESSAGE", b"<sip:a@10.0.0.1>"),  # not target refresh requests
    ],
)
def test_nated_contact_is_fixed_unless_policy_sets_another(tmp_path, methods, contact, policy_contact):
    for method in methods.split():
        message = request(method, headers="Contact: <sip:a@10.0.0.1>", to_tag="b")
        forwarding = forwarding_state_of(world(tmp_path), message)
        forwarding.header_changes().replace(b"Contact" if policy_contact else b"X-New", policy_contact)
        forwarding.fix_contact_after_nat_change()
        assert forwarding.header_changes().values_after_changes(b"Contact") == [policy_contact or contact]


@pytest.mark.parametrize(
    ("from_caller", "own", "other"),
    [
        (True, CALLER_FLOW_TOKEN_PARAM, CALLEE_FLOW_TOKEN_PARAM),
        (False, CALLEE_FLOW_TOKEN_PARAM, CALLER_FLOW_TOKEN_PARAM),
    ],
)
def test_contact_is_not_rewritten_if_flow_token_matches_source(tmp_path, from_caller, own, other):
    forwarding = forwarding_state_of(world(tmp_path), request(headers="Contact: <sip:a@10.0.0.1>", to_tag="b"))
    forwarding.is_sent_by_caller, reach = from_caller, forwarding.source.hostport_with_uri_params
    for side, is_rewritten in ((own, False), (other, True)):
        forwarding.flow_tokens = build_flow_token(
            forwarding.worker.branch_and_route_signer, side, b"c1", b"sip:a@10.0.0.1", reach
        )
        forwarding.fix_contact_after_nat_change()
        assert (forwarding.pending_header_changes is not None) == is_rewritten


def test_contact_is_not_rewritten_if_it_matches_source_again(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), request(headers="Contact: <sip:a@192.0.2.1>", to_tag="b"))
    forwarding.flow_tokens = build_flow_token(
        forwarding.worker.branch_and_route_signer, CALLER_FLOW_TOKEN_PARAM, b"c1", b"sip:a@192.0.2.1", b"1.2.3.4:5"
    )
    forwarding.flow_tokens += b";names=forged"
    forwarding.fix_contact_after_nat_change()
    forwarding.rewrite_from_and_to_headers_in_dialog()
    assert forwarding.pending_header_changes is None


def test_phone_is_called_from_its_listener_if_that_still_exists(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path, "192.0.2.100:5060", "192.0.2.100:5070"), request(), 1)
    sockets = [b"192.0.2.100:5060", b"192.0.2.100:5080", b""]
    listeners = [forwarding.select_listener(target_for(TARGET.uri, b"", sock), forwarding.source) for sock in sockets]
    assert listeners == [0, 1, 1]
    forwarding.outgoing_listener = 0
    assert forwarding.select_listener(target_for(TARGET.uri, b"", sockets[1]), forwarding.source) == 0, (
        "the call's outgoing listener takes precedence"
    )


def test_address_literal_cache_is_limited(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), request())
    cache = forwarding.worker.ip_literal_address_cache
    cache.update(dict.fromkeys(range(4_095)))
    for user, size in ((b"a", 4_096), (b"b", 1), (b"c" * MAX_MEMOIZED_INPUT_BYTES, 1)):
        assert forwarding.resolve_target(target_for(b"sip:%b@192.0.2.2" % user), None).port == 5060
        assert len(cache) == size


def test_numbers_at_one_host_share_a_cached_address(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), request())
    for number in (b"+4930123", b"089", b"7"):
        assert forwarding.resolve_target(target_for(b"sip:%b@192.0.2.2:70" % number), None).port == 70
    assert len(forwarding.worker.ip_literal_address_cache) == 1
    for uri in (b"sip:1 2@192.0.2.2:70", b"sip:1%@192.0.2.2:70", b"@192.0.2.2:70"):
        with pytest.raises(BadMessage):
            forwarding.resolve_target(target_for(uri), None)


def test_max_forwards_is_added_if_absent(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), request(max_forwards=""))
    assert parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)).max_forwards == 70


def test_double_record_route_when_listeners_differ(tmp_path):
    both = world(tmp_path, "192.0.2.100:5060", "[2001:db8::100]:5060")
    forwarding = forwarding_state_of(both, request())
    forwarding.adds_record_route = True
    one = parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)).values(RECORD_ROUTE)
    assert len(one) == 1
    assert one[0].startswith(b"<sip:192.0.2.100:5060;lr;k=")
    outgoing, incoming = parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 1, 0)).values(RECORD_ROUTE)
    assert outgoing.startswith(b"<sip:[2001:db8::100]:5060;lr;r2=on;k=")
    assert incoming.startswith(b"<sip:192.0.2.100:5060;lr;r2=on;k=")


def test_path_precedes_remaining_route_entries(tmp_path):
    node = world(tmp_path)
    path = "<sip:192.0.2.50;lr>, <sip:10.0.0.9;lr>"
    target = register_target(node, "sip:bob@10.0.0.2:5060", "192.0.2.50:5060", path)
    forwarding = forwarding_state_of(node, request(headers="Route: <sip:192.0.2.60;lr>"))
    sent = parse(forwarding.build_branch_request(target, b"z9hG4bKx", 0, 0))
    assert sent.values(ROUTE) == [b"<sip:192.0.2.50;lr>", b"<sip:10.0.0.9;lr>", b"<sip:192.0.2.60;lr>"]
    assert forwarding.next_hop(target).host == b"192.0.2.50"


def test_next_hop_precedence_is_policy_path_route_received_target(tmp_path):
    node, uri, nat = world(tmp_path), "sip:bob@10.0.0.2:5062", "203.0.113.5:40001"
    plain, routed = (forwarding_state_of(node, request(headers=h)) for h in ("", "Route: <sip:192.0.2.60;lr>"))
    behind_nat, behind_proxy = (
        register_target(world(tmp_path), uri, nat, path) for path in ("", "<sip:192.0.2.50;lr>")
    )
    direct, sent = target_for(uri.encode()), target_for(uri.encode(), b"sip:192.0.2.70")
    cases = [
        (plain, direct, "10.0.0.2:5062"),
        (plain, behind_nat, nat),
        (plain, sent, "192.0.2.70:5060"),
        (plain, behind_proxy, "192.0.2.50:5060"),
        (routed, behind_proxy, "192.0.2.50:5060"),
        (routed, behind_nat, "192.0.2.60:5060"),
    ]
    for forwarding, target, expected in cases * 2:  # twice, to check that cached hops are not mixed up
        assert forwarding.resolve_target(target, None).hostport == expected.encode()


@pytest.mark.parametrize(
    ("listener", "uri", "transport"),
    [
        (0, b"sip:gw@192.0.2.50:5060", b""),
        (FIRST_STREAM_LISTENER_ID, b"sip:gw@192.0.2.50:5060", b"tcp"),
        (FIRST_STREAM_LISTENER_ID + 1, b"sip:gw@192.0.2.50", b"tls"),
        (FIRST_STREAM_LISTENER_ID + 1, b"sip:gw@192.0.2.50;transport=udp", b"udp"),
        # no connection can be opened to a browser
        (FIRST_STREAM_LISTENER_ID + 2, b"sip:gw@192.0.2.50", b""),
    ],
)
def test_in_dialog_transport_follows_record_route(tmp_path, listener, uri, transport):
    node = world(tmp_path)
    listeners = [address_with_transport(node.listeners[0], transport) for transport in (TCP, TLS, WS)]
    node.worker.server_identity = ServerIdentity(node.listeners, node.domains, tuple(listeners))
    forwarding = forwarding_state_of(node, request("BYE", to_tag="b"))
    target = target_for(uri)
    forwarding.cache_target_address(target, node.listeners[0])
    forwarding.outgoing_listener = listener
    assert forwarding.next_hop(target).transport == transport
    assert (forwarding.get_cached_target_address(target) is None) == (listener > 0)
    forwarding.cache_target_address(target, node.listeners[0])
    forwarding.outgoing_listener = FIRST_STREAM_LISTENER_ID
    assert (forwarding.get_cached_target_address(target) is None) == (listener != FIRST_STREAM_LISTENER_ID)


@pytest.mark.parametrize(
    ("method", "headers", "given_breadth", "expected"),
    [
        ("INVITE", "", 60, [b"60"]),
        ("INVITE", "", 20, [b"20"]),
        ("INVITE", "Max-Breadth: 9", 4, [b"4"]),
        ("MESSAGE", "", 60, []),
        ("MESSAGE", "", 30, [b"30"]),
        ("MESSAGE", "Max-Breadth: 9", 9, [b"9"]),
        ("MESSAGE", "Max-Breadth: 99", 60, [b"60"]),
        ("CANCEL", "Max-Breadth: 9", 0, [b"9"]),
    ],
)
def test_max_breadth_of_forwarded_request(tmp_path, method, headers, given_breadth, expected):
    forwarding = forwarding_state_of(world(tmp_path), request(method, headers=f"X: 1|{headers}"))
    forwarding.header_changes().remove(b"X")
    sent = parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, given_breadth))
    assert (sent.values(MAX_BREADTH), sent.named(b"X")) == (expected, [])


@pytest.mark.parametrize(
    ("value", "breadth"),
    [*(("", 60), ("0", 0), ("7", 7), ("99999", 60)), *((wrong, None) for wrong in ("-1", "1.5", "many", "999999"))],
)
def test_max_breadth_header_is_parsed(tmp_path, value, breadth):
    headers = f"Max-Breadth: {value}" if value else ""
    forwarding = forwarding_state_of(world(tmp_path), request(headers=headers))
    refused = pytest.raises(BadMessage, match="Max-Breadth")
    with refused if breadth is None else nullcontext():
        assert forwarding.max_breadth() == breadth


def test_each_address_and_path_has_its_own_branch(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), request())
    uri = TARGET.uri.decode()
    nat = register_target(world(tmp_path), uri, "203.0.113.5:40001")
    edge = register_target(world(tmp_path), uri, path="<sip:192.0.2.50;lr>")
    branches = [forwarding.make_via_branch(TARGET, n) for n in range(3)]
    branches += [forwarding.make_via_branch(nat, 0), forwarding.make_via_branch(edge, 0)]
    assert len(set(branches)) == 5
    assert len({branch[23:31] for branch in branches}) == 1  # one loop hash


def test_branch_depends_on_request_as_received(tmp_path):
    node = world(tmp_path)
    routes = [f"Route: <sip:192.0.2.60;lr>, <sip:192.0.2.{n};lr>" for n in (61, 61, 62)]
    first, redirected, routed = (forwarding_state_of(node, request(headers=route)) for route in routes)
    redirected.set_request_uri(b"sip:carol@example.com")
    assert (
        first.make_via_branch(TARGET, 0) == redirected.make_via_branch(TARGET, 0) != routed.make_via_branch(TARGET, 0)
    )


def test_anonymised_from_gets_no_tag_if_original_had_none(tmp_path):
    forwarding = forwarding_state_of(world(tmp_path), parse(request().data.replace(b";tag=a", b"")))
    forwarding.anonymize_from()
    forwarded = parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)).named(b"From")
    assert forwarded == [b'"Anonymous" <sip:anonymous@anonymous.invalid>']


def test_ack_and_cancel_get_the_branch_of_their_invite(tmp_path):
    node = world(tmp_path)
    branches = {
        forwarding_state_of(node, request(method, to_tag=tag)).make_via_branch(TARGET, 0)
        for method, tag in (("INVITE", ""), ("CANCEL", ""), ("ACK", "b"))
    }
    assert len(branches) == 1


route = st.sampled_from(
    ["<sip:192.0.2.60;lr>", "<sip:192.0.2.61:5070;lr;x=1>", '"P, one" <sip:192.0.2.62;lr>;y="a,b"', "<sip:192.0.2.63>"]
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=60)
@given(lines=st.lists(st.lists(route, min_size=1, max_size=3), min_size=1, max_size=3))
def test_any_route_set_is_forwarded_intact(tmp_path, lines):
    node = world(tmp_path)
    headers = "|".join("Route: " + ", ".join(line) for line in lines)
    forwarding = forwarding_state_of(node, request(headers=headers))
    sent = parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0))
    values = [value.encode() for line in lines for value in line]
    if b";lr" in values[0]:
        assert sent.request_uri == TARGET.uri
        assert sent.values(ROUTE) == values
    else:
        assert sent.request_uri == b"sip:192.0.2.63"
        assert sent.values(ROUTE) == [*values[1:], b"<" + TARGET.uri + b">"]
    assert len(sent.values(VIA)) == 2


@pytest.mark.parametrize(("received", "forwarded"), [("1", 0), ("2", 1), ("", 70)])
def test_max_forwards_is_decremented(tmp_path, received, forwarded):
    forwarding = forwarding_state_of(world(tmp_path), request(max_forwards=received))
    assert parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)).max_forwards == forwarded


def test_host_name_is_resolved_with_its_port(tmp_path):
    """With an explicit port, SRV records are not used (RFC 3263 §4.2)."""
    node, queries = world(tmp_path), []
    node.worker.next_hop_resolver = lambda *arguments: queries.append(arguments[:2])
    register_target(node, "sip:bob@pc.example.org:5070", "192.0.2.2:5070", "<sip:edge.example.org:5080;lr>")
    node.deliver(request(uri="sip:bob@example.com").data, address("192.0.2.1:5060"))
    assert queries == [(b"edge.example.org", 5080)]
