"""Tests for SUBSCRIBE handling: which are served locally, authorization and limits."""

from __future__ import annotations

import pytest

from proxy.shm.named_values import encode_pairs
from proxy.subscriptions import notifier
from sipherd.testing.fake_users import FakeUsers
from sipherd.testing.kit_services import enable_authentication
from sipherd.testing.policy_kit import credentials
from tests.support.calls.flow import Flow
from tests.support.calls.world import address
from tests.support.features.blf_calls import answer, ring, subscribe_with_password
from tests.support.features.blf_harness import DeskPhone, Harness
from workers.settings.sections import Config


@pytest.fixture
def harness(tmp_path) -> Harness:
    return Harness(tmp_path, "101", "102", "103")


@pytest.mark.parametrize(
    ("uri", "lines", "status"),
    [
        ("sip:102@example.com", "Event: dialog", 200),
        ("sip:1@example.com", "Event: presence", 200),
        ("sip:102@example.com", "Event: message-summary", 489),
        ("sip:example.com", "Event: dialog", 489),  # no user part
        ("sip:102@example.com", "Event: dialog|Route: <sip:192.0.2.66;lr>", 403),
        ("sip:102@192.0.2.66", "Event: dialog", 0),  # a foreign user: the request is forwarded
    ],
)
def test_only_subscribe_for_local_user_is_served(harness, uri, lines, status):
    phone = harness.phones["101"]
    responses = harness.send(phone, phone.request("SUBSCRIBE", uri, headers=lines))
    assert [response.status for response in responses] == ([status] if status else [])


def test_subscribe_in_call_dialog_is_forwarded(tmp_path):
    """This applies even if the other party's Contact uses the local domain."""
    harness = Harness(tmp_path, "101", "102", names={b"example.com": (address("192.0.2.2:5060"),)})
    caller, callee = harness.phones.values()
    harness.send(caller, caller.request("INVITE", "sip:102@example.com"))
    harness.send(callee, callee.reply(200, "INVITE", contact="sip:102@example.com"))
    harness.send(caller, caller.ack(caller.final_response()))
    harness.send(caller, caller.in_dialog("SUBSCRIBE", headers="Event: dialog"))
    assert callee.received[-1].method == "SUBSCRIBE"


def test_watchers_with_same_private_contact_do_not_replace_each_other(harness):
    """Each phone is behind its own NAT router, at the common address 192.168.1.2."""
    home_phone = harness.phones["home"] = DeskPhone("101", "198.51.100.9:5060")
    for name in ("101", "home"):
        private = {"contact": "sip:101@192.168.1.2:5060", "call_id": name}
        assert harness.subscribe(name, "102", **private).status == 200
    harness.advance(1)
    assert (len(harness.phones["101"].notified), len(home_phone.notified)) == (1, 1)
    assert harness.subscribe("101", "102").status == 200, "the first subscription still exists"


def test_notify_is_sent_from_listener_of_subscribe(tmp_path):
    listeners = ("192.0.2.100:5060", "192.0.2.100:5070")
    harness = Harness(tmp_path, "101", "102", listeners=listeners)
    phone = harness.phones["101"]
    subscribe = phone.request("SUBSCRIBE", "sip:102@example.com", headers="Event: dialog")
    (response,) = harness.world.deliver(subscribe, phone.at, 1)
    assert response.header("Contact") == "<sip:102@192.0.2.100:5070>"
    harness.advance(1)
    assert [message.via.port for message in phone.notified] == [5070]
    assert harness.world.count("sipherd:notifies") == 1


@pytest.mark.parametrize("watcher", ["eve@x.example", "anonymous@anonymous.invalid", "101@192.0.2.100:9"])
def test_watcher_from_other_domain_gets_403(harness, watcher):
    """A From with the server's address but another port also fails: it is never challenged."""
    assert harness.subscribe("101", "102", **{"from": f"<sip:{watcher}>;tag=1"}).status == 403


@pytest.mark.parametrize(
    ("requested", "seconds"),
    [("00060", b"60"), ("3601", b"3600"), ("soon", b"3600"), ("0", b"0"), ("9" * 5_000, b"3600")],
    ids=lambda value: value[:5],
)
def test_subscription_expires_is_capped_or_defaulted(harness, requested, seconds):
    assert harness.subscribe("101", "102", expires=requested).named(b"Expires") == [seconds]


def test_retransmitted_or_late_subscribe_changes_nothing(harness):
    phone, subscriptions = harness.phones["101"], harness.world.worker.dialog_tracker.subscriptions
    started_at = harness.world.worker.wall
    for expires in (60, 100, 0):
        harness.subscribe("101", "102", expires=expires), harness.world.wait(5)
    harness.world.start_worker()
    for sent in phone.history[-2:]:
        assert harness.send(phone, sent)[-1].status == 200
    (watcher,) = subscriptions.list_subscriptions(b"102@example.com")
    assert (watcher.allowed_methods_mask, watcher.expires_at) == (started_at, started_at + 10)


def test_restarted_phone_with_new_nat_port_replaces_its_subscription(harness):
    for port in (4_000, 4_001):
        harness.phones["home"] = DeskPhone("101", f"198.51.100.9:{port}")
        harness.subscribe("home", "102", contact="sip:101@192.168.1.2", call_id=f"w{port}")
    watchers = harness.world.worker.dialog_tracker.subscriptions.list_subscriptions(b"102@example.com")
    assert [watcher.call_id for watcher in watchers if not watcher.is_unresponsive] == [b"w4001"]


def test_watched_domain_comes_from_to_or_else_request_uri(tmp_path):
    harness = Harness(tmp_path, "101", domains=(b"one.example", b"example.com"), use_domain=True)
    phone = harness.phones["101"]
    assert [harness.subscribe("101", "102").status for _ in range(2)] == [200, 200]
    options = {"to": "<sip:103@elsewhere.example>", "headers": "Event: dialog"}
    harness.send(phone, phone.request("SUBSCRIBE", "sip:103@example.com", **options))
    assert len(harness.world.worker.dialog_tracker.subscriptions.list_subscriptions(b"103@example.com")) == 1
    # the server's address stands for the first domain
    options["from"] = "<sip:101@one.example>;tag=1"
    harness.send(phone, phone.request("SUBSCRIBE", "sip:103@192.0.2.100", **options))
    assert len(harness.world.worker.dialog_tracker.subscriptions.list_subscriptions(b"103@one.example")) == 1


def test_watcher_over_subscription_limit_gets_503(harness):
    assert harness.subscribe("101", "102").status == 200
    harness.notify_sender.set_watchers_at_subscription_limit(encode_pairs([(b"", b"101@example.com")]))
    response = harness.subscribe("101", "103")
    assert (response.status, response.named(b"Retry-After")) == (503, [b"60"])
    assert harness.subscribe("101", "102").status == 200, "existing subscriptions can still be refreshed"
    assert harness.subscribe("103", "102").status == 200
    assert harness.world.count("sipherd:subscriptions_refused") == 1
    (logged,) = [each for _, event, each in harness.world.log.events if "rejected" in event]
    assert str(logged.pop("reason")) == "the subscriber has reached the limit of 1000 subscriptions"
    harness.notify_sender.set_watchers_at_subscription_limit(encode_pairs([]))
    assert harness.subscribe("101", "103").status == 200, "the watcher is below the limit again"
    expected = {"watcher": b"sip:101@example.com", "source": b"192.0.2.1"}
    assert logged == {"watched": b"103@example.com", **expected}


def test_notify_uses_current_connection_of_phone(tmp_path):
    harness = Harness(tmp_path, "101", "102", streams=("tcp:192.0.2.100:5060",))
    flow, phone = Flow(tmp_path), harness.phones["101"]
    flow._world, flow.phones = harness.world, harness.phones
    flow.run(["connect 101", 'request 101 SUBSCRIBE sip:102@example.com headers="Event: dialog"'])
    flow.run(["connect 101", "register 101"])
    harness.advance(1)
    assert phone.blf_states == {"102": "terminated"}
    (watcher,) = harness.world.worker.dialog_tracker.subscriptions.list_subscriptions(b"102@example.com")
    assert watcher.socket == b"192.0.2.100:5060;transport=tcp"


def test_subscribe_gets_503_while_lock_is_busy(harness):
    table = harness.world.subscription_table
    hash32 = table.hash_key(b"102@example.com")
    table.lock_stripe(hash32 & table.lock_stripe_mask)
    response = harness.subscribe("101", "102")
    table.arena.unlock(table.stripe_lock_offset(hash32))
    assert (response.status, response.named(b"Retry-After")) == (503, [b"60"])


def test_notifier_iteration_does_limited_work(harness, monkeypatch):
    """The notifier must keep its heartbeat and read changes, however many NOTIFYs are due."""
    monkeypatch.setattr(notifier, "MAX_USERS_CHECKED_PER_TICK", 1)
    monkeypatch.setattr(notifier, "MAX_CALL_LIVENESS_CHECKS_PER_TICK", 1)
    watcher = harness.phones["101"]
    for user in ("102", "103"):
        harness.subscribe("101", user), ring(harness, "101", user, 0), answer(harness, "101", user)
    for user in ("102", "103"):
        harness.subscribe("101", user)
    harness.world.wait(2), harness.notifier.schedule_liveness_check_of_calls()
    notify_count = len(watcher.notified)
    for number in (1, 2):
        harness.advance()
        notifies = [
            message
            for user in ("102", "103")
            for message in harness.phones[user].received
            if message.method == "OPTIONS"
        ]
        assert (len(watcher.notified) - notify_count, len(notifies)) == (number, number)


def test_refresh_keeps_to_tag_and_route_set(harness):
    """A new initial SUBSCRIBE with the same identifiers brings its own tag and route set."""
    phone, subscriptions = harness.phones["101"], harness.world.worker.dialog_tracker.subscriptions
    names = {"call_id": "blf1", "from": "<sip:101@example.com>;tag=1"}
    for route in ("<sip:192.0.2.1;lr>", "<sip:192.0.2.7;lr>"):
        phone.subscriptions.clear()
        first = harness.subscribe("101", "102", headers=f"Record-Route: {route}", **names)
        again = [harness.subscribe("101", "102") for _ in range(2)]
        assert [(response.status, response.to_tag) for response in again] == [(200, first.to_tag)] * 2
        (watcher,) = subscriptions.list_subscriptions(b"102@example.com")
        assert (watcher.path, watcher.is_unresponsive) == (route.encode(), False)


def test_notify_uses_event_id_and_to_uri_of_subscribe(harness):
    """A proxy has rewritten the Request-URI to the user behind that To URI (RFC 6665 §8.2.1)."""
    response = harness.subscribe("101", "102", event="presence;id=7", to="<sip:boss@example.com>")
    assert response.named(b"Contact") == [b"<sip:102@192.0.2.100:5060>"]
    harness.advance(1)
    notify = harness.phones["101"].last("NOTIFY")
    assert (notify.named(b"Event"), notify.from_uri) == ([b"presence;id=7"], b"sip:boss@example.com")


def test_registered_user_unknown_to_database_can_be_watched(harness, tmp_path):
    """While the database does not respond, every user is assumed to exist."""

    class Failing(FakeUsers):
        def ask(self, kind, fields, pending) -> None:
            if fields[0] != b"104":
                super().ask(kind, fields, pending)

    enable_authentication(harness.world, Failing({"101": "secret"}), Config(), tmp_path)
    assert subscribe_with_password(harness, "102") == 200
    assert harness.subscribe("101", "102").status == 200, "a refresh needs no password"
    harness.world.wait(3_601)
    assert subscribe_with_password(harness, "103") == 404
    phone, uri = harness.phones["101"], "sip:104@example.com"
    line = credentials(harness.subscribe("101", "104"), "SUBSCRIBE", uri, "101", "secret")
    harness.send(phone, phone.request("SUBSCRIBE", uri, headers=f"Event: dialog|{line}"))
    harness.deliver(harness.world.wait(20))
    assert [message.status for message in phone.received if message.to_uri == uri.encode()][-1] == 200
