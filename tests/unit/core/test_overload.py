"""Tests for overload control: which requests get 503, are dropped, or are unaffected."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.overload import classify_for_load_shedding, retry_after_header
from proxy.limits.overload import (
    REQUEST_KIND_ESTABLISHED_CALL,
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_NEW_REGISTER,
    REQUEST_KIND_OPTIONS,
    REQUEST_KIND_OTHER,
    REQUEST_KIND_REGISTER_REFRESH,
    OverloadRules,
)
from proxy.sip.message import parse
from tests.support.calls.bench import overload
from tests.support.calls.world import World, address
from tests.support.features.digest_auth import PHONE, AuthWorld, Phone

ALICE = address("192.0.2.1:5060")
BOB = address("192.0.2.2:5060")


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path, listeners=("192.0.2.100:5060", "192.0.2.100:5070"))


@pytest.fixture
def alice() -> ScriptedPhone:
    return ScriptedPhone("alice", ALICE)


@pytest.fixture
def bob() -> ScriptedPhone:
    return ScriptedPhone("bob", BOB)


def end_overload(world: World) -> None:
    world.worker.load_shedder.is_shedding = False


def lines(world: World, phone: ScriptedPhone, data: bytes) -> list[str]:
    return [datagram.line for datagram in world.deliver(data, phone.at)]


def test_new_request_gets_503_with_random_retry_after(world, alice):
    overload(world)
    seen = set()
    for _ in range(20):
        [response] = world.deliver(alice.request("OPTIONS", "sip:example.com"), ALICE, 1)
        assert response.line == "503 Service Unavailable"
        assert (response.to, response.listener) == (ALICE, 1)
        seen.add(int(response.header("Retry-After") or ""))
    assert 10 <= min(seen) < max(seen) <= 20
    times = {retry_after_header(world.worker.load_shedder, random_value) for random_value in range(99)}
    assert times == {b"Retry-After: %d\r\n" % seconds for seconds in range(10, 21)}
    assert world.count("sipherd:shed_options") == world.count("sipherd:shed_answered") == 20
    assert world.transaction_and_timer_counts() == (0, 0, 0)


def test_light_overload_sheds_only_some_requests(world, alice):
    shedder = world.worker.load_shedder
    shedder.apply_settings(OverloadRules(target_queue_delay_s=0.0))
    shedder.shed_fraction = 0.5
    shedder.decide_admission(REQUEST_KIND_OPTIONS, 0xFFFFFFFF)
    shedder.observe_queue_delay(0.0, 0.0, world.now)
    requests = (alice.request("OPTIONS", "sip:example.com") for _ in range(40))
    status_lines = {line for data in requests for line in lines(world, alice, data)}
    assert status_lines == {"200 OK", "503 Service Unavailable"}


def test_shed_requests_are_counted_per_kind(world, alice):
    world.deliver(alice.register(), ALICE)
    overload(world)
    bob = ScriptedPhone("bob", BOB)
    for data in (
        alice.register(),
        bob.register(),
        bob.request("INVITE", "sip:alice@example.com"),
        bob.request("MESSAGE", "sip:alice@example.com"),
        bob.request("OPTIONS", "sip:example.com"),
    ):
        [response] = world.deliver(data, ALICE)
        assert response.line.startswith("503")
    for name in ("refreshes", "registers", "invites", "others", "options"):
        assert world.count(f"sipherd:shed_{name}") == 1


def test_call_in_progress_is_unaffected_by_overload(world, alice, bob):
    world.deliver(bob.register(), BOB)
    invite = alice.request("INVITE", "sip:bob@example.com")
    trying, forwarded = world.deliver(invite, ALICE)
    overload(world)
    assert lines(world, alice, invite) == [trying.line]  # a retransmission is not a new request
    bob.received.append(forwarded.message)
    [ringing] = world.deliver(bob.reply(180, "INVITE"), BOB)
    assert ringing.line.startswith("180")
    [answered] = world.deliver(bob.reply(200, "INVITE"), BOB)
    assert answered.line.startswith("200")
    [ack] = world.deliver(alice.ack(answered.message), ALICE)
    assert ack.line.startswith("ACK")
    [bye] = world.deliver(alice.in_dialog("BYE"), ALICE)
    assert bye.line.startswith("BYE")
    assert world.count("sipherd:shed_answered") == 0


def test_cancel_is_not_shed(world, alice, bob):
    world.deliver(bob.register(), BOB)
    world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE)
    overload(world)
    assert "200 OK" in lines(world, alice, alice.cancel())


def test_registration_refresh_has_priority_over_new_requests(world, alice, bob):
    world.deliver(alice.register(), ALICE)
    overload(world, refreshes=False)
    assert lines(world, alice, alice.register()) == ["200 OK"]
    for_bob = bob.register().replace(b"From: <sip:bob", b"From: <sip:alice")
    assert lines(world, bob, for_bob) == ["503 Service Unavailable"]
    assert lines(world, bob, bob.request("INVITE", "sip:alice@example.com"))[0].startswith("503")


def test_request_queued_too_long_is_dropped(world, alice):
    shedder = world.worker.load_shedder
    shedder.is_shedding = True
    shedder.drop_if_received_before_ns = shedder.shed_if_received_before_ns = 5_000
    data = alice.request("OPTIONS", "sip:example.com")
    world.core.receive_batch([(0, ALICE.sockaddr, 4_999, data), (0, ALICE.sockaddr, 5_000, data)])
    assert [datagram.line for datagram in world.collect_sent_messages()] == ["200 OK"]
    assert world.count("sipherd:shed_late") == 1
    world.core.receive_batch([(0, ALICE.sockaddr, 0, data)])  # no arrival timestamp
    assert len(world.collect_sent_messages()) == 1


def test_requests_are_accepted_again_after_overload(world, alice):
    overload(world)
    assert lines(world, alice, alice.register()) == ["503 Service Unavailable"]
    end_overload(world)
    assert lines(world, alice, alice.register()) == ["200 OK"]


@pytest.mark.parametrize(
    ("method", "kind"),
    [
        ("INVITE", REQUEST_KIND_NEW_INVITE),
        ("OPTIONS", REQUEST_KIND_OPTIONS),
        ("MESSAGE", REQUEST_KIND_OTHER),
        ("SUBSCRIBE", REQUEST_KIND_OTHER),
        ("PUBLISH", REQUEST_KIND_OTHER),
        ("NOTIFY", REQUEST_KIND_OTHER),
        ("FOO", REQUEST_KIND_OTHER),
        ("BYE", REQUEST_KIND_ESTABLISHED_CALL),
        ("PRACK", REQUEST_KIND_ESTABLISHED_CALL),
        ("UPDATE", REQUEST_KIND_ESTABLISHED_CALL),
        ("REGISTER", REQUEST_KIND_NEW_REGISTER),
    ],
)
def test_request_classification(world, alice, method, kind):
    new = parse(alice.request(method, "sip:example.com"))
    assert classify_for_load_shedding(world.worker, new, ALICE) == kind
    in_dialog = parse(alice.request(method, "sip:example.com", to="<sip:b@example.com>;tag=x"))
    # a REGISTER is never in a dialog
    expected = REQUEST_KIND_NEW_REGISTER if method == "REGISTER" else REQUEST_KIND_ESTABLISHED_CALL
    assert classify_for_load_shedding(world.worker, in_dialog, ALICE) == expected


def test_register_with_valid_nonce_has_refresh_priority(tmp_path):
    node = AuthWorld(tmp_path)
    phone = Phone(node, b"alice", b"wonderland")
    challenge = phone.request_challenges()[0]
    authorization = phone.authorization(challenge)

    def kind(headers: bytes) -> int:
        return classify_for_load_shedding(node.worker, parse(phone.build_request(b"REGISTER", headers)), PHONE)

    assert kind(b"") == REQUEST_KIND_NEW_REGISTER
    assert kind(authorization) == REQUEST_KIND_REGISTER_REFRESH
    assert kind(authorization.replace(challenge.nonce, b"0" * len(challenge.nonce))) == REQUEST_KIND_NEW_REGISTER
    assert kind(b"Authorization: Digest nonsense\r\n") == REQUEST_KIND_NEW_REGISTER
    node.wait(301)
    assert kind(authorization) == REQUEST_KIND_NEW_REGISTER, "the nonce has expired"


def test_shedding_decision_depends_on_salt(world, alice):
    """Otherwise an attacker who knows the code could craft requests that are never shed."""
    overload(world)
    requests, decisions = [alice.request("OPTIONS", "sip:example.com") for _ in range(8)], []
    for salt in (1, 2):
        world.worker.load_shedder.hash_salt = salt
        decisions.append([world.deliver(request, ALICE)[0].header("Retry-After") for request in requests])
    assert decisions[0] != decisions[1]


def test_503_is_sent_from_receiving_listener(world, alice):
    overload(world)
    (response,) = world.deliver(alice.request("INVITE", "sip:bob@example.com"), ALICE, 1)
    assert (response.message.status, response.listener) == (503, 1)
