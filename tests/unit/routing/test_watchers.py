"""Which requests to watch somebody end here, whose they are, and for whom there is no room."""

from __future__ import annotations

import pytest

from proxy.features.blf.subscribe import is_colleague
from proxy.shm.named_values import listed
from proxy.sip.uri import parse_uri
from proxy.subscriptions import notifier
from tests.scenarios.flow import Flow
from tests.scenarios.world import World, address
from tests.unit.subscriptions.office import DeskPhone, Office
from tests.unit.subscriptions.test_lamps import answer, ring, subscribe_with_password
from workers.settings.sections import Config
from workers.testing.policy_kit import Users, credentials, guard


@pytest.fixture
def office(tmp_path) -> Office:
    return Office(tmp_path, "101", "102", "103")


@pytest.mark.parametrize(
    ("uri", "lines", "status"),
    [
        ("sip:102@example.com", "Event: dialog", 200),
        ("sip:1@example.com", "Event: presence", 200),
        ("sip:102@example.com", "Event: message-summary", 489),
        ("sip:example.com", "Event: dialog", 489),  # nobody is named
        ("sip:102@example.com", "Event: dialog|Route: <sip:192.0.2.66;lr>", 403),
        ("sip:102@192.0.2.66", "Event: dialog", 0),  # somebody else's user: it goes there
    ],
)
def test_what_is_about_our_users(office, uri, lines, status):
    phone = office.phones["101"]
    answers = office.send(phone, phone.request("SUBSCRIBE", uri, headers=lines))
    assert [each.status for each in answers] == ([status] if status else [])


def test_a_subscribe_within_a_call_goes_to_the_other_side(tmp_path):
    """Though that names itself by our domain."""
    office = Office(tmp_path, "101", "102", names={b"example.com": (address("192.0.2.2:5060"),)})
    caller, callee = office.phones.values()
    office.send(caller, caller.request("INVITE", "sip:102@example.com"))
    office.send(callee, callee.reply(200, "INVITE", contact="sip:102@example.com"))
    office.send(caller, caller.ack(caller.final_response()))
    office.send(caller, caller.in_dialog("SUBSCRIBE", headers="Event: dialog"))
    assert callee.received[-1].method == "SUBSCRIBE"


def test_telephones_with_one_private_address_do_not_take_each_other_s_place(office):
    """Each stands behind a router of its own, as every other one at 192.168.1.2."""
    home = office.phones["home"] = DeskPhone("101", "198.51.100.9:5060")
    for name in ("101", "home"):
        private = {"contact": "sip:101@192.168.1.2:5060", "call_id": name}
        assert office.subscribe(name, "102", **private).status == 200
    office.turn(1)
    assert (len(office.phones["101"].notified), len(home.notified)) == (1, 1)
    assert office.subscribe("101", "102").status == 200, "it is still known"


def test_a_lamp_is_told_by_the_listener_that_its_phone_knows(tmp_path):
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
def test_who_is_no_colleague_may_not_watch(office, who):
    """Nor who names our address with another port: nobody asks him for a password."""
    assert office.subscribe("101", "102", **{"from": f"<sip:{who}>;tag=1"}).status == 403


@pytest.mark.parametrize(
    ("asked", "seconds"),
    [("00060", b"60"), ("3601", b"3600"), ("soon", b"3600"), ("0", b"0"), ("9" * 5_000, b"3600")],
    ids=lambda value: value[:5],
)
def test_for_how_long_somebody_watches(office, asked, seconds):
    assert office.subscribe("101", "102", expires=asked).named(b"Expires") == [seconds]


def test_what_is_repeated_or_late_changes_nothing(office):
    phone, subscriptions = office.phones["101"], office.world.worker.dialogs.subscriptions
    began = office.world.worker.wall
    for expires in (60, 100, 0):
        office.subscribe("101", "102", expires=expires), office.world.wait(5)
    office.world.start_worker()
    for sent in phone.history[-2:]:
        assert office.send(phone, sent)[-1].status == 200
    (watcher,) = subscriptions.of(b"102@example.com")
    assert (watcher.methods, watcher.expires) == (began, began + 10)


def test_a_restarted_telephone_may_get_another_port_from_its_router(office):
    for port in (4_000, 4_001):
        office.phones["home"] = DeskPhone("101", f"198.51.100.9:{port}")
        office.subscribe("home", "102", contact="sip:101@192.168.1.2", call_id=f"w{port}")
    watchers = office.world.worker.dialogs.subscriptions.of(b"102@example.com")
    assert [each.call_id for each in watchers if not each.silent] == [b"w4001"]


def test_the_domain_of_who_is_watched_stands_in_to_or_else_in_the_request_uri(tmp_path):
    office = Office(tmp_path, "101", domains=(b"one.example", b"example.com"), use_domain=True)
    phone = office.phones["101"]
    assert [office.subscribe("101", "102").status for _ in range(2)] == [200, 200]
    asked = {"to": "<sip:103@elsewhere.example>", "headers": "Event: dialog"}
    office.send(phone, phone.request("SUBSCRIBE", "sip:103@example.com", **asked))
    assert len(office.world.worker.dialogs.subscriptions.of(b"103@example.com")) == 1
    asked["from"] = "<sip:101@one.example>;tag=1"  # our address stands for the first domain
    office.send(phone, phone.request("SUBSCRIBE", "sip:103@192.0.2.100", **asked))
    assert len(office.world.worker.dialogs.subscriptions.of(b"103@one.example")) == 1


def test_who_watches_too_many_gets_no_more(office):
    assert office.subscribe("101", "102").status == 200
    office.notifying.hear(listed([(b"", b"101@example.com")]))
    answer = office.subscribe("101", "103")
    assert (answer.status, answer.named(b"Retry-After")) == (503, [b"60"])
    assert office.subscribe("101", "102").status == 200, "what he has goes on"
    assert office.subscribe("103", "102").status == 200
    assert office.world.count("sipherd:subscriptions_refused") == 1
    (said,) = [each for _, event, each in office.world.log.events if "refused" in event]
    assert str(said.pop("reason")) == "who watches 1000 users gets no more"
    office.notifying.hear(listed([]))
    assert office.subscribe("101", "103").status == 200, "he has given some up"
    who = {"watcher": b"sip:101@example.com", "source": b"192.0.2.1"}
    assert said == {"watched": b"103@example.com", **who}


@pytest.mark.parametrize("apart", [True, False])
def test_whose_lamps_somebody_sees(tmp_path, apart):
    """Those of his own domain, and of all where a name means the same user in each."""
    world = World(tmp_path, domains=(b"one.example", b"two.example"), use_domain=apart)
    found = [
        is_colleague(world.worker, parse_uri(b"sip:101@" + host), b"one.example")
        for host in (b"one.example", b"two.example", b"elsewhere.example")
    ]
    assert found == [True, not apart, False]


def test_a_lamp_is_told_by_the_connection_that_its_phone_has_now(tmp_path):
    office = Office(tmp_path, "101", "102", streams=("tcp:192.0.2.100:5060",))
    flow, phone = Flow(tmp_path), office.phones["101"]
    flow._world, flow.phones = office.world, office.phones
    flow.run(["connect 101", 'request 101 SUBSCRIBE sip:102@example.com headers="Event: dialog"'])
    flow.run(["connect 101", "register 101"])
    office.turn(1)
    assert phone.lamps == {"102": "terminated"}
    (watcher,) = office.world.worker.dialogs.subscriptions.of(b"102@example.com")
    assert watcher.socket == b"192.0.2.100:5060;transport=tcp"


def test_a_busy_lock_refuses_a_lamp_for_a_while(office):
    table = office.world.watchers
    hash32 = table.hash_of(b"102@example.com")
    table.acquire(hash32 & table.stripe_mask)
    refusal = office.subscribe("101", "102")
    table.arena.unlock(table.stripe_at(hash32))
    assert (refusal.status, refusal.named(b"Retry-After")) == (503, [b"60"])


def test_a_turn_of_the_notifier_is_short(office, monkeypatch):
    """So it beats, and hears of changes, however many are to be told."""
    monkeypatch.setattr(notifier, "AT_ONCE", 1)
    monkeypatch.setattr(notifier, "ASKED", 1)
    watcher = office.phones["101"]
    for user in ("102", "103"):
        office.subscribe("101", user), ring(office, "101", user, 0), answer(office, "101", user)
    for user in ("102", "103"):
        office.subscribe("101", user)
    office.world.wait(2), office.notifier.question()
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


def test_a_refresh_keeps_the_tag_and_the_proxies_of_a_subscription(office):
    """A SUBSCRIBE that begins anew under the same name brings its own."""
    phone, subscriptions = office.phones["101"], office.world.worker.dialogs.subscriptions
    names = {"call_id": "lamp", "from": "<sip:101@example.com>;tag=1"}
    for route in ("<sip:192.0.2.1;lr>", "<sip:192.0.2.7;lr>"):
        phone.subscriptions.clear()
        first = office.subscribe("101", "102", headers=f"Record-Route: {route}", **names)
        again = [office.subscribe("101", "102") for _ in range(2)]
        assert [(each.status, each.to_tag) for each in again] == [(200, first.to_tag)] * 2
        (watcher,) = subscriptions.of(b"102@example.com")
        assert (watcher.path, watcher.silent) == (route.encode(), False)


def test_a_lamp_is_told_with_the_id_and_the_name_that_it_has_chosen(office):
    """RFC 6665 §8.2.1. A proxy has put the user behind that name into the Request-URI."""
    taken = office.subscribe("101", "102", event="presence;id=7", to="<sip:boss@example.com>")
    assert taken.named(b"Contact") == [b"<sip:102@192.0.2.100:5060>"]
    office.turn(1)
    told = office.phones["101"].last("NOTIFY")
    assert (told.named(b"Event"), told.from_uri) == ([b"presence;id=7"], b"sip:boss@example.com")


def test_whom_the_database_does_not_know_exists_while_he_is_registered(office, tmp_path):
    """And everybody does while it gives no answer."""

    class Failing(Users):
        def ask(self, kind, fields, pending) -> None:
            if fields[0] != b"104":
                super().ask(kind, fields, pending)

    guard(office.world, Failing({"101": "secret"}), Config(), tmp_path)
    assert subscribe_with_password(office, "102") == 200
    assert office.subscribe("101", "102").status == 200, "a refresh needs no password"
    office.world.wait(3_601)
    assert subscribe_with_password(office, "103") == 404
    phone, uri = office.phones["101"], "sip:104@example.com"
    line = credentials(office.subscribe("101", "104"), "SUBSCRIBE", uri, "101", "secret")
    office.send(phone, phone.request("SUBSCRIBE", uri, headers=f"Event: dialog|{line}"))
    office.hand_out(office.world.wait(20))
    assert [each.status for each in phone.received if each.to_uri == uri.encode()][-1] == 200
