"""Tests for BLF and presence notifications in typical office scenarios."""

from __future__ import annotations

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, encode_dialog_record
from proxy.features.auth.authentication import Authentication
from proxy.limits import bounds
from proxy.limits.bounds import MAX_BLF_WATCHERS_PER_USER
from proxy.registrar.expire import BindingExpiryCutoffs, expiry_cutoffs_without_cluster
from proxy.sip.message import parse
from proxy.subscriptions import subscriptions
from proxy.subscriptions.notifier import MAX_CALL_LIVENESS_CHECKS_PER_TICK, MAX_USERS_CHECKED_PER_TICK, Notifier
from proxy.subscriptions.subscriptions import WATCHER_AOR_FIELD
from sipherd.testing.fake_users import FakeUsers
from sipherd.testing.kit_services import enable_authentication
from sipherd.testing.policy_kit import credentials
from tests.support.calls.policies import record_all, with_registrar
from tests.support.features.blf_calls import answer, ring, subscribe_with_password
from tests.support.features.blf_harness import DeskPhone, Harness
from workers.settings.sections import Config

ALL_IDLE = {"101": "terminated", "102": "terminated", "103": "terminated"}


@pytest.fixture
def harness(tmp_path):
    office = Harness(tmp_path, "101", "102", "103")
    for watcher in office.phones:
        for user in office.phones:
            if watcher != user:
                assert office.subscribe(watcher, user).status == 200
    office.advance(1)
    assert blf_states(office) == ALL_IDLE
    return office


def blf_states(harness):
    """Return each user's BLF state, asserting that all watchers see the same."""
    states = {}
    for name in harness.phones:
        seen = {phone.blf_states[name] for phone in harness.phones.values() if phone.name != name}
        assert len(seen) == 1, (name, seen)
        states[name] = seen.pop()
    return states


def active_blf_states(harness):
    """Return the BLF states of the users that are not idle."""
    return {name: state for name, state in blf_states(harness).items() if state != "terminated"}


def hang_up(harness, one, other):
    one, other = harness.phones[one], harness.phones[other]
    harness.send(one, one.in_dialog("BYE"))
    harness.send(other, other.reply(200, "BYE"))
    harness.advance(1)


def test_blf_follows_call_from_ringing_to_end(harness):
    ring(harness, "101", "102")
    assert active_blf_states(harness) == {"101": "confirmed", "102": "early"}
    answer(harness, "101", "102")
    callee = harness.phones["102"]
    harness.send(callee, callee.register("0")), harness.advance(1)
    assert active_blf_states(harness) == {"101": "confirmed", "102": "confirmed"}, (
        "although the callee has unregistered"
    )
    hang_up(harness, "101", "102")
    assert active_blf_states(harness) == {}
    assert not harness.notifier.calls_by_user._call_keys_by_party, "no state is kept for ended calls"


@pytest.mark.parametrize("contact", ["", "sip:line1@192.0.2.77"])
def test_blf_shows_busy_when_one_of_two_phones_answers(harness, contact):
    desk = harness.phones["102"]
    mobile = type(desk)("102", "192.0.2.77:5060")
    harness.phones["mobile"] = mobile
    harness.send(mobile, mobile.register())
    caller = harness.phones["101"]
    harness.send(caller, caller.request("INVITE", "sip:102@example.com"))
    for phone in (desk, mobile):
        harness.send(phone, phone.reply(180, "INVITE", tag=phone.at.host.decode()))
    harness.advance(1)
    assert caller.blf_states["102"] == "early"
    harness.send(mobile, mobile.reply(200, "INVITE", tag="192.0.2.77", contact=contact))
    harness.send(desk, desk.reply(200, "CANCEL"))
    harness.send(desk, desk.reply(487, "INVITE", tag="192.0.2.2"))
    harness.advance(1)
    assert caller.blf_states["102"] == "confirmed"


def test_remote_party_is_not_disclosed_by_default(harness):
    ring(harness, "101", "102")
    for name, direction in (("102", "recipient"), ("101", "initiator")):
        body = next(
            notify.body.decode()
            for notify in reversed(harness.phones["103"].notified)
            if notify.from_uri == f"sip:{name}@example.com".encode()
        )
        dialog = body.partition("<dialog ")[2].partition("</dialog>")[0]
        assert dialog.split("\n")[0] == f'id="1" direction="{direction}">'
        assert "remote" not in dialog
        assert f'<identity display="{name}">sip:{name}@example.com</identity>' in dialog


def test_dialog_info_has_identifiers_needed_for_pickup(tmp_path):
    """Snom builds its Replaces from these fields, and some phones need them to show the caller."""
    harness = Harness(tmp_path, "101", "102", "103", shows_callers=True)
    harness.subscribe("103", "102")
    ring(harness, "101", "102")
    body = harness.phones["103"].notified[-1].body.decode()
    invite = harness.phones["102"].last("INVITE")
    for part in (
        f'call-id="{invite.call_id.decode()}" local-tag="102" ',
        f'remote-tag="{invite.from_tag.decode()}" direction="recipient"',
        '<remote><identity display="101">sip:101@example.com</identity>',
        'entity="sip:102@example.com"',
    ):
        assert part in body


def test_blf_does_not_reveal_caller_anonymised_by_policy(tmp_path):
    async def policy(request) -> None:
        if request.method == "INVITE":
            request.change_from(uri="sip:anonymous@anonymous.invalid")
        if not await request.accept_subscription():
            await record_all(request)

    harness = Harness(tmp_path, "101", "102", "103", shows_callers=True, policy=with_registrar(policy))
    harness.subscribe("103", "102")
    ring(harness, "101", "102")
    body = harness.phones["103"].notified[-1].body
    assert b">sip:anonymous@anonymous.invalid</identity>" in body
    assert b"sip:101" not in body


def test_reloaded_calls_are_tracked_and_only_watched_ones_are_pinged(tmp_path):
    """The notifier reloads all calls when it has missed changes."""
    harness = Harness(tmp_path, "101", "102", "103", "104")
    harness.subscribe("103", "102")
    for both in (("101", "102"), ("103", "104")):
        ring(harness, *both), answer(harness, *both)
    calls = harness.notifier.calls_by_user
    calls.clear()
    assert calls.find_calls_of_user(b"102@example.com", {}) == []
    for key, payload in harness.world.dialog_table.scan(0, 9)[0]:
        harness.notifier.on_call_change(calls.update_call(key, payload), harness.world.now)
    harness.notifier.schedule_liveness_check_of_calls()
    harness.advance(0.2)
    assert harness.phones["103"].blf_states == {"102": "confirmed"}
    last = [harness.phones[name].received[-1].method for name in ("102", "104")]
    assert last == ["OPTIONS", "ACK"]


def test_notify_follows_route_set_of_subscription(harness):
    proxy = harness.phones["101"]
    route = "<sip:192.0.2.1;lr>, <sip:192.0.2.9;lr>"
    del harness.phones["103"].subscriptions["102"]
    response = harness.subscribe("103", "102", call_id="far", headers=f"Record-Route: {route}")
    assert b", ".join(response.named(b"Record-Route")) == route.encode()
    harness.advance(1)
    notify = proxy.last("NOTIFY")
    assert (notify.call_id, notify.request_uri) == (b"far", b"sip:103@192.0.2.3:5060")
    assert notify.named(b"Route") == [route.encode()]
    assert (notify.from_uri, notify.to_uri) == (b"sip:102@example.com", b"sip:103@example.com")
    harness.subscribe("103", "102", 600)  # a refresh does not change the route set (RFC 3261 §12.2)
    harness.advance(1)
    notify = proxy.last("NOTIFY")
    assert notify.named(b"Subscription-State") == [b"active;expires=600"]
    assert notify.named(b"Route") == [route.encode()]


def test_refresh_without_contact_keeps_remote_target(harness):
    watcher = harness.phones["103"]
    watcher.contact = "sip:103@10.0.0.3"
    for expires, contact in ((900, watcher.contact), (600, "")):
        harness.subscribe("103", "102", expires, contact=contact)
        harness.advance(1)
        notify = watcher.last("NOTIFY")
        assert notify.named(b"Subscription-State") == [b"active;expires=%d" % expires]
        assert notify.request_uri == b"sip:103@10.0.0.3"


def test_notifies_are_limited_to_one_per_second_and_last_state_is_sent(harness):
    watcher = harness.phones["103"]
    before = len(watcher.notified)
    for _ in range(3):
        ring(harness, "101", "102", seconds=0.1)
        caller, callee = harness.phones["101"], harness.phones["102"]
        harness.send(callee, callee.reply(486, "INVITE"))
        harness.advance(0.1)
    assert len(watcher.notified) - before == 2, "one NOTIFY per watched user"
    harness.advance(1)
    assert len(watcher.notified) - before == 4
    assert active_blf_states(harness) == {}
    assert caller.blf_states["102"] == "terminated"


def test_rate_limit_interval_starts_at_last_notify(harness):
    harness.advance(1)
    ring(harness, "101", "102", seconds=0.8)
    callee = harness.phones["102"]
    harness.send(callee, callee.reply(486, "INVITE"))
    harness.advance(0.5)
    assert active_blf_states(harness) == {}


def test_notifier_iteration_limits_pings_and_users(harness):
    """The process must also serve its heartbeat and control commands."""
    worker, pinged = harness.world.worker, []
    callbacks = (bool, bool, lambda key: not pinged.append(key), lambda wall: expiry_cutoffs_without_cluster(1, wall))
    notifier = Notifier(worker.dialog_tracker.subscriptions, harness.notifier.calls_by_user, *callbacks)
    call = DialogRecord(b"k", from_uri=b"sip:101@example.com", to_uri=b"sip:102@example.com")
    for number in range(MAX_CALL_LIVENESS_CHECKS_PER_TICK + 1):
        notifier.calls_by_user.update_call(b"%d" % number, encode_dialog_record(call))
    for number in range(MAX_USERS_CHECKED_PER_TICK):
        notifier.on_subscription_change(b"%d@example.net" % number, 0)
    notifier.on_subscription_change(b"101@example.com", 1)
    notifier.schedule_liveness_check_of_calls()
    for count, is_looked_at in (
        (MAX_CALL_LIVENESS_CHECKS_PER_TICK, False),
        (MAX_CALL_LIVENESS_CHECKS_PER_TICK + 1, True),
    ):
        notifier.tick(1, worker.wall_ms)
        assert (len(pinged), bool(notifier._subscription_count_by_watcher)) == (count, is_looked_at)


def test_corrupt_or_nameless_call_belongs_to_no_user(harness):
    ring(harness, "101", "102")
    table, calls = harness.world.dialog_table, harness.notifier.calls_by_user
    ((key, payload),) = table.scan(0, 9)[0]
    assert table.commit(key, table.read_with_cas_token(key)[1], payload[:-9], 0, 1)
    assert calls.find_calls_of_user(b"101@example.com", {}) == []
    assert b"101@example.com" in calls.update_call(key, payload[:-9])
    assert not [*calls.live_calls()]
    assert not any(b"@" in party for party in calls.update_call(key, encode_dialog_record(DialogRecord(key))))


def test_group_call_shows_ringing_on_blf_of_each_member(tmp_path):
    harness = Harness(tmp_path, "101", "102", "103", "104")
    caller, *members = harness.phones.values()
    for phone in members:
        harness.subscribe("101", phone.name)
        member = DeskPhone("group", phone.at.hostport.decode())
        harness.send(member, member.register(contact=f"<sip:{phone.name}@{phone.at.host.decode()}>"))
    harness.send(caller, caller.request("INVITE", "sip:group@example.com"))
    for phone in members:
        harness.send(phone, phone.reply(180, "INVITE"))
    harness.advance(1)
    assert caller.blf_states == dict.fromkeys(("102", "103", "104"), "early")


def test_refresh_triggers_full_state_notify(harness):
    ring(harness, "101", "102")
    watcher = harness.phones["103"]
    before = len(watcher.notified)
    response = harness.subscribe("103", "102", expires=600)
    assert (response.status, response.named(b"Expires")) == (200, [b"600"])
    assert harness.subscribe("103", "101", expires=99_999).named(b"Expires") == [b"3600"]
    before += 1
    harness.advance(1)
    assert len(watcher.notified) == before + 1
    assert watcher.notified[-1].named(b"Subscription-State") == [b"active;expires=600"]
    assert b"<state>early</state>" in watcher.notified[-1].body


@pytest.mark.parametrize("ended_by", ["watcher", "time", "another node"])
def test_final_notify_is_sent_once(harness, ended_by):
    watcher = harness.phones["103"]
    if ended_by == "another node":  # that node's subscriptions are kept for a while
        harness.notifier._get_subscription_expiry_cutoffs = lambda wall: BindingExpiryCutoffs(2, wall, 60, 0)
    if ended_by == "watcher":
        assert harness.subscribe("103", "102", expires=0).status == 200
        harness.advance(1)
    else:
        harness.subscribe("103", "102", expires=5)
        harness.advance(6)
    assert watcher.blf_states["102"] == "off"
    notify = watcher.notified[-1]
    assert notify.named(b"Subscription-State") == [b"terminated;reason=timeout"]
    before = len(watcher.notified)
    ring(harness, "101", "102")
    assert len(watcher.notified) == before + 1, "only the NOTIFY about 101"
    assert harness.subscribe("103", "102").status == 481, "the 481 makes the phone subscribe again"


@pytest.mark.parametrize(("status", "goes_on"), [(0, False), (481, False), (500, True), (503, True)])
def test_notify_timeout_or_481_ends_subscription(harness, status, goes_on):
    """A 5xx is treated as temporary, so the subscription continues."""
    watcher = harness.phones["103"]
    watcher.status = status
    ring(harness, "101", "102")
    harness.advance(35)
    watcher.status = 200
    before = len(watcher.received)
    callee = harness.phones["102"]
    harness.send(callee, callee.reply(486, "INVITE"))
    harness.advance(1)
    assert (len(watcher.received) > before) == goes_on
    assert harness.subscribe("103", "102").status == (200 if goes_on else 481)
    logged = [fields for _, event, fields in harness.world.log.events if event == "NOTIFY to subscriber timed out"]
    silent = {"watched": b"102@example.com", "contact": watcher.contact.encode()}
    assert logged.count(silent) == (status == 0)


def test_subscription_ends_early_if_first_notify_gets_no_response(harness):
    """The Contact may have been forged to point at a victim."""
    victim = DeskPhone("victim", "192.0.2.99:5060")
    victim.status = 0
    harness.phones["victim"] = victim
    for user in ("101", "102"):
        harness.subscribe("103", user, contact="sip:v@192.0.2.99", call_id=f"forged{user}", to="")
    harness.advance(12)
    assert len(victim.received) <= 10
    before = len(victim.received)
    ring(harness, "101", "102")
    harness.advance(40)
    assert len(victim.received) == before


@pytest.mark.parametrize("status", [200, 500])
def test_notify_waits_for_response_to_previous_one(harness, status):
    watcher = harness.phones["103"]
    harness.advance(3)
    watcher.status = 0
    ring(harness, "101", "102")
    answer(harness, "101", "102")
    hang_up(harness, "101", "102")
    notified = {(message.from_uri, message.cseq) for message in watcher.received if message.method == "NOTIFY"}
    assert len(notified) == 4, "two initial NOTIFYs, and the first change for each subscription"
    harness.advance(9)  # a watcher that has responded before gets a longer timeout
    watcher.status = status
    harness.advance(5)
    assert {notify.cseq for notify in watcher.notified[-2:]} == {watcher.notified[-1].cseq}
    assert watcher.blf_states == {"101": "terminated", "102": "terminated"}


def test_in_dialog_subscribe_with_wrong_tag_gets_481(harness):
    eve = harness.phones["101"]
    subscription = harness.phones["103"].subscriptions["102"]
    forged = {
        "from": f"<sip:103@example.com>;tag={subscription.from_tag.decode()}",
        "to": "<sip:102@example.com>;tag=guessed",
        "call_id": subscription.call_id.decode(),
        "cseq": "99",
    }
    lines = "Event: dialog|Expires: 0"
    uri = "sip:102@example.com"
    assert harness.send(eve, eve.request("SUBSCRIBE", uri, headers=lines, **forged))[-1].status == 481
    harness.advance(1)
    assert harness.phones["103"].blf_states["102"] == "terminated"


def test_retransmitted_subscribe_gets_same_response(harness):
    phone = harness.phones["101"]
    first = harness.subscribe("101", "102", expires=0)
    again = harness.send(phone, phone.history[-1])[-1]
    assert again.data == first.data


def test_restarted_phone_replaces_its_old_subscription(tmp_path):
    harness = Harness(tmp_path, "101", "102")
    for call_id, port in (("another", 5070), ("w0", 5060), ("w1", 5060), ("w2", 5060)):
        at = f"sip:101@192.0.2.1:{port}"
        assert harness.subscribe("101", "102", call_id=call_id, contact=at).status == 200
        del harness.phones["101"].subscriptions["102"]
    harness.advance(1)
    ring(harness, "102", "101")
    notified = [notify.call_id for notify in harness.phones["101"].notified]
    assert notified == [b"w2", b"w2"]
    watchers = harness.world.worker.dialog_tracker.subscriptions.list_subscriptions(b"102@example.com")
    assert [watcher.call_id for watcher in watchers if not watcher.is_unresponsive] == [b"another", b"w2"]


def test_one_phone_may_hold_several_subscriptions_to_one_user(tmp_path):
    """With the same Contact, another line or event package does not replace a subscription."""
    harness = Harness(tmp_path, "101", "102")
    subscriptions = [("dialog", "101"), ("presence", "101"), ("dialog", "103")]
    for number, (event, line) in enumerate(subscriptions):
        names = {"from": f"<sip:{line}@example.com>;tag=w", "call_id": f"w{number}"}
        assert harness.subscribe("101", "102", event=event, **names).status == 200
        del harness.phones["101"].subscriptions["102"]
    harness.advance(1)
    notified = {message.call_id for message in harness.phones["101"].received if message.method == "NOTIFY"}
    assert notified == {b"w0", b"w1", b"w2"}


@pytest.mark.compiled  # reaching the limit is slow in plain Python
def test_watchers_per_user_are_limited(tmp_path):
    """The 1,000 allowed watchers must all fit and be notified."""
    harness = Harness(tmp_path, "101", "102")
    for number in range(MAX_BLF_WATCHERS_PER_USER):
        watcher = {"call_id": f"w{number}", "contact": f"sip:w{number}@192.0.2.1"}
        assert harness.subscribe("101", "102", **watcher).status == 200
        del harness.phones["101"].subscriptions["102"]
    harness.advance(1)
    assert len(harness.phones["101"].notified) == MAX_BLF_WATCHERS_PER_USER
    refused = harness.subscribe("101", "102", call_id="one-more", contact="sip:w@192.0.2.1")
    assert (refused.status, refused.named(b"Retry-After")) == (503, [b"60"])
    assert harness.world.count("sipherd:subscriptions_refused") == 1
    level, event, fields = harness.world.log.events[-1]
    assert (level, event, fields["watched"]) == ("warning", "subscription rejected", b"102@example.com")
    assert str(fields["reason"]) == "the user has reached the limit of 1000 watchers"


@pytest.fixture
def office_with_database(tmp_path):
    """Return an office whose database has users 101 to 103, and the alias reception for 102."""
    harness = Harness(tmp_path, "101", "102", domains=(b"example.com", b"example.net"))
    users = FakeUsers(dict.fromkeys(("101", "102", "103"), "secret"))
    users.aliases["sip:reception@example.com"] = "sip:102@example.com"
    users.aliases["sip:partner@example.com"] = "sip:102@example.net"
    enable_authentication(harness.world, users, Config(), tmp_path)
    return harness


def test_unknown_user_or_other_domain_cannot_be_watched(office_with_database):
    users = "102", "103", "104", "partner", "guest"
    guest = DeskPhone("guest", "192.0.2.9:5060")  # a registered user counts as existing
    office_with_database.world.worker.registrar.save(parse(guest.register()), guest.at, b"", 1_700_000_000_000)
    statuses = [subscribe_with_password(office_with_database, user) for user in users]
    assert statuses == [200, 200, 404, 403, 200]


def test_blf_for_alias_follows_its_user(office_with_database):
    assert subscribe_with_password(office_with_database, "reception") == 200
    office_with_database.world.worker.features[Authentication] = None
    ring(office_with_database, "101", "102")
    assert office_with_database.phones["101"].blf_states == {"reception": "early"}
    assert b'entity="sip:reception@example.com"' in office_with_database.phones["101"].notified[-1].body
    assert office_with_database.subscribe("101", "reception").status == 200, "a refresh resolves the alias too"


def test_anonymous_caller_is_shown_as_busy(office_with_database):
    """The call uses a Contact other than the registered one."""
    assert subscribe_with_password(office_with_database, "101", watcher="102") == 200
    caller, uri = office_with_database.phones["101"], "sip:103@example.com"
    nobody = {"from": "<sip:anonymous@anonymous.invalid>;tag=1", "contact": "sip:x7@192.0.2.1"}
    identity = "P-Preferred-Identity: <sip:101@example.com>|Privacy: id"
    challenge = office_with_database.send(caller, caller.request("INVITE", uri, headers=identity, **nobody))[-1]
    line = credentials(challenge, "INVITE", uri, "101", "secret")
    office_with_database.phones["103"] = callee = DeskPhone("103", "192.0.2.3:5060")
    office_with_database.world.worker.registrar.save(parse(callee.register()), callee.at, b"", 1_700_000_000_000)
    lines = f"{identity}|{line}"
    office_with_database.send(caller, caller.request("INVITE", uri, headers=lines, **nobody))
    office_with_database.advance(1)
    assert office_with_database.phones["102"].blf_states == {"101": "confirmed"}


def test_presence_states(tmp_path):
    """Covers the states open, closed and on the phone."""
    harness = Harness(tmp_path, "101", "102")
    watcher, callee = harness.phones.values()
    harness.subscribe("101", "102", event="presence;id=1", to="<sip:102@example.com:5060>")
    harness.advance(1)
    assert b' entity="sip:102@example.com:5060"' in watcher.last("NOTIFY").body
    assert watcher.blf_states == {"102": "open"}
    assert watcher.last("NOTIFY").named(b"Content-Type") == [b"application/pidf+xml"]
    ring(harness, "101", "102")
    assert watcher.blf_states == {"102": "open"}
    answer(harness, "101", "102")
    assert watcher.blf_states == {"102": "open, On the phone"}
    assert b"<rpid:on-the-phone/>" in watcher.last("NOTIFY").body
    hang_up(harness, "101", "102")
    assert watcher.blf_states == {"102": "open"}
    harness.send(callee, callee.register(expires="0"))
    harness.advance(1)
    assert watcher.blf_states == {"102": "closed"}
    harness.send(callee, callee.register())
    harness.advance(1)
    assert watcher.blf_states == {"102": "open"}


def test_restarted_notifier_corrects_blf_within_a_minute(harness):
    """The notifier was killed, and a call ended while it was down."""
    ring(harness, "101", "102")
    callee = harness.phones["102"]
    harness.send(callee, callee.reply(486, "INVITE"))
    harness.start_notifier()
    harness.advance(1)
    assert active_blf_states(harness) == {}
    notify_count = len(harness.phones["103"].notified)
    harness.advance(60)
    assert len(harness.phones["103"].notified) == notify_count


def test_notifier_that_missed_changes_rechecks_known_users_immediately(harness):
    harness.world.wait(70)
    ring(harness, "101", "102", 0)
    harness.advance(1)
    harness.send(harness.phones["102"], harness.phones["102"].reply(486, "INVITE"))
    harness.reader.skip_to_ring_head()
    for user in (b"101", b"102"):
        harness.notifier.schedule_update_for_watched_user(
            user + b"@example.com", harness.world.now, harness.world.worker.wall
        )
    harness.advance(1)
    assert active_blf_states(harness) == {}


def test_one_recently_notified_watcher_triggers_resend(harness):
    harness.world.wait(70)
    harness.subscribe("103", "102"), harness.advance(1.5)
    notify_count = len(harness.phones["103"].notified)
    harness.notifier.resend_possibly_lost_notifies(harness.world.now, to_all_watchers=False)
    harness.advance()
    assert len(harness.phones["103"].notified) == notify_count + 1


def test_node_with_slow_clock_starts_at_cseq_1(tmp_path):
    harness = Harness(tmp_path, "101", "102")
    harness.subscribe("101", "102")
    harness.notifier.on_subscription_change(b"102@example.com", harness.world.now)
    harness.notifier.tick(harness.world.now, harness.world.worker.wall_ms - 5_000)
    assert [datagram.message.cseq for datagram in harness.world.collect_sent_messages()] == [1]


def test_presence_subscription_coexists_with_blf(harness):
    del harness.phones["103"].subscriptions["102"]
    harness.subscribe("103", "102", event="presence", call_id="another")
    harness.advance(1)
    assert harness.phones["103"].blf_states["102"] == "open"


def test_removed_call_still_updates_both_users_and_both_phones(harness):
    ring(harness, "101", "102")
    ((key, _),) = harness.world.dialog_table.scan(0, 9)[0]
    phones = {b"101@192.0.2.1 192.0.2.1", b"102@192.0.2.2 192.0.2.2"}
    assert harness.notifier.calls_by_user.update_call(key, None) - {b""} == {
        b"101@example.com",
        b"102@example.com",
        *phones,
    }


def test_older_of_two_ringing_calls_is_shown(tmp_path):
    harness = Harness(tmp_path, "101", "102", "103", shows_callers=True)
    harness.subscribe("101", "102")
    ring(harness, "103", "102"), ring(harness, "101", "102")
    assert b'<remote><identity display="103">' in harness.phones["101"].notified[-1].body


def test_subscription_made_while_notifier_is_down_is_notified_on_restart(harness):
    """The notifier was killed, and its replacement starts a few seconds later."""
    harness.world.wait(70)  # the other subscriptions are no longer recent
    del harness.phones["103"].subscriptions["102"]
    harness.subscribe("103", "102", call_id="meanwhile")
    harness.world.wait(5)
    harness.reader.skip_to_ring_head()
    harness.start_notifier()
    harness.advance(1)
    assert harness.phones["103"].last("NOTIFY").call_id == b"meanwhile"


def test_at_watcher_limit_refresh_succeeds_and_unsubscribe_frees_slot(harness, monkeypatch):
    monkeypatch.setattr(subscriptions, "MAX_BLF_WATCHERS_PER_USER", 2)
    assert harness.subscribe("103", "102").status == 200
    # the record is kept
    harness.notifier._get_subscription_expiry_cutoffs = lambda wall: BindingExpiryCutoffs(2, wall, 60, 0)
    assert harness.subscribe("103", "102", expires=0).status == 200
    harness.advance(1)
    statuses = []
    for number in range(2):
        harness.phones["103"].subscriptions.pop("102", None)
        other = {"call_id": f"w{number}", "contact": f"sip:w{number}@192.0.2.3"}
        statuses.append(harness.subscribe("103", "102", **other).status)
    assert statuses == [200, 503]


def test_subscriptions_stored_by_older_release_still_work(harness):
    """The older release stored no account."""
    subscriptions = harness.world.worker.dialog_tracker.subscriptions
    for user in (b"101@example.com", b"102@example.com"):
        for watcher in subscriptions.list_subscriptions(user):
            del watcher.optional_fields[WATCHER_AOR_FIELD]
            assert subscriptions.save_subscription(user, watcher, harness.world.worker.wall_ms)
    harness.start_notifier()
    ring(harness, "101", "102")
    assert active_blf_states(harness) == {"101": "confirmed", "102": "early"}
    assert harness.notifier.watchers_at_subscription_limit() == []


def test_subscription_records_the_notifying_node(harness):
    subscriptions = harness.world.worker.dialog_tracker.subscriptions
    subscriptions.node_id, subscriptions.sharing_tag = 7, b"vip"
    harness.subscribe("101", "103")
    stored = {
        (subscription.contact, subscription.origin_node, subscription.sharing_tag)
        for subscription in subscriptions.list_subscriptions(b"103@example.com")
    }
    assert (b"sip:101@192.0.2.1:5060", 7, b"vip") in stored


@pytest.mark.parametrize("later", [0, 55])
def test_notify_lost_in_worker_crash_is_resent(harness, later):
    """The crash may come late, while the worker is still retransmitting or has it queued."""
    harness.is_worker_running = False
    # the NOTIFY is handed to a worker and lost
    harness.notifier._send_notification = lambda notice: True
    ring(harness, "101", "102")
    harness.advance(later)
    assert active_blf_states(harness) == {}
    harness.is_worker_running, harness.notifier._send_notification = True, harness.send_notify
    harness.notifier.resend_possibly_lost_notifies(harness.world.now, to_all_watchers=False)
    harness.advance(1)
    assert active_blf_states(harness) == {"101": "confirmed", "102": "early"}


def test_expired_subscription_gets_final_notify_as_another_starts(harness):
    harness.subscribe("103", "102", expires=1)
    harness.deliver(harness.world.wait(2))  # before the notifier's next iteration
    harness.subscribe("101", "102")
    harness.advance(1)
    assert harness.phones["103"].blf_states["102"] == "off"


def test_accounts_at_subscription_limit_are_listed(harness, monkeypatch):
    """Ended subscriptions and those without an account do not count."""
    monkeypatch.setattr(bounds, "MAX_WATCHED_USERS", 2)
    assert sorted(harness.notifier.watchers_at_subscription_limit()) == [b"%d@example.com" % n for n in (101, 102, 103)]
    subscriptions = harness.world.worker.dialog_tracker.subscriptions
    harness.notifier._get_subscription_expiry_cutoffs = lambda wall: BindingExpiryCutoffs(2, wall, 60, 0)
    harness.subscribe("103", "102", expires=0), harness.advance(1)
    assert sorted(harness.notifier.watchers_at_subscription_limit()) == [b"101@example.com", b"102@example.com"]
    for watcher in subscriptions.list_subscriptions(b"103@example.com"):
        del watcher.optional_fields[WATCHER_AOR_FIELD]
        assert subscriptions.save_subscription(b"103@example.com", watcher, harness.world.worker.wall_ms)
    harness.advance(1)
    assert harness.notifier.watchers_at_subscription_limit() == []


def test_full_worker_inbox_loses_no_notify(harness):
    harness.is_worker_running = False
    ring(harness, "101", "102")
    harness.is_worker_running = True
    harness.advance(0.2)
    assert active_blf_states(harness) == {"101": "confirmed", "102": "early"}
    harness.is_worker_running = False
    harness.subscribe("103", "102", expires=0)
    harness.advance(1)
    harness.is_worker_running = True
    harness.advance(0.2)
    assert harness.phones["103"].blf_states["102"] == "off"


def test_node_sends_pending_notifies_after_failover(harness):
    harness.is_active = False
    ring(harness, "101", "102")
    assert active_blf_states(harness) == {}
    harness.is_active = True
    harness.notifier.resend_possibly_lost_notifies(harness.world.now, to_all_watchers=True)
    harness.advance(1)
    assert active_blf_states(harness) == {"101": "confirmed", "102": "early"}
    harness.advance(70)
    notify_counts = {name: len(phone.notified) for name, phone in harness.phones.items()}
    # Old NOTIFYs count as delivered. A full resend notifies each watcher once, spread over time.
    for resends_all, seconds, expected in ((False, 61, 0), (True, 1, 0), (True, 61, 2)):
        harness.notifier.resend_possibly_lost_notifies(harness.world.now, resends_all)
        harness.advance(seconds)
        again = {name: len(phone.notified) - notify_counts[name] for name, phone in harness.phones.items()}
        assert again == dict.fromkeys(harness.phones, expected)
    harness.start_notifier()
    notify_counts = {name: len(phone.notified) for name, phone in harness.phones.items()}
    harness.advance(10)
    again = {name: len(phone.notified) - notify_counts[name] for name, phone in harness.phones.items()}
    assert again == {"101": 0, "102": 0, "103": 0}, "a restarted process delays its NOTIFYs"


@pytest.mark.parametrize("is_active", [True, False])
def test_no_state_remains_for_unwatched_user(tmp_path, is_active):
    """No recheck stays scheduled either, even if another node notifies the watchers."""
    harness = Harness(tmp_path, "101", "102")
    harness.is_active = is_active
    harness.subscribe("101", "102", expires=1)
    harness.advance(70)
    assert (len(harness.phones["101"].notified), harness.world.subscription_table.count) == (2 * is_active, 0)
    notifier = harness.notifier
    assert not any(
        (
            notifier._watched_users,
            notifier._aor_by_registered_contact_id,
            notifier._subscription_count_by_watcher,
            notifier._next_check_time_by_aor,
        )
    )


@pytest.mark.parametrize(("caller_status", "still_busy"), [(481, {}), (200, {"101", "102"})])
def test_call_whose_bye_was_lost_with_its_node_is_cleared_by_ping(harness, caller_status, still_busy):
    """Both parties must reply 481, because a 481 from a gateway alone may be wrong."""
    ring(harness, "101", "102")
    answer(harness, "101", "102")
    ring(harness, "103", "101")
    assert active_blf_states(harness)["101"] == "early", "a ringing call is shown, because it can be picked up"
    harness.notifier.schedule_liveness_check_of_calls()
    harness.is_worker_running = False
    harness.advance(0.1)
    harness.is_worker_running = True
    harness.advance(0.1)
    for name, status in (("102", 481), ("101", caller_status)):
        phone = harness.phones[name]
        assert phone.last("OPTIONS").to_tag
        harness.send(phone, phone.reply(status, "OPTIONS"))
    for name in ("101", "102") if not still_busy else ():
        phone = harness.phones[name]
        harness.send(phone, phone.reply(481, "BYE"))
    third = harness.phones["103"]
    harness.send(third, third.cancel())
    ringing = harness.phones["101"]
    harness.send(ringing, ringing.reply(200, "CANCEL"))
    harness.send(ringing, ringing.reply(487, "INVITE"))
    harness.advance(1)
    assert set(active_blf_states(harness)) == set(still_busy)


async def feature_code_policy(request):
    """A policy in which dialling *8103 picks up the call ringing at 103."""
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog or request.method != "INVITE":
        request.relay()
    elif not request.uri.user.startswith("*8"):
        request.record_route()
        request.relay(request.lookup())
    elif not await request.pick_up(request.uri.user[2:]):
        request.reply(404)


def test_call_pickup_with_feature_code(tmp_path):
    harness = Harness(tmp_path, "101", "102", "103", policy=feature_code_policy)
    caller, picker = harness.phones["101"], harness.phones["103"]
    code = picker.request("INVITE", "sip:*8102@example.com")
    assert harness.send(picker, code)[-1].status == 404, "no call is ringing"
    ring(harness, "101", "102")
    first = parse(caller.history[-1])
    harness.send(picker, picker.request("INVITE", "sip:*8102@example.com"))
    invite = caller.last("INVITE")
    assert invite.request_uri == b"sip:101@192.0.2.1:5060"
    replaces = b"%b;to-tag=%b;from-tag=102;early-only" % (first.call_id, first.from_tag)
    assert invite.named(b"Replaces") == [replaces]
    assert invite.named(b"Require") == [b"replaces"]


async def group_policy(request):
    """A policy in which 200 rings 103, and other calls go to 102's voicemail."""
    if request.method == "SUBSCRIBE" and await request.accept_subscription():
        return
    if request.method == "REGISTER":
        request.save()
        return
    request.record_route()
    if request.uri.user == "200":
        request.relay(request.lookup("sip:103@example.com"))
    else:
        request.relay(["sip:102@192.0.2.3"])


def test_blf_follows_the_phone_that_actually_rings(tmp_path):
    harness = Harness(tmp_path, "101", "102", "103", policy=group_policy)
    for user in ("102", "103"):
        harness.subscribe("101", user)
    caller, callee = harness.phones["101"], harness.phones["103"]
    harness.send(caller, caller.request("INVITE", "sip:200@example.com"))
    harness.send(callee, callee.reply(180, "INVITE"))
    harness.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "early"}
    harness.send(callee, callee.reply(486, "INVITE"))
    harness.send(caller, caller.request("INVITE", "sip:102@example.com"))
    harness.send(callee, callee.reply(200, "INVITE", contact="sip:mailbox@192.0.2.3"))
    harness.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "terminated"}


def test_blf_follows_new_user_of_a_hot_desk(tmp_path):
    """The previous user unregisters only afterwards."""
    harness = Harness(tmp_path, "101", policy=group_policy)
    caller, desk = harness.phones["101"], DeskPhone("103", "192.0.2.3:5060")
    harness.phones["103"] = desk
    desk.contact = "sip:desk@192.0.2.3:5060"
    for user in ("102", "103"):
        harness.subscribe("101", user)
    before = {"to": "<sip:102@example.com>", "call_id": "before"}
    for data in (desk.register(**before), desk.register(), desk.register("0", **before)):
        assert harness.send(desk, data)[-1].status == 200
        harness.advance(1)
    harness.send(caller, caller.request("INVITE", "sip:200@example.com"))
    harness.send(desk, desk.reply(180, "INVITE"))
    harness.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "early"}
    answer(harness, "101", "103")
    # a node has failed, and this call's BYE may have been lost
    harness.notifier.schedule_liveness_check_of_calls()
    harness.advance(0.1)
    assert desk.last("OPTIONS").to_tag


async def serial_fork_policy(request):
    """A policy in which 200 rings 102 and 103, 300 rings 102 then 103, and 400 rings 102 twice."""
    if request.method == "SUBSCRIBE" and await request.accept_subscription():
        return
    if request.method == "REGISTER":
        request.save()
        return
    request.record_route()
    first, second = (request.lookup(f"sip:{user}@example.com") for user in ("102", "103"))
    if request.uri.user == "200":
        request.relay(first + second)
    elif (await request.relay(first, timeout=5)).status >= 300:
        request.relay(first if request.uri.user == "400" else second)


@pytest.fixture
def group(tmp_path):
    """Return an office in which 101 watches the users that it calls."""
    harness = Harness(tmp_path, "101", "102", "103", policy=serial_fork_policy)
    for user in ("102", "103"):
        harness.subscribe("101", user)
    return harness


def rings(harness, *names):
    for name in names:
        phone = harness.phones[name]
        harness.send(phone, phone.reply(180, "INVITE"))
    harness.advance(1)


def test_declining_user_is_idle_while_others_ring(group):
    caller, declining, other = group.phones.values()
    group.send(caller, caller.request("INVITE", "sip:200@example.com"))
    rings(group, "102", "103")
    assert caller.blf_states == {"102": "early", "103": "early"}
    group.send(declining, declining.reply(486, "INVITE"))
    group.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "early"}
    group.send(other, other.reply(200, "INVITE"))
    group.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "confirmed"}


@pytest.mark.parametrize("outcome", ["declines", "is cancelled", "ignores the CANCEL"])
def test_first_user_of_serial_fork_is_idle_while_next_rings(group, outcome):
    caller, first, _ = group.phones.values()
    group.send(caller, caller.request("INVITE", "sip:300@example.com"))
    rings(group, "102")
    assert caller.blf_states == {"102": "early", "103": "terminated"}
    if outcome == "declines":
        group.send(first, first.reply(486, "INVITE"))
    else:
        group.advance(5)
    if outcome == "is cancelled":
        group.send(first, first.reply(200, "CANCEL"))
        group.send(first, first.reply(487, "INVITE"))
    rings(group, "103")
    if outcome == "ignores the CANCEL":
        group.advance(33)
    assert caller.blf_states == {"102": "terminated", "103": "early"}


def test_user_that_declined_can_ring_again(group):
    """SIPp responds with the same tag the second time."""
    caller, phone, _ = group.phones.values()
    group.send(caller, caller.request("INVITE", "sip:400@example.com"))
    for _ in range(2):
        rings(group, "102")
        assert caller.blf_states["102"] == "early"
        group.send(phone, phone.reply(486, "INVITE"))
        group.advance(1)
        assert caller.blf_states["102"] == "terminated"


def register_behind_nat(harness, phone):
    """Register `phone` from behind NAT, with a common private address."""
    phone.contact = "sip:101@192.168.1.10:5060"
    via = f"SIP/2.0/UDP 192.168.1.10:5060;branch=z9hG4bK{phone.next_serial()};rport"
    assert harness.send(phone, phone.register(via=via))[-1].status == 200


def test_tenants_with_same_numbers_and_private_addresses_stay_separate(tmp_path):
    """Each phone is reached through its own office's NAT router."""
    harness = Harness(tmp_path, "100", domains=(b"example.net", b"example.com"))
    boss = harness.phones["100"]
    our_phone = DeskPhone("101", "203.0.113.1:5060")
    other_tenant = DeskPhone("101", "203.0.113.2:5060")
    other_tenant.aor = "sip:101@example.net"
    caller = DeskPhone("200", "203.0.113.2:5061")
    caller.aor = "sip:200@example.net"
    for phone in (our_phone, other_tenant, caller):
        harness.phones[phone.at.hostport.decode()] = phone
        register_behind_nat(harness, phone)
    assert [harness.subscribe("100", "101").status for _ in range(3)] == [200] * 3
    harness.send(caller, caller.request("INVITE", "sip:101@example.net"))
    harness.send(other_tenant, other_tenant.reply(180, "INVITE"))
    harness.advance(1)
    assert boss.blf_states == {"101": "terminated"}
    harness.send(other_tenant, other_tenant.reply(200, "INVITE"))
    harness.advance(1)
    assert boss.blf_states == {"101": "terminated"}
    harness.send(boss, boss.request("INVITE", "sip:101@example.com"))
    harness.send(our_phone, our_phone.reply(180, "INVITE"))
    harness.advance(1)
    assert boss.blf_states == {"101": "early"}


def test_decline_does_not_affect_other_phone_with_same_private_address(group):
    """Home routers all assign the same private addresses."""
    caller, declining, other = group.phones.values()
    for phone in (declining, other):
        group.send(phone, phone.register(expires="0"))
        register_behind_nat(group, phone)
    group.send(caller, caller.request("INVITE", "sip:200@example.com"))
    rings(group, "102", "103")
    group.send(declining, declining.reply(486, "INVITE", tag="another"))
    group.advance(1)
    assert caller.blf_states == {"102": "terminated", "103": "early"}


async def voicemail_policy(request):
    """A policy that sends unregistered users to voicemail; 200 is a group with one member."""
    if request.method == "SUBSCRIBE" and await request.accept_subscription():
        return
    if request.method == "REGISTER":
        request.save()
        return
    request.record_route()
    group = request.lookup("sip:103@example.com") if request.uri.user == "200" else []
    request.relay(request.lookup() or group or ["sip:mailbox@192.0.2.3:5070"])


def test_call_answered_by_voicemail_leaves_blf_idle(tmp_path):
    harness = Harness(tmp_path, "101", "103", policy=voicemail_policy)
    caller, desk = harness.phones.values()
    harness.phones["mailbox"] = mailbox = DeskPhone("mailbox", "192.0.2.3:5070")
    for user in ("102", "200"):
        harness.subscribe("101", user)
    for callee, number, final_state in ((mailbox, "102", "terminated"), (desk, "200", "")):
        for status, state in ((180, "early"), (200, "confirmed")):
            if status == 180:
                harness.send(caller, caller.request("INVITE", f"sip:{number}@example.com"))
            harness.send(callee, callee.reply(status, "INVITE"))
            harness.advance(1)
            assert caller.blf_states[number] == (final_state or state)


def test_keys_for_a_user_and_its_alias_coexist_on_one_phone(office_with_database):
    assert [subscribe_with_password(office_with_database, user) for user in ("102", "reception")] == [200, 200]
    office_with_database.world.worker.features[Authentication] = None
    ring(office_with_database, "101", "102")
    assert office_with_database.phones["101"].blf_states == {"102": "early", "reception": "early"}
