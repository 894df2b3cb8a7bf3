"""Tests for forking (RFC 3261 §16.7): one final response and no leaks in any event order."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proxy.core.branch import (
    address_after_nat_rebinding,
    best_response_index,
    group_by_q,
    merge_challenge_headers,
    responder_nat_address,
)
from proxy.core.targets import make_target_behind_nat
from proxy.gateways.gateway import Gateway, GatewayEntry
from proxy.limits.bounds import MAX_BRANCHES
from proxy.registrar.lookup import target_for
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.sip.message import parse
from proxy.sip.patching import build_response
from proxy.sip.scanner import hash_call_id
from sipherd.testing.fake_worker import Sent, address
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.bench import malformed_target, register_target, request, server_of, with_policy, world
from tests.support.calls.flow import Flow
from tests.support.features.gateway_calls import callee_sends
from tests.support.sizes import sized
from workers.udp.census import TransactionCensus

PHONES = ("bob", "bob2", "bob3")
STATUSES = (100, 180, 183, 200, 302, 401, 404, 408, 480, 486, 487, 500, 503, 603)
FLOW = '<sip:bob@192.0.2.{}:5060>;+sip.instance="<urn:uuid:1>";reg-id={}'

step = st.one_of(
    st.tuples(st.sampled_from(PHONES), st.sampled_from(STATUSES)),
    st.tuples(st.just("wait"), st.sampled_from([1, 5, 33, 200])),
    st.tuples(st.just("cancel"), st.just(0)),
    st.tuples(st.just("again"), st.just(0)),
)


def ringing(tmp_path: Path, queue: tuple[str, ...], method: str = "INVITE", policy: str = "") -> Flow:
    flow = Flow(tmp_path)
    flow.run([f"world {policy}"])
    flow.registered("alice", "192.0.2.1:5060")
    for number, (name, q) in enumerate(zip(PHONES, queue, strict=True)):
        flow.registered(name, f"192.0.2.{number + 2}:5060", user="bob", q=q)
    for phone in flow.phones.values():
        phone.received.clear()
    flow.request("alice", method, "sip:bob@example.com")
    return flow


def play_steps(flow: Flow, steps: list[tuple[str, int]], method: str) -> None:
    for name, action in steps:
        if name == "wait":
            flow.wait(str(action))
        elif name == "again":
            if flow.world.layer.server_transactions:  # otherwise it would be a new request
                flow.retransmit("alice", method)
        elif name == "cancel":
            if method == "INVITE":
                flow.cancel("alice")
        elif has_transaction(flow, name, method):
            flow.reply(name, str(action), method)


def has_transaction(flow: Flow, name: str, method: str) -> bool:
    """Return True if a branch to phone `name` still has a client transaction.

    Later responses are forwarded statelessly.
    """
    requests = [message for message in flow.phones[name].received if message.is_request]
    return any(flow.world.layer.find_client_transaction(one.branch, method) for one in requests)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=sized(60, full=150), deadline=None)
@given(
    steps=st.lists(step, max_size=14),
    queue=st.sampled_from([("1.0", "1.0", "1.0"), ("0.9", "0.5", "0.1"), ("0.9", "0.9", "0.1")]),
    method=st.sampled_from(["INVITE", "INVITE", "MESSAGE"]),
)
def test_caller_gets_one_final_response_in_any_event_order(tmp_path_factory, steps, queue, method):
    flow = ringing(tmp_path_factory.mktemp("fork"), queue, method)
    play_steps(flow, steps, method)
    flow.wait("1000")
    finals = [
        message
        for message in flow.phones["alice"].received
        if not message.is_request and message.status >= 200 and message.cseq_method == method
    ]
    kinds = {message.status for message in finals}
    successes = {message.to_tag for message in finals if message.status == 200}
    failures = {message.data for message in finals if message.status != 200}
    assert len(failures) <= 1, kinds
    if method == "INVITE":
        assert finals
        assert len(successes) <= len(PHONES)
    else:
        assert len(finals) <= 1 + steps.count(("again", 0))
        assert 408 not in kinds
        assert not any(100 < message.status < 200 for message in flow.phones["alice"].received)
    assert 503 not in kinds
    assert flow.world.transaction_and_timer_counts() == (0, 0, 0)


@given(st.lists(st.sampled_from(STATUSES[3:]), min_size=1, max_size=6))
def test_the_best_response_follows_the_order_of_classes(statuses):
    chosen = statuses[best_response_index(statuses)]
    if any(status >= 600 for status in statuses) and 200 not in statuses:
        assert chosen >= 600
    elif 200 in statuses:
        assert chosen == 200
    else:
        assert chosen // 100 == min(status // 100 for status in statuses)
        assert chosen not in (408, 503) or {status for status in statuses if status // 100 == chosen // 100} == {chosen}


@pytest.mark.parametrize("policy", ["", "policy=replace_failure"])
def test_failure_responses_are_freed_before_timer_c(tmp_path, policy):
    flow = ringing(tmp_path, ("1.0", "1.0", "1.0"), policy=policy)
    servers = flow.world.layer.server_transactions.list_by_method("INVITE")
    request = servers[0].transaction_user
    context = request.fork  # type: ignore[union-attr]
    for phone in PHONES:
        flow.reply(phone, "486")
    assert [branch.status for branch in context.branches] == [486] * 3
    assert [branch.response for branch in context.branches] == [None] * 3
    assert {branch.forwarded_response for branch in context.branches} == {b""}
    assert [branch.fork for branch in context.branches] == [None] * 3


def test_messages_are_freed_once_a_branch_answers(tmp_path):
    flow = ringing(tmp_path, ("1.0", "1.0", "1.0"))
    request = flow.world.layer.server_transactions.list_by_method("INVITE")[0].transaction_user
    context = request.fork
    flow.run(["reply bob 202", "reply bob2 487"])
    assert (request.fork, context.forwarding, context.branches[0].forwarded_response) == (None, None, b"")
    branch_states = [(branch.status, branch.response) for branch in context.branches]
    assert branch_states == [(202, None), (487, None), (0, None)]


def test_notify_forks_in_parallel_regardless_of_q(tmp_path):
    flow = ringing(tmp_path, ("1.0", "0.5", "0.5"), "NOTIFY")
    assert [len(flow.phones[name].received) for name in PHONES] == [1, 1, 1]


def test_ringing_time_starts_at_first_180(tmp_path):
    flow = ringing(tmp_path, ("1.0", "1.0", "1.0"))
    branch = flow.world.layer.server_transactions.list_by_method("INVITE")[0].transaction_user.fork.branches[0]
    for pause, status in (("0", "179"), ("1", "180"), ("3", "180")):
        flow.wait(pause)
        flow.reply("bob", status)
    assert branch.ringing_since == flow.world.now - 3


def test_many_unusable_targets_yield_one_failure_response(tmp_path):
    flow = Flow(tmp_path)
    flow.registered("alice", "192.0.2.1:5060")
    for number in range(9):
        contact = f"<sip:bob@no{number}.example.net>;q=0.{number}"
        flow.phone("bob", "192.0.2.2:5060")
        flow.register("bob", contact=contact, call_id=f"reg-{number}")
    output = flow.invite("alice", "bob")
    assert output == ["alice <- 100 Trying (INVITE)", "alice <- 500 Server Internal Error (INVITE)"]


# -- RFC 3261 §16.7 step 6, as a table ------------------------------------------------------------


@pytest.mark.parametrize(
    ("statuses", "chosen"),
    [
        ([486], 486),
        ([486, 404], 404),
        ([603, 404], 603),
        ([404, 200], 200),
        ([503, 486], 486),
        ([503, 500], 500),
        ([503, 504], 504),
        ([302, 404], 302),
        ([404, 401], 401),
        ([407, 401], 401),
        ([420, 404, 484], 420),
        ([408, 480], 480),
        ([408, 503], 408),
        ([408, 500], 408),
        ([500, 604, 603], 603),
        ([408, 430, 499], 499),
        *([[later, first], first] for first, later in pairwise((401, 407, 415, 420, 484, 400))),
    ],
)
def test_best_response_selection(statuses, chosen):
    assert statuses[best_response_index(statuses)] == chosen


@pytest.mark.parametrize(
    ("called_host", "contact_host", "is_rebound"),
    [
        (b"192.0.2.2", b"192.0.2.2:6000", True),
        (b"192.0.2.2:5060", b"192.0.2.2", False),
        (b"192.0.2.2:5070", b"192.0.2.2:6000", False),
        (b"192.0.2.2", b"192.0.2.3:6000", False),
    ],
)
def test_contact_with_other_port_is_still_reached_at_called_address(called_host, contact_host, is_rebound):
    contact = b"Contact: <sip:bob@%b>\r\n" % contact_host
    answer = parse(build_response(request(), 200, b"OK", b"b", contact))
    rebound = address_after_nat_rebinding(answer, target_for(b"sip:bob@" + called_host), address("192.0.2.2:5060"))
    assert rebound == (b"192.0.2.2:5060" if is_rebound else b"")


@pytest.mark.parametrize(("host", "expected"), [(9, b"203.0.113.8:40001"), (7, b"")])
def test_contact_with_registered_host_is_reached_at_nat_address(host, expected):
    """The phone's NAT has public addresses on both sides."""
    seen = address("203.0.113.8:40001")
    gateway = Gateway(GatewayEntry("nat", "sip:203.0.113.8:40001"), 0, keeps_request_uri=True)
    # a target reached at another address than its URI
    target = gateway.build_target(b"sip:bob@198.51.100.9", b"bob")
    contact = b"Contact: <sip:bob@198.51.100.%d:6000>\r\n" % host
    assert responder_nat_address(parse(build_response(request(), 200, b"OK", b"b", contact)), target, seen) == expected


@pytest.mark.parametrize(
    ("contact", "source", "path", "is_behind_nat"),
    [
        ("sip:bob@10.0.0.7:5060", "203.0.113.8:40001", "", True),
        ("sip:bob@10.0.0.7:5060", "203.0.113.8:40001", "<sip:203.0.113.8:40001;lr>", False),
        # only the response comes from another address
        ("sip:bob@198.51.100.9:5060", "", "", False),
    ],
)
def test_directly_connected_phone_behind_nat_is_reached_at_source(tmp_path, contact, source, path, is_behind_nat):
    seen, target = (address("203.0.113.8:40001"), register_target(world(tmp_path), contact, source, path))
    answer = parse(build_response(request(), 200, b"OK", b"b", f"Contact: <{contact}>\r\n".encode()))
    assert responder_nat_address(answer, target, seen) == seen.hostport_with_uri_params * is_behind_nat


def test_contact_with_public_ip_but_wrong_port_is_reached_at_source():
    seen, contact = address("203.0.113.8:40001"), b"sip:bob@203.0.113.8:5060"
    answer = parse(build_response(request(), 200, b"OK", b"b", b"Contact: <%b>\r\n" % contact))
    assert (
        responder_nat_address(answer, make_target_behind_nat(contact, seen.hostport_with_uri_params, b""), seen)
        == seen.hostport_with_uri_params
    )


def test_challenges_are_merged_only_into_401_or_407():
    lines = b"WWW-Authenticate: a\r\nWWW-Authenticate: b\r\nProxy-Authenticate: c\r\n"
    moved, one, other = (parse(build_response(request(), n, b"No", b"b", lines)) for n in (302, 401, 407))
    assert merge_challenge_headers(one, [moved, one, other]) == lines
    assert merge_challenge_headers(moved, [moved, one, other]) == b""


# -- Forking controlled by a policy ---------------------------------------------------------------

ON_REPLY_POLICY = """
@sipherd.on_reply
def on_reply(request, reply):
    reply.headers.add("X-Seen", str(reply.status))
"""


def kit_of(directory: Path, policy: str, more: str = "") -> PolicyKit:
    kit = with_policy(directory, policy, more, listeners=["192.0.2.100:5060", "192.0.2.100:5070"])
    for number in (2, 3):
        kit.register("sip:bob@example.com", f"sip:bob@192.0.2.{number}:5060")
    return kit


@pytest.mark.parametrize(
    ("policy", "more", "seen"),
    [
        ("request.relay(request.lookup())", "", None),
        ("request.relay(request.lookup())", ON_REPLY_POLICY, "407"),
        ("request.hide_topology(call_id=True); request.relay(request.lookup())", "", None),
        ("request.hide_topology(); request.relay(request.lookup())", ON_REPLY_POLICY, "407"),
    ],
)
def test_challenges_of_two_branches_are_merged_for_caller(tmp_path, policy, more, seen):
    kit = kit_of(tmp_path, policy, more)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.4:5060")
    trying, *invites = kit.request("INVITE", "sip:bob@example.com")
    for invite, status, realm in zip(invites, (407, 403, 407), ("one", "no", "two"), strict=True):
        headers = {"Proxy-Authenticate": f'Digest realm="{realm}"', "Record-Route": "<sip:inner;lr>"}
        last = kit.answer(invite, status, headers=headers)
    (response,) = [datagram for datagram in last if not datagram.message.is_request]
    challenges = sorted(response.message.named(b"Proxy-Authenticate"))
    assert challenges == [b'Digest realm="one"', b'Digest realm="two"']
    assert (response.header("X-Seen"), response.message.via_count) == (seen, 1)
    assert response.header("Call-ID") == trying.header("Call-ID")
    assert (b"sip:inner" in response.data) == ("hide" not in policy)


def test_2xx_crossing_policy_rejection_is_forwarded(tmp_path):
    """A callee has answered, so the caller must get the 2xx (RFC 3261 §16.7 step 5)."""
    kit = kit_of(tmp_path, "request.relay(request.lookup()[:1]); request.reply(480)")
    _, invite, rejection = kit.request("INVITE", "sip:bob@example.com", listener=1)
    assert rejection.message.status == 480
    (answer,) = kit.answer(invite, 299)
    assert (str(answer), answer.listener) == ("192.0.2.1:5060 299 Answer", 1)


def test_180_after_timeout_is_cancelled_and_not_forwarded(tmp_path):
    relays = "await request.relay(request.lookup()[{}:][:1], timeout=1)"
    kit = kit_of(tmp_path, f"{relays.format(0)}; {relays.format(1)}")
    late = kit.request("INVITE", "sip:bob@example.com")[-1]
    kit.advance(1.1)
    assert [datagram.message.method for datagram in kit.answer(late, 180)] == ["CANCEL"]


def test_each_attempt_at_each_address_is_a_new_transaction(tmp_path):
    """Each gets the full Max-Breadth, whether the previous address rejected or timed out."""
    names = {"gw.example.net": ["192.0.2.50:5060", "192.0.2.51:5060"]}
    kit = with_policy(tmp_path, "for _ in range(3): await request.relay()", names=names)
    tries = [kit.request("INVITE", "sip:1@gw.example.net")[-1], kit.advance(4.1)[-1]]
    for _ in range(4):
        tries.append(kit.answer(tries[-1], 503)[-1])
    assert len({attempt.message.branch for attempt in tries}) == 6
    assert {attempt.header("Max-Breadth") for attempt in tries} == {"60"}


def test_hidden_call_is_listed_by_both_call_ids_and_freed_before_timer_c(tmp_path):
    kit = kit_of(tmp_path, "request.hide_topology(call_id=True); request.relay(request.lookup()[:1])")
    sent = kit.request("INVITE", "sip:bob@example.com")
    calls = CallIdsOfDrainingWorker.create()
    TransactionCensus(kit.world.layer, calls)
    assert calls.used_slot_count == 2
    assert all(calls.contains_call(hash_call_id(datagram.message.call_id)) for datagram in sent)
    kit.answer(sent[-1], 200)
    kit.advance(33)
    assert kit.world.transaction_and_timer_counts() == (0, 0, 0)


@pytest.mark.parametrize(("final_step", "sent"), [([], 1), (["reply desk 200 MESSAGE"], 0)])
def test_message_tries_next_flow_unless_already_delivered(tmp_path, final_step, sent):
    flow = Flow(tmp_path)
    flow.run(["registered alice 192.0.2.1:5060", "registered desk 192.0.2.4:5060 user=bob"])
    for name, host in (("spare", 3), ("bob", 2)):
        flow.run([f"phone {name} 192.0.2.{host}:5060 user=bob", "wait 1", "show Max-Breadth"])
        flow.register(name, contact=FLOW.format(host, host))
    flow.run(["request alice MESSAGE sip:bob@example.com", *final_step])
    other = "spare <- MESSAGE sip:bob@192.0.2.3:5060 [vias 2, mf 69] | Max-Breadth: 30"
    assert flow.reply("bob", "430", "MESSAGE") == [other] * sent


def test_in_dialog_redirect_keeps_its_contact(tmp_path):
    kit = with_policy(tmp_path, "request.record_route()\nrequest.relay()")
    (answer,) = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 200)
    again, moved = kit.follow_up(answer, "INVITE")[-1], {"Contact": "<sip:bob@10.0.0.7>"}
    assert kit.answer(again, 302, headers=moved)[-1].header("Contact") == moved["Contact"]


@pytest.mark.parametrize("method", ["INVITE", "MESSAGE"])
def test_request_dropped_after_sleep_leaves_no_state(tmp_path, method):
    kit = kit_of(tmp_path, "await request.sleep(1); request.drop()")
    kit.request(method, "sip:bob@example.com")
    assert kit.world.transaction_and_timer_counts()[0] == 1
    assert kit.advance(1) == []
    assert kit.world.transaction_and_timer_counts()[0] == 0


def test_only_invite_branches_are_cancelled(tmp_path):
    """Non-INVITE requests are not cancelled, so other phones still get them (RFC 3261 §9.1)."""
    kit = kit_of(tmp_path, "request.relay(request.lookup())")
    slow, quick = kit.request("MESSAGE", "sip:bob@example.com")
    assert kit.answer(slow, 100) == []
    assert [datagram.line for datagram in kit.answer(quick, 200)] == ["200 Answer"]


@pytest.mark.parametrize("has_response", [True, False])
def test_cancelling_caller_gets_487_rather_than_earlier_486(tmp_path, has_response):
    kit = kit_of(tmp_path, "request.relay(request.lookup())")
    _, busy, ringing = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(busy, 486)
    kit.answer(ringing, 180)
    kit.hang_up()
    datagrams = kit.answer(ringing, 487) if has_response else kit.advance(32.1)
    assert datagrams[-1].line == ("487 Answer" if has_response else "487 Request Terminated")


def test_malformed_target_does_not_affect_other_branches(tmp_path):
    kit = kit_of(tmp_path, "request.relay([MALFORMED, *request.lookup()])")
    kit.world.script.namespace["MALFORMED"] = malformed_target(b"sip:a@b@c")
    assert len(called_hosts(kit.request("INVITE", "sip:bob@example.com"))) == 2


def test_maximum_number_of_targets_is_accepted(tmp_path):
    targets = f"[f'sip:{{n}}@192.0.2.2' for n in range({MAX_BRANCHES})]"
    kit = with_policy(tmp_path, f"request.relay({targets})")
    assert (len(called_hosts(kit.request("INVITE", "sip:all@example.com"))), kit.log) == (MAX_BRANCHES, [])


def test_restoring_to_header_adds_no_tag_to_untagged_response(tmp_path):
    kit = with_policy(tmp_path, "request.change_to(uri='sip:desk@example.com'); request.relay()")
    invite = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    (ringing,) = kit.world.deliver(build_response(invite.message, 180, b"Ringing", b""), invite.to)
    assert ringing.header("To") == "<sip:bob@192.0.2.2>"


TWO_USERS = "for user in ('bob', 'carol'): request.relay(request.lookup(f'sip:{user}@example.com'))"


def called_hosts(sent: list[Sent]) -> list[str]:
    return [datagram.line.partition("@")[2] for datagram in sent if datagram.line.startswith("INVITE")]


def test_two_concurrent_relays_keep_all_lower_q_targets(tmp_path):
    kit = kit_of(tmp_path, TWO_USERS)
    for user, number, q in (("bob", 4, "0.5"), ("carol", 5, "1"), ("carol", 6, "0.5")):
        kit.register(f"sip:{user}@example.com", f"sip:{user}@192.0.2.{number}:5060", q=q)
    contacts, sent = [], kit.request("INVITE", "sip:bob@example.com")
    while invites := [datagram for datagram in sent if datagram.line.startswith("INVITE")]:
        contacts += called_hosts(invites)
        sent = [output for invite in invites for output in kit.answer(invite, 486)]
    assert sorted(contact[8:9] for contact in contacts) == ["2", "3", "4", "5", "6"]
    assert contacts[2] == "192.0.2.5:5060", "the highest-q targets of both relays are called at once"


@pytest.mark.parametrize(("status", "reason"), [(200, 'SIP;cause=200;text="Call completed elsewhere"'), (302, None)])
def test_cancel_says_completed_elsewhere_only_if_policy_answered(tmp_path, status, reason):
    kit = kit_of(tmp_path, f"request.relay(request.lookup()[:1]); request.reply({status})")
    invite = kit.request("INVITE", "sip:bob@example.com")[1]
    (cancel,) = kit.answer(invite, 180)
    assert (cancel.message.method, cancel.header("Reason")) == ("CANCEL", reason)


def test_ring_on_applies_per_relay_call(tmp_path):
    first = "await request.relay(request.lookup()[:1], continue_on_6xx=True)"
    kit = kit_of(tmp_path, f"{first}; request.relay(request.lookup()[1:])")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.4:5060")
    declining, rings = kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 486)[1:]
    kit.answer(rings, 180)
    assert "CANCEL" in [datagram.message.method for datagram in kit.answer(declining, 603)]


def test_relay_to_empty_list_does_not_end_running_fork(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup()); request.relay([])")
    _, *invites = kit.request("INVITE", "sip:bob@example.com")
    assert [datagram.message.method for datagram in invites] == ["INVITE", "INVITE"]
    assert [datagram.line for datagram in kit.answer(invites[0], 180)] == ["180 Answer"]


@pytest.mark.parametrize(("status", "expected"), [(404, 404), (503, 500)])
def test_policy_gets_outcome_of_each_relay(tmp_path, status, expected):
    """The status is the one that the caller would get (RFC 3261 §16.7 step 6)."""
    lines = (
        "one = await request.relay(request.lookup()[:1])",
        "two = await request.relay(request.lookup()[1:])",
        "request.reply(299, f'{one.status} {two.status} {two.response.status}')",
    )
    kit = kit_of(tmp_path, "\n".join(lines))
    second = kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], status)[-1]
    assert kit.answer(second, 486)[-1].line == f"299 {expected} 486 486"


@pytest.mark.parametrize("status", [300, 302, 399])
def test_redirect_is_discarded_when_policy_relays_again(tmp_path, status):
    relays = "await request.relay(request.lookup()[{}:][:1])"
    kit = kit_of(tmp_path, f"{relays.format(0)}; {relays.format(1)}")
    second = kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], status)[-1]
    assert kit.answer(second, 486)[-1].line == "486 Answer"


def test_redirects_of_all_branches_are_discarded_on_next_relay(tmp_path):
    kit = kit_of(tmp_path, "for _ in range(2): await request.relay(request.lookup())")
    _, *invites = kit.request("INVITE", "sip:bob@example.com")
    again = [kit.answer(invite, 302) for invite in invites][-1][1:]
    assert [kit.answer(datagram, 486) for datagram in again][-1][-1].line == "486 Answer"


def test_outcome_is_best_response_of_concurrent_relays(tmp_path):
    lines = (
        "request.relay(request.lookup()[:1])",
        "outcome = await request.relay(request.lookup()[1:])",
        "request.reply(299, str(outcome.status))",
    )
    kit = kit_of(tmp_path, "\n".join(lines))
    _, first, second = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(first, 486)
    assert kit.answer(second, 500)[-1].line == "299 486"


def test_highest_q_targets_are_kept_when_over_branch_limit(tmp_path):
    desks = [f"192.0.2.{number + 50}:5060" for number in range(MAX_BRANCHES + 3)]
    users = f"[f'sip:{{n}}@example.com' for n in range({len(desks)})]"
    kit = with_policy(tmp_path, f"request.relay([one for user in {users} for one in request.lookup(user)])")
    for number, at in enumerate(desks):
        q = {14: "1", 0: "0.1", 4: "0.2", 8: "0.3"}.get(number, "0.5")
        kit.register(f"sip:{number}@example.com", f"sip:{number}@{at}", q=q)
    first = kit.request("INVITE", "sip:all@example.com")[-1]
    assert called_hosts([first]) == [desks[14]]
    _, *others = kit.answer(first, 480)
    assert {*desks} - {*called_hosts(others)} == {desks[number] for number in (0, 4, 8, 14)}
    assert [kit.answer(datagram, 480) for datagram in others][-1][-1].line == "480 Answer"
    fields = {"to": b"sip:all@example.com", "tried": MAX_BRANCHES, "left_out": 3}
    assert kit.log == [f"too many targets {fields}"]
    assert [len(group) for group in group_by_q([target_for(b"sip:a")] * (MAX_BRANCHES + 1))] == [MAX_BRANCHES]


@pytest.mark.parametrize("rings_after", [1e-9, 0.0005, 0.001, 0.0015, 0.5, 0.9995])
def test_timer_c_does_not_spin_just_before_expiry(tmp_path, rings_after):
    kit = kit_of(tmp_path, "request.relay(request.lookup()[:1])")
    ringing = kit.request("INVITE", "sip:bob@example.com")[-1]
    kit.advance(rings_after)
    kit.answer(ringing, 180)
    assert kit.advance(180.99) == []
    assert {datagram.line.split()[0] for datagram in kit.advance(1.02)} == {"CANCEL"}


def test_configured_timer_c_restarts_on_provisional_response(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup())")
    kit.world.worker.timer_c_s = 12.0
    ringing = kit.request("INVITE", "sip:bob@example.com")[-1]
    kit.advance(5)
    kit.answer(ringing, 180)
    cancelled = [{datagram.to for datagram in kit.advance(time) if "CANCEL" in datagram.line} for time in (11.9, 0.2)]
    assert cancelled == [set(), {ringing.to}]
    kit.request("INVITE", "sip:bob@example.com")
    assert "408" not in str(kit.advance(11.9))
    assert str(kit.advance(0.2)[-1]) == "192.0.2.1:5060 408 Request Timeout", "no response was received"
    ringing = kit.request("INVITE", "sip:bob@example.com")[-1]
    kit.advance(0.5)
    kit.answer(ringing, 180)
    sent = [{datagram.message.branch for datagram in kit.advance(time)} for time in (11.9, 1.1)]
    assert [ringing.message.branch in datagram for datagram in sent] == [False, True]


def test_dns_failover_uses_configured_timeout(tmp_path):
    kit = with_policy(tmp_path, "request.relay('sip:1@gw.example.net')")
    first, second = address("192.0.2.50:5060"), address("192.0.2.51:5060")
    kit.world.names, kit.world.worker.dns_failover_timeout_s = ({b"gw.example.net": (first, second)}, 1.7)
    kit.request("INVITE", "sip:1@example.com")
    assert [{datagram.to for datagram in kit.advance(time)} for time in (1.6, 0.2)] == [{first}, {second}]


@pytest.mark.parametrize(
    ("method", "final_step"),
    [("INVITE", "cancel alice"), ("INVITE", "reply desk 603"), ("MESSAGE", "reply desk 603 MESSAGE")],
)
@pytest.mark.parametrize(
    ("contacts", "next_step"),
    [
        (["<sip:bob@two.example.net>"], "wait 40"),
        (["<sip:bob@two.example.net>"], "reply bob 503 {}"),
        ([FLOW.format(3, 1), FLOW.format(2, 2)], "wait 40"),
        ([FLOW.format(3, 1), FLOW.format(2, 2)], "reply bob 430 {}"),
    ],
)
def test_no_other_address_or_flow_is_tried_after_cancel_or_6xx(tmp_path, contacts, next_step, method, final_step):
    flow = Flow(tmp_path)
    flow.run(["world names=two.example.net:192.0.2.2:5060+192.0.2.3:5060"])
    flow.run(["registered alice 192.0.2.1:5060", "registered desk 192.0.2.4:5060 user=bob"])
    flow.run(["phone bob 192.0.2.2:5060", "phone spare 192.0.2.3:5060 user=bob"])
    for contact in contacts:
        flow.register("spare" if "192.0.2.3" in contact else "bob", contact=contact)
        flow.wait("1")
    sent = flow.request("alice", method, "sip:bob@example.com")
    assert {line.split()[0] for line in sent if "Trying" not in line} == {"bob", "desk"}
    sent = flow.run([final_step, next_step.format(method), "wait 40"])
    assert not [line for line in sent if "spare" in line]
    assert flow.phones["alice"].received[-1].status == (603 if "603" in final_step else 487)


def test_message_is_not_sent_to_name_resolved_after_6xx(tmp_path):
    flow = Flow(tmp_path)
    flow.run(["world names=pc.example.net:192.0.2.2:5060 dns=waits", "phone bob 192.0.2.2:5060"])
    flow.run(["registered alice 192.0.2.1:5060", "registered desk 192.0.2.4:5060 user=bob"])
    flow.register("bob", contact="<sip:bob@pc.example.net>")
    flow.run(["request alice MESSAGE sip:bob@example.com"])
    assert flow.run(["reply desk 603 MESSAGE", "dns"]) == ["alice <- 603 Answer (MESSAGE)"]


def test_branch_ringing_after_its_timeout_gets_cancel_with_reason(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup(), response_timeout=2)")
    _, declining, late = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(declining, 603)
    assert kit.advance(2.1)[-1].line == "603 Answer"
    (cancel,) = kit.answer(late, 180)
    assert cancel.header("Reason") == 'SIP;cause=603;text="Decline"'


@pytest.mark.parametrize("timeout", [5, None])
def test_branch_started_after_6xx_does_not_inherit_its_reason(tmp_path, timeout):
    second_relay = f"request.relay('sip:box@192.0.2.9', timeout={timeout})"
    kit = kit_of(tmp_path, f"await request.relay(request.lookup()); {second_relay}")
    _, declining, rings = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(declining, 603)
    kit.answer(kit.answer(rings, 486)[-1], 180)
    assert {datagram.header("Reason") for datagram in kit.advance(182) if "CANCEL" in datagram.line} == {None}


def test_6xx_crossing_2xx_is_ignored(tmp_path):
    flow, statuses = ringing(tmp_path, ("1.0", "1.0", "1.0")), []
    flow.world.worker.send_to_anycast_peers = statuses.append
    flow.run(["reply bob 200", "reply bob2 603", "show Reason"])
    (cancel,) = flow.reply("bob3", "180")
    assert cancel.endswith('Reason: SIP;cause=200;text="Call completed elsewhere"')
    assert (len(statuses), flow.world.count("sipherd:internal_errors")) == (1, 0)


def test_reason_for_unusable_target_is_logged(tmp_path):
    kit = with_policy(tmp_path, "request.relay()")
    for uri in ("sips:1@192.0.2.2", "sip:1@gone.example.net", "sip:1@192.0.2.2"):
        last = kit.request("INVITE", uri)[-1]
    last.data = last.data.replace(b"Via: SIP/2.0/UDP 192.0.2.1:", b"Lost: ")
    assert kit.answer(last, 200)[-1].line == "502 Bad Gateway"
    assert [(event, *fields.values()) for _, event, fields in kit.world.log.events] == [
        ("target unusable", b"sips:1@192.0.2.2", "sips requires a TLS listener"),
        ("host name not resolved", "no such name"),
        ("response unusable", b"sip:1@192.0.2.2", "Via: the response is for us"),
    ]


def test_local_in_dialog_response_does_not_leak_hidden_call_id(tmp_path):
    kit = with_policy(tmp_path, "request.hide_topology(call_id=True)\nrequest.relay(timeout=1)")
    invite = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    kit.follow_up(kit.answer(invite, 200)[-1], "ACK")
    callee_sends(kit, invite, "INVITE", 1)
    datagram = kit.advance(1.1)[-1]
    assert (datagram.line, datagram.header("Call-ID")) == ("408 Request Timeout", invite.header("Call-ID"))


def test_408_from_callee_keeps_its_reason_phrase(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup()[:1])")
    invite = kit.request("INVITE", "sip:bob@example.com")[-1]
    assert kit.answer(invite, 408, "Nobody home")[-1].line == "408 Nobody home"


@pytest.mark.parametrize(("breadth", "phones"), [("3", 2), ("4", 4)])
def test_active_branches_count_against_max_breadth(tmp_path, breadth, phones):
    """RFC 5393 §5.3.3."""
    kit = kit_of(tmp_path, TWO_USERS)
    for number in (5, 6):
        kit.register("sip:carol@example.com", f"sip:carol@192.0.2.{number}:5060")
    sent = kit.request("INVITE", "sip:bob@example.com", headers={"Max-Breadth": breadth})
    assert len(called_hosts(sent)) == phones


def test_additional_branch_needs_remaining_max_breadth(tmp_path):
    kit = kit_of(tmp_path, "for phone in request.lookup(): request.relay([phone])")
    assert len(called_hosts(kit.request("INVITE", "sip:bob@example.com", headers={"Max-Breadth": "1"}))) == 1


def test_late_2xx_to_reinvite_is_forwarded_after_408(tmp_path: Path) -> None:
    """The 2xx is forwarded even after the request has timed out (RFC 3261 §16.7 step 5)."""
    kit = with_policy(tmp_path, "request.record_route()\nrequest.relay(timeout=4)")
    invite = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    (answer,) = kit.answer(invite, 200)
    kit.follow_up(answer, "ACK")
    again = kit.follow_up(answer, "INVITE")[-1]
    assert "408 Request Timeout" in [datagram.line for datagram in kit.advance(4.1)]
    assert [datagram.line for datagram in kit.answer(again, 200)] == ["200 Answer"]


def test_relay_timeout_may_exceed_default_ring_time(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup()[:1], timeout=9)")
    kit.world.worker.invite_timeout_s = 3
    kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 180)
    assert (kit.advance(8.9), kit.advance(0.2)[-1].line) == ([], "408 Request Timeout")


def test_policy_that_relays_endlessly_is_stopped(tmp_path):
    kit = with_policy(tmp_path, "for _ in range(999): await request.relay([])")
    kit.request("INVITE", "sip:bob@example.com")
    assert kit.count("sipherd:policy_errors") == 1


def test_response_is_forwarded_if_on_reply_raises_system_exit(tmp_path):
    kit = kit_of(tmp_path, "request.relay()", "@sipherd.on_reply\ndef on_reply(request, reply): raise SystemExit")
    assert kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 180)[-1].line == "180 Answer"


def test_send_request_gets_distinct_branch_per_incoming_request(tmp_path):
    kit = with_policy(tmp_path, "await request.send_request('OPTIONS', 'sip:192.0.2.8')")
    changes = (b"", b""), (b"CSeq: 1", b"CSeq: 2"), (b"tag=a", b"tag=b")
    vias = [(f"192.0.2.1;branch=z9hG4bK{number}",) for number in range(3)]
    datagrams = [request("MESSAGE", vias=v).data.replace(*c) for v, c in zip(vias, changes, strict=True)]
    assert len({kit.receive(datagram)[-1].message.branch for datagram in datagrams}) == 3


def test_call_leaves_profile_if_policy_fails_before_relay(tmp_path):
    policy = "request.join_profile('caller', 'alice'); raise KeyError"
    kit = with_policy(tmp_path, policy, profiles=["caller"])
    assert kit.request("INVITE", "sip:bob@example.com")[-1].message.status == 500
    assert server_of(kit.world).profile_size("caller") == 0


@pytest.mark.parametrize(
    ("statement", "status", "code"),
    [
        ("pass", 486, 486),
        ("pass", 200, 200),
        ("await outcome", 486, 486),
        ("await outcome; request.reply(404)", 486, 404),
        ("await outcome; request.drop()", 486, 500),
        ("await outcome; raise KeyError", 486, 500),
        ("await outcome; raise BadMessage('Bad URI')", 486, 400),
        ("await request.sleep(9)", 486, 487),
    ],
)
def test_call_joining_profile_after_relay_leaves_it_again(tmp_path, statement, status, code):
    """The INVITE was forwarded without Record-Route, so the proxy will see no BYE."""
    policy = f"outcome = request.relay(); request.join_profile('caller', 'alice'); {statement}"
    kit = with_policy(tmp_path, policy, "from proxy.errors import BadMessage", profiles=["caller"])
    invite = kit.request("INVITE", "sip:bob@192.0.2.2")[-1]
    assert server_of(kit.world).profile_size("caller") == 1
    kit.answer(invite, status), kit.hang_up()
    assert server_of(kit.world).profile_size("caller") == 0
    ((key, _),) = kit.world.dialog_table.scan(0, 99)[0]
    assert kit.world.worker.dialog_tracker.get_dialog(key).record().end_code == code


def test_200_to_update_refreshes_remote_target(tmp_path):
    kit = with_policy(tmp_path, "request.record_route()\nrequest.relay()", profiles=[])
    (answer,) = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 200)
    kit.answer(kit.follow_up(answer, "UPDATE")[-1], 200, headers={"Contact": "<sip:new@192.0.2.2>"})
    ((key, _),) = kit.world.dialog_table.scan(0, 99)[0]
    assert kit.world.worker.dialog_tracker.get_dialog(key).record().callees[0].contact == b"sip:new@192.0.2.2"


TWO_ADDRESSES = {"gw.example.net": ["192.0.2.50:5060", "192.0.2.51:5060"]}


@pytest.mark.parametrize("status", [500, 502, 504, 603])
def test_only_503_fails_over_to_next_address(tmp_path, status):
    """RFC 3263 §4.3."""
    kit = with_policy(tmp_path, "request.relay()", names=TWO_ADDRESSES)
    (first,) = kit.request("MESSAGE", "sip:1@gw.example.net")
    assert [datagram.line for datagram in kit.answer(first, status)] == [f"{status} Answer"]


def test_last_address_gets_full_timeout_after_late_503(tmp_path):
    kit = with_policy(tmp_path, "request.relay()", names=TWO_ADDRESSES)
    first = kit.request("INVITE", "sip:1@gw.example.net")[-1]
    kit.advance(3.9)
    last = kit.answer(first, 503)[-1]
    assert {datagram.to for datagram in kit.advance(31)} == {last.to}
    assert [datagram.line for datagram in kit.answer(last, 180)] == ["180 Answer"]


def test_no_dns_failover_after_relay_timeout(tmp_path):
    policy = "await request.relay(timeout=1); await request.sleep(9)"
    kit = with_policy(tmp_path, policy, names=TWO_ADDRESSES)
    (first,) = kit.request("MESSAGE", "sip:1@gw.example.net")
    kit.advance(1.1)
    assert kit.answer(first, 503) == []


def test_timeout_of_failed_relay_does_not_end_next_relay(tmp_path):
    lines = "await request.relay(timeout=5)", "outcome = await request.relay()"
    kit = with_policy(tmp_path, "\n".join([*lines, "request.log(str(outcome.status))"]))
    second = kit.answer(kit.request("INVITE", "sip:bob@192.0.2.2")[-1], 486)[-1]
    kit.answer(second, 180)
    assert kit.advance(6) == []
    kit.answer(second, 202)
    assert [line.split()[0] for line in kit.log] == ["202"]


def test_q_groups_share_max_breadth_of_spiralled_request(tmp_path):
    kit = kit_of(tmp_path, "request.relay(request.lookup())")
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.4:5060", q="0.5")
    vias = [f"192.0.2.{host};branch=z9hG4bK{host}" for host in (1, 100, 9)]
    _, *invites = kit.receive(request(uri="sip:bob@example.com", vias=(*vias,)).data)
    assert [invite.header("Max-Breadth") for invite in invites] == ["15", "15"]


@pytest.mark.parametrize(("method", "status"), [("INVITE", 408), ("MESSAGE", 100)])
def test_local_responses_of_fork_include_received_and_rport(tmp_path, method, status):
    """RFC 3581 §4."""
    kit = with_policy(tmp_path, "request.relay(timeout=6)")
    kit.receive(request(method, vias=("10.0.0.7;branch=z9hG4bKa;rport",)).data)
    (response,) = [datagram for datagram in kit.advance(6.1) if datagram.message.status == status]
    assert (response.message.via.received, response.message.via.rport) == (b"192.0.2.1", 5060)


def test_on_reply_can_change_response_headers(tmp_path):
    handler = """
    @sipherd.on_reply
    def on_reply(request, reply):
        reply.headers["Server"] = f"{reply.method} {len(reply.headers.get_all('X-Inner'))}"
        del reply.headers["X-Inner"]
    """
    kit = with_policy(tmp_path, "request.relay()", handler)
    (sent,) = kit.request("MESSAGE", "sip:bob@192.0.2.2")
    (answer,) = kit.answer(sent, 200, headers={"Server": "pbx", "X-Inner": "1", "x-inner": "2"})
    assert (answer.message.named(b"Server"), answer.header("X-Inner")) == ([b"MESSAGE 2"], None)


def test_failure_stays_topology_hidden_if_other_branch_corrupts_via(tmp_path):
    kit = kit_of(tmp_path, "request.hide_topology(); request.relay(request.lookup())")
    _, busy, corrupting = kit.request("INVITE", "sip:bob@example.com")
    kit.answer(busy, 486, headers={"Record-Route": "<sip:inner;lr>"})
    corrupting.data = corrupting.data.replace(b";th=", b";lost=", 1)
    response = kit.answer(corrupting, 486)[-1]
    assert (response.line, b"sip:inner" in response.data) == ("486 Answer", False)


@pytest.mark.parametrize(("last", "expected"), [(487, "487 Answer"), (600, "600 Answer")])
def test_all_branches_are_cancelled_and_last_may_set_final_response(tmp_path, last, expected):
    kit = kit_of(tmp_path, "request.relay(request.lookup())")
    for host in (4, 5, 6):
        kit.register("sip:bob@example.com", f"sip:bob@192.0.2.{host}:5060")
    _, *others, final = kit.request("INVITE", "sip:bob@example.com")
    for datagram in (*others, final):
        kit.answer(datagram, 180)
    sent = kit.hang_up() if last == 487 else kit.answer(final, last)
    reasons = [datagram.header("Reason") for datagram in sent if datagram.line.startswith("CANCEL")]
    assert reasons == ([None] * 5 if last == 487 else ['SIP;cause=600;text="Busy Everywhere"'] * 4)
    sent = [output for datagram in others for output in kit.answer(datagram, 486)] + kit.answer(final, last)
    assert [datagram.line for datagram in sent if datagram.to != final.to][-1] == expected


def test_outcome_is_best_response_of_last_relay(tmp_path):
    lines = "for _ in range(2): outcome = await request.relay(request.lookup())"
    kit = kit_of(tmp_path, f"{lines}\nrequest.reply(299, str(outcome.status))")
    _, *invites = kit.request("INVITE", "sip:bob@example.com")
    datagram, other = [kit.answer(invite, 404) for invite in invites][-1][1:]
    kit.answer(datagram, 500)
    assert kit.answer(other, 486)[-1].line == "299 486"
