"""Tests for Route preprocessing (RFC 3261 §16.4), loop detection and flow tokens."""

from __future__ import annotations

import re

import pytest

from proxy.core.loop_detection import has_looped, original_via_branch_of_spiral, spiral_count
from proxy.core.route import remove_own_routes
from proxy.core.signing.flow_token import (
    CALLEE_FLOW_TOKEN_PARAM,
    CALLER_FLOW_TOKEN_PARAM,
    build_edits_to_add_callee_flow_token,
    build_flow_token,
    nat_address_from_flow_tokens,
    rewrite_contact_with_nat_address,
)
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.encoding.decoded import DialogRecord
from proxy.limits.bounds import MAX_SPIRALS
from proxy.registrar.lookup import target_for
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri
from tests.support.calls.bench import forwarding_state_of, request, world
from tests.support.calls.call_messages import response
from tests.support.calls.flow import Flow
from tests.support.calls.world import World, address

OUR_ROUTE = "<sip:192.0.2.100:5060;lr>"
OTHER_ROUTE = "<sip:192.0.2.60;lr>"


def cookie_of(node: World, message: Message) -> str:
    return node.worker.branch_and_route_signer.sign_record_route(message.call_id, message.from_tag).decode()


@pytest.mark.parametrize(
    ("route", "left"),
    [
        (OUR_ROUTE, []),
        (f"{OUR_ROUTE}, {OTHER_ROUTE}", [OTHER_ROUTE]),
        (f"{OUR_ROUTE}|Route: {OUR_ROUTE}, {OTHER_ROUTE}", [OTHER_ROUTE]),
        (f"{OUR_ROUTE}, {OUR_ROUTE}, {OUR_ROUTE}, {OTHER_ROUTE}", [OTHER_ROUTE]),
        (f"{OTHER_ROUTE}, {OUR_ROUTE}", [OTHER_ROUTE, OUR_ROUTE]),
        ("<sip:example.com;lr>", []),
        (f"<sip:term@192.0.2.100;lr>, {OTHER_ROUTE}", [OTHER_ROUTE]),
        # without lr, a URI with a user part is a target that a strict router has put there
        ("<sip:bob@192.0.2.100>", ["<sip:bob@192.0.2.100>"]),
    ],
)
def test_own_route_entries_are_removed_from_top(tmp_path, route, left):
    forwarding = forwarding_state_of(world(tmp_path), request(headers=f"Route: {route}"))
    assert not remove_own_routes(forwarding)
    assert [value.decode() for value in forwarding.get_remaining_routes()] == left


def test_route_of_another_proxy_in_a_local_domain_is_kept(tmp_path):
    node, edge = world(tmp_path), "<sip:example.com;lr>"
    route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie_of(node, request())}>, {edge}"
    forwarding = forwarding_state_of(node, request("BYE", headers=route, to_tag="b"))
    assert remove_own_routes(forwarding)
    assert forwarding.get_remaining_routes() == [edge.encode()]


def test_route_cookie_is_valid_in_both_directions(tmp_path):
    node = world(tmp_path)
    cookie = cookie_of(node, request())
    our_route = f"Route: <sip:192.0.2.100:5060;lr;k={cookie}>"
    assert remove_own_routes(forwarding_state_of(node, request("BYE", headers=our_route, to_tag="b")))
    with_more_routes = forwarding_state_of(
        node, request("BYE", headers=f"{our_route}|Route: {OUR_ROUTE}, {OTHER_ROUTE}", to_tag="b")
    )
    assert remove_own_routes(with_more_routes)
    assert with_more_routes.get_remaining_routes() == [OTHER_ROUTE.encode()]
    reversed_request = request("BYE", headers=our_route, to_tag="b").data.replace(b"tag=a", b"tag=x")
    reversed_request = reversed_request.replace(b"tag=b", b"tag=a")
    assert remove_own_routes(forwarding_state_of(node, parse(reversed_request)))
    wrong_tag = reversed_request.replace(b"tag=a", b"tag=y")
    assert not remove_own_routes(forwarding_state_of(node, parse(wrong_tag)))
    other_call = request("BYE", headers=our_route, to_tag="b").data.replace(b"c1", b"c2")
    assert not remove_own_routes(forwarding_state_of(node, parse(other_call)))


@pytest.mark.parametrize("value", ["", "k", "k=", "k=0123456789abcdef", "k={}0"])
def test_invalid_route_cookie_is_rejected(tmp_path, value):
    node = world(tmp_path)
    value = value.format(cookie_of(node, request()))
    headers = f"Route: <sip:192.0.2.100:5060;lr;{value}>" if value else f"Route: {OUR_ROUTE}"
    assert not remove_own_routes(forwarding_state_of(node, request("BYE", headers=headers)))


def test_two_route_entries_in_one_line_both_contribute_tokens(tmp_path):
    node = world(tmp_path)
    k = cookie_of(node, request())
    our_routes = f"<sip:192.0.2.100:5060;lr;caller=a>, <sip:192.0.2.100:5060;lr;callee=b;k={k}>"
    forwarding = forwarding_state_of(node, request("BYE", headers=f"Route: {our_routes}", to_tag="b"))
    assert (remove_own_routes(forwarding), forwarding.own_route_count) == (True, 2)
    assert (b";caller=a" in forwarding.flow_tokens, b";callee=b" in forwarding.flow_tokens) == (True, True)


@pytest.mark.parametrize(("mark", "host"), [("k=0123456789abcdef", 100), ("did=7.1", 2)])
def test_last_route_from_strict_router_is_target_even_if_local(tmp_path, mark, host):
    node = world(tmp_path)
    last = f"sip:192.0.2.{host}:5060;lr;k={cookie_of(node, request())}"
    uri = f"sip:192.0.2.100;lr;{mark}"
    forwarding = forwarding_state_of(node, request("BYE", uri=uri, headers=f"Route: <{last}>", to_tag="b"))
    remove_own_routes(forwarding)
    assert forwarding.request_uri == last.encode()
    assert parse(forwarding.build_branch_request(TARGET, b"z9hG4bKx", 0, 0)).named(b"Route") == []


def test_request_from_strict_router_is_restored(tmp_path):
    node = world(tmp_path)
    uri = f"sip:192.0.2.100:5060;lr;k={cookie_of(node, request())}"
    headers = f"Route: {OTHER_ROUTE}, <sip:bob@192.0.2.2>"
    forwarding = forwarding_state_of(node, request("BYE", uri=uri, headers=headers, to_tag="b"))
    assert remove_own_routes(forwarding)
    assert forwarding.request_uri == b"sip:bob@192.0.2.2"
    assert forwarding.get_remaining_routes() == [OTHER_ROUTE.encode()]


@pytest.mark.parametrize("uri", ["sip:192.0.2.100", "sip:192.0.2.7;lr;k=0123456789abcdef", "sip:bob@192.0.2.100;k=1"])
def test_request_to_server_with_route_is_not_strict_routing(tmp_path, uri):
    forwarding = forwarding_state_of(world(tmp_path), request(uri=uri, headers=f"Route: {OTHER_ROUTE}"))
    assert not remove_own_routes(forwarding)
    assert forwarding.request_uri == uri.encode()
    assert forwarding.get_remaining_routes() == [OTHER_ROUTE.encode()]


def test_last_own_route_entry_selects_outgoing_listener(tmp_path):
    node = world(tmp_path, "192.0.2.100:5060", "198.51.100.1:5060")
    k = cookie_of(node, request())
    single = forwarding_state_of(node, request(headers=f"Route: <sip:198.51.100.1:5060;lr;k={k}>"), listener=1)
    remove_own_routes(single)
    assert single.outgoing_listener == 1
    pair = f"Route: <sip:192.0.2.100;lr;r2=on;k={k}>, <sip:198.51.100.1:5060;lr;r2=on;k={k}>"
    forwarding = forwarding_state_of(node, request(headers=pair))
    remove_own_routes(forwarding)
    assert forwarding.outgoing_listener == 1
    forwarding = forwarding_state_of(node, request(headers=f"Route: <sip:example.com;lr;k={k}>"), listener=1)
    remove_own_routes(forwarding)
    assert forwarding.outgoing_listener == 1  # a domain names no listener, so the incoming one is used
    forwarding = forwarding_state_of(node, request(headers="Route: <sip:192.0.2.100;lr>"))
    remove_own_routes(forwarding)
    assert forwarding.outgoing_listener == -1  # a preloaded outbound proxy Route selects no listener


@pytest.mark.parametrize(("epoch", "expected"), [(0, "alice <- INFO"), (7, "bob <- 404")])
def test_call_set_up_by_opensips_needs_no_dialog_id(tmp_path, epoch, expected):
    """Its Route has no sipherd parameters. Calls set up by sipherd always carry a `did`."""
    flow = Flow(tmp_path)
    phones = [f"registered {name} 192.0.2.{n}:5060" for n, name in enumerate(("alice", "bob"), 1)]
    flow.run(["world dialogs=99", *phones, "invite alice bob", "reply bob 200", "ack alice"])
    ((key, _),) = flow.world.dialog_table.scan(0, 1_000)[0]

    def take_over(record: DialogRecord) -> bool:
        record.dialog_id_epoch = epoch
        return True

    assert flow.world.worker.dialog_tracker.get_dialog(key).update(take_over)
    (line,) = flow.run(['dialog bob INFO swap=";did=[^;>]+;k=[0-9a-f]+ -> "'])
    assert line.startswith(expected)
    (line,) = flow.run(['dialog bob INFO swap="Route: \\S+ -> Route: <sip:192.0.2.9;lr>"'])
    assert line.startswith("bob <- 4"), "without our Route it is treated like any other request"


@pytest.mark.parametrize(("side", "from_caller"), [("alice", True), ("bob", False)])
def test_call_is_matched_by_dialog_id_after_secret_change(tmp_path, side, from_caller):
    flow = Flow(tmp_path)
    phones = [f"registered {name} 192.0.2.{n}:5060" for n, name in enumerate(("alice", "bob"), 1)]
    flow.run(["world dialogs=99", *phones, "invite alice bob", "reply bob 200", "ack alice"])
    bye = re.sub(rb";k=\w+>", f">, {OUR_ROUTE}".encode(), flow.phones[side].in_dialog("BYE"))
    forwarding = forwarding_state_of(flow.world, parse(bye))
    assert remove_own_routes(forwarding)
    assert (forwarding.dialog_id.decode(), forwarding.is_sent_by_caller) == (flow.placeholders["{did}"], from_caller)


# -- Loops and spirals (RFC 3261 §16.3 step 4, RFC 5393) ------------------------------------------


TARGET = target_for(b"sip:bob@192.0.2.2:5060")
BOB = address("192.0.2.2:5060")


def test_only_identical_request_from_same_sender_is_a_loop(tmp_path):
    node = world(tmp_path)
    first = forwarding_state_of(node, request())
    assert not has_looped(first, address("192.0.2.1:5060"))
    our_via = f"192.0.2.100:5060;branch={first.make_via_branch(TARGET, 0).decode()}"
    bob = "192.0.2.2;branch=z9hG4bKb"

    def loops(*vias: str, uri: str = "sip:bob@192.0.2.2", headers: str = "") -> bool:
        return has_looped(forwarding_state_of(node, request(vias=vias, uri=uri, headers=headers)), BOB)

    again = (bob, our_via, "192.0.2.2;branch=z9hG4bKa")
    assert not loops(bob, our_via, "192.0.2.1;branch=z9hG4bKa")  # sent back by its first recipient
    assert loops(*again)
    assert not loops(*again, uri="sip:carol@192.0.2.2")
    assert not loops(bob, f"{our_via}0", again[2])
    assert not loops(*again, headers="Route: <sip:192.0.2.60;lr>")
    # another proxy's Via
    assert not loops(bob, our_via.replace("2.100", "2.101"), "192.0.2.2;branch=z9hG4bKa")
    assert not loops(bob, our_via, "192.0.2.2:5070;branch=z9hG4bKa")  # another phone on that host
    behind_nat = "192.0.2.2;branch=z9hG4bKa;received=203.0.113.9"
    assert not loops(bob, our_via, behind_nat)  # the same Via behind another NAT
    # another phone behind the same NAT
    assert not loops(bob, our_via, "10.0.0.9;branch=z9hG4bKa;received=192.0.2.2")


@pytest.mark.parametrize(("times", "looped"), [(MAX_SPIRALS, False), (MAX_SPIRALS + 1, True)])
def test_too_many_spirals_count_as_loop(tmp_path, times, looped):
    """The limit applies however the request has changed, because contacts may point at each other."""
    our_vias = [f"192.0.2.100:5060;branch=z9hG4bK{number}" for number in range(times)]
    forwarding = forwarding_state_of(world(tmp_path), request(vias=("192.0.2.2;branch=z9hG4bKb", *our_vias, "a.test")))
    assert has_looped(forwarding, BOB) == looped


def test_spirals_are_counted_and_first_branch_is_found(tmp_path):
    node = world(tmp_path)
    first = forwarding_state_of(node, request(vias=("192.0.2.1;branch=z9hG4bKa",)))
    our_via = f"192.0.2.100:5060;branch={first.make_via_branch(TARGET, 0).decode()}"
    spiral = forwarding_state_of(
        node, request(vias=("192.0.2.2;branch=z9hG4bKb", our_via, "192.0.2.1;branch=z9hG4bKa"))
    )
    same_host_via = "192.0.2.100:5070;branch=z9hG4bKc"  # another server on the same host
    assert spiral_count(forwarding_state_of(node, request(vias=(same_host_via, "192.0.2.1;branch=z9hG4bKa")))) == 0
    assert spiral_count(first) == 0
    assert spiral_count(spiral) == 1
    assert original_via_branch_of_spiral(spiral) == b"z9hG4bKa"
    assert original_via_branch_of_spiral(first) == b""
    spiral.init_forwarding_state(node.worker, spiral.message, BOB, 0)
    again = f"192.0.2.100:5060;branch={spiral.make_via_branch(TARGET, 0).decode()}"
    before = ("192.0.2.2;branch=z9hG4bKb", our_via, "192.0.2.1;branch=z9hG4bKa")
    third = forwarding_state_of(node, request(vias=("192.0.2.3;branch=z9hG4bKc", again, *before)))
    assert (spiral_count(third), original_via_branch_of_spiral(third)) == (2, b"z9hG4bKa")
    forged = f"192.0.2.100:5060;branch=z9hG4bK{'0' * 32}"
    forged_vias = ("192.0.2.2;branch=z9hG4bKb", forged, "192.0.2.1;branch=z9hG4bKa")
    assert original_via_branch_of_spiral(forwarding_state_of(node, request(vias=forged_vias))) == b""


# -- Flow tokens: signed by the proxy, and valid for one Contact in one call ----------------------


SIGNER = BranchAndRouteSigner(b"sixteen bytes or more")
CONTACT = b"sip:bob@10.0.0.5:5060;ob"


@pytest.mark.parametrize(
    "reach", [b"203.0.113.8:40001", b"[2001:db8::9]:5062", b"203.0.113.8:4000;transport=tls;flow=1a2b"]
)
def test_flow_token_gives_reachable_address_of_contact(reach):
    token = build_flow_token(SIGNER, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT, reach)
    assert parse_uri(b"sip:192.0.2.100:5060;lr" + token).param(b"callee")
    assert nat_address_from_flow_tokens(SIGNER, token, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT) == reach
    for same in (b"sip:10.0.0.5", b"sip:bob@10.0.0.5:5060?Subject=x"):
        assert nat_address_from_flow_tokens(SIGNER, token, CALLEE_FLOW_TOKEN_PARAM, b"call", same) == reach
    assert (
        nat_address_from_flow_tokens(SIGNER, b";caller=x" + token + b";x=y", CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT)
        == reach
    )
    other = build_flow_token(SIGNER, CALLEE_FLOW_TOKEN_PARAM, b"call", b"sip:another@10.0.0.9", b"203.0.113.9:1")
    assert nat_address_from_flow_tokens(SIGNER, other + token, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT) == reach, (
        "the Route has tokens of two phones"
    )


def test_flow_token_is_same_on_every_node():
    token = build_flow_token(
        SIGNER, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT, b"203.0.113.8:4000;transport=tls;flow=1a"
    )
    assert token == b";callee=203.0.113.8:4000~transport+tls~flow+1a~f3354d7679183fca"


def test_callee_flow_token_is_added_to_response_once():
    route, reach = b"<sip:192.0.2.100:5060;lr", b"203.0.113.8:40001"
    answer = response(200, routes=b"Record-Route: %b;k=0123456789abcdef>\r\n" % route)
    ((_, edited),) = build_edits_to_add_callee_flow_token(SIGNER, route, answer, CONTACT, reach)
    assert edited is not None
    assert nat_address_from_flow_tokens(SIGNER, edited, CALLEE_FLOW_TOKEN_PARAM, answer.call_id, CONTACT) == reach
    assert build_edits_to_add_callee_flow_token(SIGNER, b"<sip:192.0.2.101:5060;lr", answer, CONTACT, reach) == ()
    assert build_edits_to_add_callee_flow_token(SIGNER, route, answer, b"", reach) == ()
    for routes in (b"Record-Route: %b\r\n" % edited, b"Record-Route: %b>\r\n" % route, b""):
        assert build_edits_to_add_callee_flow_token(SIGNER, route, response(200, routes=routes), CONTACT, reach) == ()


def test_flow_token_is_invalid_for_other_party_call_or_contact():
    token = build_flow_token(SIGNER, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT, b"203.0.113.8:40001")
    assert not nat_address_from_flow_tokens(SIGNER, token, CALLER_FLOW_TOKEN_PARAM, b"call", CONTACT)
    assert not nat_address_from_flow_tokens(SIGNER, token, CALLEE_FLOW_TOKEN_PARAM, b"other", CONTACT)
    for elsewhere in (b"sip:bob@10.0.0.5:5062", b"sip:10.0.0.5:5062", b"sip:bob@10.0.0.6:5060"):
        assert not nat_address_from_flow_tokens(SIGNER, token, CALLEE_FLOW_TOKEN_PARAM, b"call", elsewhere)
    forged = token.replace(b"203.0.113.8", b"203.0.113.9")
    assert not nat_address_from_flow_tokens(SIGNER, forged, CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT)
    assert not nat_address_from_flow_tokens(SIGNER, b";callee=", CALLEE_FLOW_TOKEN_PARAM, b"call", CONTACT)


def test_contact_is_rewritten_to_reachable_address():
    assert rewrite_contact_with_nat_address(CONTACT, b"203.0.113.8:40001") == b"<sip:bob@203.0.113.8:40001;ob>"
    assert (
        rewrite_contact_with_nat_address(CONTACT, b"192.0.2.8:1;transport=tcp")
        == b"<sip:bob@192.0.2.8:1;ob;transport=tcp>"
    )
    # transport appears only once (RFC 3261 §19.1.1)
    for params in (b";ob", b";transport=ws;ob", b";ob;Transport=WS"):
        flow = rewrite_contact_with_nat_address(
            b"sip:x@df7jal.invalid" + params, b"[2001:db8::9]:80;transport=wss;flow=1"
        )
        assert flow == b"<sip:x@[2001:db8::9]:80;ob;transport=wss;flow=1>"


def test_loop_is_detected_after_any_number_of_hops(tmp_path):
    node = world(tmp_path)
    first = forwarding_state_of(node, request())
    our_via = "192.0.2.100:5060;branch=" + first.make_via_branch(target_for(b"sip:a"), 0).decode()
    since = [f"192.0.2.{host};branch=z9hG4bK{host}" for host in (1, 7, 8)]
    again = forwarding_state_of(node, request(vias=(*since, our_via, "192.0.2.1;branch=z9hG4bKa")))
    assert has_looped(again, again.source)
