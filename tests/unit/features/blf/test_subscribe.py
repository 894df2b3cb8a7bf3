"""Tests for SUBSCRIBE handling: which are served locally, authorization and limits."""

from __future__ import annotations

import pytest

from proxy.features.blf.subscribe import is_same_tenant
from proxy.shm.named_values import encode_pairs
from proxy.sip.uri import parse_uri
from proxy.subscriptions import notifier
from tests.support.calls.flow import Flow
from tests.support.calls.world import World, address
from tests.support.features.blf_calls import answer, ring, subscribe_with_password
from tests.support.features.office import DeskPhone, Office
from workers.settings.sections import Config
from workers.testing.policy_kit import FakeUsers, credentials, enable_authentication


@pytest.fixture
def office(tmp_path) -> Office:
    return Office(tmp_path, "101", "102", "103")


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
def test_only_subscribe_for_local_user_is_served(office, uri, lines, status):
    phone = office.phones["101"]
    answers = office.send(phone, phone.request("SUBSCRIBE", uri, headers=lines))
    assert [each.status for each in answers] == ([status] if status else [])


def test_subscribe_in_call_dialog_is_forwarded(tmp_path):
    """This applies even if the other party's Contact uses the local domain."""
    office = Office(tmp_path, "101", "102", names={b"example.com": (address("192.0.2.2:5060"),)})
    caller, callee = office.phones.values()
    office.send(caller, caller.request("INVITE", "sip:102@example.com"))
    office.send(callee, callee.reply(200, "INVITE", contact="sip:102@example.com"))
    office.send(caller, caller.ack(caller.final_response()))
    office.send(caller, caller.in_dialog("SUBSCRIBE", headers="Event: dialog"))
    assert callee.received[-1].method == "SUBSCRIBE"


def test_watchers_with_same_private_contact_do_not_replace_each_other(office):
    """Each phone is behind its own NAT router, at the common address 192.168.1.2."""
    home = office.phones["home"] = DeskPhone("101", "198.51.100.9:5060")
    for name in ("101", "home"):
        private = {"contact": "sip:101@192.168.1.2:5060", "call_id": name}
        assert office.subscribe(name, "102", **private).status == 200
    office.turn(1)
    assert (len(office.phones["101"].notified), len(home.notified)) == (1, 1)
    assert office.subscribe("101", "102").status == 200, "it is still known"


def test_notify_is_sent_from_listener_of_subscribe(tmp_path):
    listeners = ("192.0.2.100:5060", "192.0.2.100:5070")
    office = Office(tmp_path, "101", "102", listeners=listeners)
    phone = office.phones["101"]
    subscribe = phone.request("SUBSCRIBE", "sip:102@example.com", headers="Event: dialog")
    (taken,) = office.world.deliver(subscribe, phone.at, 1)
    assert taken.header("Contact") == "<sip:102@192.0.2.100:5070>"
    office.turn(1)
    assert [each.via.port for each in phone.notified] == [5070]
    assert office.world.count("sipherd:notifies") == 1


@pytest.mark.parametrize(
    "who", ["eve@x.example", "anonymous@anonymous.invalid", "101@192.0.2.100:9"]
)
def test_watcher_from_other_domain_gets_403(office, who):
    """A From with the server's address but another port also fails: it is never challenged."""
    assert office.subscribe("101", "102", **{"from": f"<sip:{who}>;tag=1"}).status == 403


@pytest.mark.parametrize(
    ("asked", "seconds"),
    [("00060", b"60"), ("3601", b"3600"), ("soon", b"3600"), ("0", b"0"), ("9" * 5_000, b"3600")],
    ids=lambda value: value[:5],
)
def test_subscription_expires_is_capped_or_defaulted(office, asked, seconds):
    assert office.subscribe("101", "102", expires=asked).named(b"Expires") == [seconds]


def test_retransmitted_or_late_subscribe_changes_nothing(office):
    phone, subscriptions = office.phones["101"], office.world.worker.dialogs.subscriptions
    began = office.world.worker.wall
    for expires in (60, 100, 0):
        office.subscribe("101", "102", expires=expires), office.world.wait(5)
    office.world.start_worker()
    for sent in phone.history[-2:]:
        assert office.send(phone, sent)[-1].status == 200
    (watcher,) = subscriptions.list_subscriptions(b"102@example.com")
    assert (watcher.methods, watcher.expires) == (began, began + 10)


def test_restarted_phone_with_new_nat_port_replaces_its_subscription(office):
    for port in (4_000, 4_001):
        office.phones["home"] = DeskPhone("101", f"198.51.100.9:{port}")
        office.subscribe("home", "102", contact="sip:101@192.168.1.2", call_id=f"w{port}")
    watchers = office.world.worker.dialogs.subscriptions.list_subscriptions(b"102@example.com")
    assert [each.call_id for each in watchers if not each.is_unresponsive] == [b"w4001"]


def test_watched_domain_comes_from_to_or_else_request_uri(tmp_path):
    office = Office(tmp_path, "101", domains=(b"one.example", b"example.com"), use_domain=True)
    phone = office.phones["101"]
    assert [office.subscribe("101", "102").status for _ in range(2)] == [200, 200]
    asked = {"to": "<sip:103@elsewhere.example>", "headers": "Event: dialog"}
    office.send(phone, phone.request("SUBSCRIBE", "sip:103@example.com", **asked))
    assert (
        len(office.world.worker.dialogs.subscriptions.list_subscriptions(b"103@example.com")) == 1
    )
    # the server's address stands for the first domain
    asked["from"] = "<sip:101@one.example>;tag=1"
    office.send(phone, phone.request("SUBSCRIBE", "sip:103@192.0.2.100", **asked))
    assert (
        len(office.world.worker.dialogs.subscriptions.list_subscriptions(b"103@one.example")) == 1
    )


def test_watcher_over_subscription_limit_gets_503(office):
    assert office.subscribe("101", "102").status == 200
    office.notifying.set_watchers_at_limit(encode_pairs([(b"", b"101@example.com")]))
    answer = office.subscribe("101", "103")
    assert (answer.status, answer.named(b"Retry-After")) == (503, [b"60"])
    assert office.subscribe("101", "102").status == 200, "what he has goes on"
    assert office.subscribe("103", "102").status == 200
    assert office.world.count("sipherd:subscriptions_refused") == 1
    (said,) = [each for _, event, each in office.world.log.events if "rejected" in event]
    assert str(said.pop("reason")) == "the subscriber has reached the limit of 1000 subscriptions"
    office.notifying.set_watchers_at_limit(encode_pairs([]))
    assert office.subscribe("101", "103").status == 200, "he has given some up"
    who = {"watcher": b"sip:101@example.com", "source": b"192.0.2.1"}
    assert said == {"watched": b"103@example.com", **who}


@pytest.mark.parametrize("apart", [True, False])
def test_which_domains_a_user_may_watch(tmp_path, apart):
    """A user may watch the own domain, or all local domains if `use_domain` is off."""
    world = World(tmp_path, domains=(b"one.example", b"two.example"), use_domain=apart)
    found = [
        is_same_tenant(world.worker, parse_uri(b"sip:101@" + host), b"one.example")
        for host in (b"one.example", b"two.example", b"elsewhere.example")
    ]
    assert found == [True, not apart, False]


def test_notify_uses_current_connection_of_phone(tmp_path):
    office = Office(tmp_path, "101", "102", streams=("tcp:192.0.2.100:5060",))
    flow, phone = Flow(tmp_path), office.phones["101"]
    flow._world, flow.phones = office.world, office.phones
    flow.run(["connect 101", 'request 101 SUBSCRIBE sip:102@example.com headers="Event: dialog"'])
    flow.run(["connect 101", "register 101"])
    office.turn(1)
    assert phone.lamps == {"102": "terminated"}
    (watcher,) = office.world.worker.dialogs.subscriptions.list_subscriptions(b"102@example.com")
    assert watcher.socket == b"192.0.2.100:5060;transport=tcp"


def test_subscribe_gets_503_while_lock_is_busy(office):
    table = office.world.watchers
    hash32 = table.hash_key(b"102@example.com")
    table.lock_stripe(hash32 & table.stripe_mask)
    refusal = office.subscribe("101", "102")
    table.arena.unlock(table.stripe_lock_offset(hash32))
    assert (refusal.status, refusal.named(b"Retry-After")) == (503, [b"60"])


def test_notifier_iteration_does_limited_work(office, monkeypatch):
    """The notifier must keep its heartbeat and read changes, however many NOTIFYs are due."""
    monkeypatch.setattr(notifier, "USERS_PER_TICK", 1)
    monkeypatch.setattr(notifier, "CALL_PROBES_PER_TICK", 1)
    watcher = office.phones["101"]
    for user in ("102", "103"):
        office.subscribe("101", user), ring(office, "101", user, 0), answer(office, "101", user)
    for user in ("102", "103"):
        office.subscribe("101", user)
    office.world.wait(2), office.notifier.probe_watched_calls()
    told = len(watcher.notified)
    for number in (1, 2):
        office.turn()
        asked = [
            each
            for user in ("102", "103")
            for each in office.phones[user].received
            if each.method == "OPTIONS"
        ]
        assert (len(watcher.notified) - told, len(asked)) == (number, number)


def test_refresh_keeps_to_tag_and_route_set(office):
    """A new initial SUBSCRIBE with the same identifiers brings its own tag and route set."""
    phone, subscriptions = office.phones["101"], office.world.worker.dialogs.subscriptions
    names = {"call_id": "lamp", "from": "<sip:101@example.com>;tag=1"}
    for route in ("<sip:192.0.2.1;lr>", "<sip:192.0.2.7;lr>"):
        phone.subscriptions.clear()
        first = office.subscribe("101", "102", headers=f"Record-Route: {route}", **names)
        again = [office.subscribe("101", "102") for _ in range(2)]
        assert [(each.status, each.to_tag) for each in again] == [(200, first.to_tag)] * 2
        (watcher,) = subscriptions.list_subscriptions(b"102@example.com")
        assert (watcher.path, watcher.is_unresponsive) == (route.encode(), False)


def test_notify_uses_event_id_and_to_uri_of_subscribe(office):
    """A proxy has rewritten the Request-URI to the user behind that To URI (RFC 6665 §8.2.1)."""
    taken = office.subscribe("101", "102", event="presence;id=7", to="<sip:boss@example.com>")
    assert taken.named(b"Contact") == [b"<sip:102@192.0.2.100:5060>"]
    office.turn(1)
    told = office.phones["101"].last("NOTIFY")
    assert (told.named(b"Event"), told.from_uri) == ([b"presence;id=7"], b"sip:boss@example.com")


def test_registered_user_unknown_to_database_can_be_watched(office, tmp_path):
    """While the database does not respond, every user is assumed to exist."""

    class Failing(FakeUsers):
        def ask(self, kind, fields, pending) -> None:
            if fields[0] != b"104":
                super().ask(kind, fields, pending)

    enable_authentication(office.world, Failing({"101": "secret"}), Config(), tmp_path)
    assert subscribe_with_password(office, "102") == 200
    assert office.subscribe("101", "102").status == 200, "a refresh needs no password"
    office.world.wait(3_601)
    assert subscribe_with_password(office, "103") == 404
    phone, uri = office.phones["101"], "sip:104@example.com"
    line = credentials(office.subscribe("101", "104"), "SUBSCRIBE", uri, "101", "secret")
    office.send(phone, phone.request("SUBSCRIBE", uri, headers=f"Event: dialog|{line}"))
    office.hand_out(office.world.wait(20))
    assert [each.status for each in phone.received if each.to_uri == uri.encode()][-1] == 200
