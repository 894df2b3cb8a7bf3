"""`request.forward_target()`: mobiles ring beside the phones, and the branch that answers decides who pays."""

from __future__ import annotations

from itertools import permutations

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.dialog import infer_answer
from proxy.dialog.encoding.branch_hash import hash_via_branch
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.encoding.optional_fields import FORWARDS_FIELD, PARALLEL_FORWARDS_FIELD
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE
from proxy.dialog.replication.deferred_messages import (
    CalleeRoutingInfo,
    MessageAwaitingDialog,
    apply_deferred_message_to_dialog,
)
from proxy.dialog.replication.replica_merge import DialogCodec
from proxy.dialog.states import DialogEvent
from proxy.dialog.view import DialogView
from proxy.shm.named_values import decode_pairs, encode_pairs
from sipherd.testing.fake_worker import Sent
from tests.support.features.fake_media_relay import FakeRelaySet, port_in, sdp
from tests.support.features.gateway_calls import challenge, requests
from tests.support.features.takeover_node import BOB, NORTH, SOUTH, VOICEMAIL, Node, summary

POLICY = """
import pydantic
import sipherd

@sipherd.user_settings
class Service(pydantic.BaseModel):
    mobile: str = ""
    always: str = ""
    no_answer: str = ""
    members: list[str] = []
    is_barred: bool = False
    limit: int = 1
    seconds: int = 60

@sipherd.on_request("INVITE")
async def call(request):
    if "X-Anchor" in request.headers:
        request.anchor_media()
        request.hide_topology(call_id=True)
    if callee := await request.find_user(request.uri.user):
        await call_user(request, callee)
    elif user := await request.authorize():
        if user.settings.is_barred or not request.join_profile("caller", user.aor, limit=user.settings.limit):
            request.reply(403, "Barred")
        elif request.uri.user == "+0":
            raise KeyError("a bug")
        else:
            request.dialog.set_timeout(user.settings.seconds)
            request.dialog.set_variable("price", user.name)
            request.change_to(user=request.uri.user)
            request.headers["X-Payer"] = user.name
            request.headers["X-Parallel"] = str(request.is_parallel_forward)
            await request.relay_to("trunk")

async def call_user(request, callee):
    if callee.settings.always:
        await request.forward(callee.settings.always, by=callee)
        return
    users = [callee, *[await request.find_user(name) for name in callee.settings.members]]
    mobiles = [request.forward_target(user.settings.mobile, by=user) for user in users if user.settings.mobile]
    if "X-Join" in request.headers:
        request.relay(request.lookup(), timeout=20)
        ringing = request.forward(callee.settings.mobile, by=callee)
    else:
        ringing = request.relay([*mobiles, *request.lookup()], timeout=20)
    request.dialog.set_variable("callee", callee.name)
    result = await ringing
    request.log("rang", status=result.status, had_ringing=result.had_ringing)
    if not result.ok and callee.settings.no_answer:
        result = await request.forward(callee.settings.no_answer, by=callee)
    if not (result.ok or "X-No-Voicemail" in request.headers):
        await request.relay_to("voicemail")
"""
MOBILE, OTHER_MOBILE = "+4915100", "+4915200"
SDP = {"Content-Type": "application/sdp"}
NO_LIMIT_S = 43_200
FREE = ("", None, NO_LIMIT_S, [])


class Office(Node):
    """Bob has a desk phone and a mobile. Carol and Dave have no phone."""

    def __init__(self, directory, is_anchored: bool = False, policy: str = POLICY) -> None:
        super().__init__(directory, policy)
        self.relays = FakeRelaySet(self.world) if is_anchored else None
        self.users.passwords.update(bob="secret", carol="secret", dave="secret")
        self.users.settings.update(bob={"mobile": MOBILE}, carol={}, dave={})

    def call(self, user: str = "bob", **headers: str) -> list[Sent]:
        """Call a user, let all callees ring, and return their INVITEs."""
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        names |= SDP | ({"X-Anchor": "1"} if self.relays else {})
        sent = self.request("INVITE", f"sip:{user}@example.com", headers=names, body=sdp(4000))
        self.key = b"%b\0%b" % (self._sent_invites[-1][0].call_id, self._sent_invites[-1][0].from_tag)
        invites = requests(sent + self.advance(0))
        for invite in invites:
            self.answer(invite, 180)
        return invites

    def pick_up(self, invite: Sent) -> list[Sent]:
        """Answer, and return what follows, except the INVITEs that a takeover retransmits."""
        sent = self.answer(invite, 200, headers=SDP, body=sdp(5000)) + self.advance(0.2)
        return [each for each in sent if not each.line.startswith("INVITE")]

    def disrupt(self, fault: str) -> None:
        if fault == "failover":
            self.set_active(False, True)
        elif fault:
            self._replace_worker(self.takeover.own_node_and_pid[1] + 1)
            if self.relays:
                self.relays.start_worker()
            if fault == "stateless":  # as if the call could not be resumed
                self.takeover.call_tracker.failover.call_setup_takeover = None
            elif fault == "crash":
                self.takeover.resume_orphaned_calls()
        self.advance(0.2)

    def counted(self) -> list[str]:
        """Return the users and gateways whose limits count a call, once per call."""
        profiles, wall = self.takeover.dialog_store.profiles, self.world.worker.wall
        keys = [(b"caller", b"%b@example.com" % name) for name in (b"bob", b"carol", b"dave")]
        keys += [(GATEWAY_CALLS_PROFILE, name) for name in (b"north", b"south")]
        return [key[1].decode().partition("@")[0] for key in keys for _ in range(profiles.count_dialogs(*key, wall))]

    def terms(self) -> tuple[str, str | None, int, list[str]]:
        """Return the forwarding user, the price, the maximum duration, and `counted`."""
        record, price = self.record, self.dialog.variable(b"price")
        assert DialogCodec().is_valid_body(self.dialog.encoded_record)
        assert record.timeout_at - record.answered_ms // 1_000 == record.lifetime_s
        user = build_cdr(record)["forwarded_by"].partition("@")[0]
        return user, price and price.decode(), record.lifetime_s, self.counted()

    def forward_codes(self) -> list[int | None]:
        return [each.get("code") for each in build_cdr(self.record)["forwards"]]

    def results(self) -> list[tuple[int, bool]]:
        return [(each["status"], each["had_ringing"]) for _, event, each in self.world.log.events if event == "rang"]


@pytest.fixture
def office(tmp_path):
    office = Office(tmp_path)
    yield office
    assert not [event for level, event, _ in office.world.log.events if level == "error" and event != "policy failed"]


@pytest.fixture(params=["plain", "anchored and hidden"])
def any_office(request, tmp_path):
    office = Office(tmp_path, request.param != "plain")
    yield office
    assert not [event for level, event, _ in office.world.log.events if level == "error"]


def sent_to(invites: list[Sent], *hosts: str) -> list[Sent]:
    return [each for host in hosts for each in invites if each.to.host.decode() == host]


def paid_by(user: str, gateway: str = "north", seconds: int = 60) -> tuple[str, str, int, list[str]]:
    return user, user, seconds, [user, gateway]


FAULTS = ["", "crash", "crash, then a response", "failover"]


def test_only_the_mobile_gets_the_changes_of_its_forward(office):
    phone, mobile = sent_to(office.call(Supported="100rel, timer"), BOB, NORTH)
    names = ("To", "Diversion", "X-Payer", "Supported")
    assert [phone.header(name) for name in names] == ["<sip:bob@example.com>", None, None, "100rel, timer"]
    diversion = "<sip:bob@example.com>;reason=follow-me;counter=1"
    assert [mobile.header(name) for name in names] == [f"<sip:{MOBILE}@example.com>", diversion, "bob", "timer"]
    assert (office.counted(), mobile.header("X-Parallel")) == (["bob", "north"], "True")


@pytest.mark.parametrize("fault", [*FAULTS, "stateless"])
@pytest.mark.parametrize("answers", [BOB, NORTH])
def test_the_branch_that_answers_decides(any_office, answers, fault):
    office, other = any_office, {BOB: NORTH, NORTH: BOB}[answers]
    (invite,) = sent_to(office.call(), answers)
    office.disrupt(fault)
    sent = office.pick_up(invite)
    assert summary(sent) == (["200"] if fault == "stateless" else ["200", f"CANCEL {other}"])
    assert sent[0].header("To").startswith("<sip:bob@example.com>") or fault == "stateless"
    assert port_in(sent[0].message) == (15_000 if office.relays else 5_000)
    assert (office.terms(), office.forward_codes()) == ((FREE, [487]) if answers == BOB else (paid_by("bob"), [None]))
    cdr = build_cdr(office.record, [b"callee"])
    assert (cdr["number"], cdr["variables"]) == ("" if answers == BOB else MOBILE, {"callee": "bob"})
    office.follow_up(sent[0], "ACK")
    office.answer(office.follow_up(sent[0], "BYE")[0], 200)
    assert (office.counted(), office.dialog.is_live) == ([], False)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("answers", [BOB, NORTH])
def test_forward_joins_a_running_relay(office, answers, fault):
    (invite,) = sent_to(office.call(X_Join="1"), answers)
    office.disrupt(fault)
    assert len(summary(office.pick_up(invite))) == 2
    assert (office.terms(), office.results()[-1][0]) == (FREE if answers == BOB else paid_by("bob"), 200)


@pytest.mark.parametrize("fault", FAULTS)
def test_second_carrier_is_tried_while_the_phone_rings(any_office, fault):
    office, headers = any_office, SDP | ({"X-Anchor": "1"} if any_office.relays else {})
    sent = office.request("INVITE", "sip:bob@example.com", headers=headers, body=sdp(4000))
    office.key = b"%b\0%b" % (office._sent_invites[-1][0].call_id, office._sent_invites[-1][0].from_tag)
    phone, north = sent_to(sent + office.advance(0), BOB, NORTH)
    office.answer(phone, 180)
    (north,) = requests(office.answer(north, 407, headers=challenge()) + office.advance(0))
    office.disrupt(fault)
    (south,) = sent_to(requests(office.answer(north, 503) + office.advance(0.2)), SOUTH)
    assert (south.header("X-Payer"), south.message.cseq) == ("bob", phone.message.cseq)
    office.answer(south, 180)
    office.disrupt(fault)
    assert summary(office.pick_up(south)) == ["200", f"CANCEL {BOB}"]
    assert office.terms() == paid_by("bob", "south")


@pytest.mark.parametrize(
    ("refuse", "code"),
    [
        (lambda office: office.users.settings["bob"].update(is_barred=True), 403),
        (lambda office: office.users.settings["bob"].update(limit=0), 403),
        (lambda office: office.users.settings["bob"].update(mobile="112"), 403),
        (lambda office: office.users.settings["bob"].update(mobile="bob"), 480),
        (lambda office: office.users.settings["bob"].update(mobile="carol"), 480),  # whose voicemail would answer
        (lambda office: office.users.settings["bob"].update(mobile="+0"), 500),
        (lambda office: office.users.suspended.add("bob"), 403),
        (lambda office: [office.gateway(name, enabled=False) for name in ("north", "south")], 503),
    ],
)
def test_refused_mobile_does_not_affect_the_phone(office, refuse, code):
    refuse(office)
    (phone,) = office.call(X_No_Voicemail="1")
    assert (office.counted(), office.forward_codes()) == ([], [code])
    assert summary(office.answer(phone, 486)) == [f"ACK {BOB}", "486"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("status", [302, 404, 486, 603])
def test_failed_mobile_leaves_the_phone_ringing(office, status, fault):
    phone, mobile = sent_to(office.call(), BOB, NORTH)
    assert (summary(office.answer(mobile, status)), office.counted()) == ([f"ACK {NORTH}"], [])
    office.disrupt(fault)
    assert summary(office.pick_up(phone)) == ["200"]
    assert (office.terms(), office.forward_codes()) == (FREE, [480 if status == 302 else status])


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("user", ["bob", "carol"])
def test_mobile_rings_on_without_a_phone(office, user, fault):
    office.users.settings[user] = {"mobile": MOBILE}
    invites = office.call(user)
    for phone in sent_to(invites, BOB):
        office.answer(phone, 486)
    office.disrupt(fault)
    assert (summary(office.pick_up(*sent_to(invites, NORTH))), office.terms()) == (["200"], paid_by(user))


@pytest.mark.parametrize(("status", "result"), [(486, 486), (603, 486), (402, 480)])
def test_caller_learns_only_whether_the_mobile_is_busy(office, status, result):
    office.users.settings["carol"] = {"mobile": MOBILE}
    (mobile,) = office.call("carol", X_No_Voicemail="1")
    assert (summary(office.answer(mobile, status))[-1], office.results()) == (str(result), [(result, True)])
    assert (build_cdr(office.record)["forwarded_by"], office.counted()) == ("", [])


@pytest.mark.parametrize("fault_after", FAULTS[:2])
@pytest.mark.parametrize("fault", FAULTS[:2] + FAULTS[3:])
def test_ring_timeout_cancels_all_and_voicemail_is_free(any_office, fault, fault_after):
    office = any_office
    office.call()
    office.disrupt(fault)
    sent = office.advance(20.4)
    assert set(summary(sent)) == {f"CANCEL {BOB}", f"CANCEL {NORTH}", f"INVITE {VOICEMAIL}"}
    voicemail = sent_to(sent, VOICEMAIL)[0]
    assert (voicemail.header("X-Payer"), office.results(), office.counted()) == (None, [(408, True)], [])
    office.disrupt(fault_after)
    assert "200" in summary(office.pick_up(voicemail))
    assert (office.terms(), office.forward_codes()) == (FREE, [408])


@pytest.mark.parametrize("fault", FAULTS)
def test_callers_cancel_ends_all(any_office, fault):
    office, invites = any_office, any_office.call()
    office.disrupt(fault)
    assert {"200", f"CANCEL {BOB}", f"CANCEL {NORTH}"} <= set(summary(office.hang_up() + office.advance(0.2)))
    sent = [each for invite in invites for each in office.answer(invite, 487)]
    assert (summary(sent)[2:], office.counted(), office.dialog.is_live) == (["487"], [], False)


def test_resumed_call_passes_a_rate_limit_that_it_has_used_up(tmp_path):
    line = '    if not (request.transferred_by or request.rate_limit("in", 1, "SECOND")): return request.reply(503)\n'
    office = Office(tmp_path, policy=POLICY.replace('    if "X-Anchor"', line + '    if "X-Anchor"'))
    office.call()
    office.disrupt("crash")
    assert f"INVITE {VOICEMAIL}" in summary(office.advance(20.4))


def test_phone_that_declines_cancels_the_mobile(office):
    phone, mobile = sent_to(office.call(), BOB, NORTH)
    assert f"CANCEL {NORTH}" in summary(office.answer(phone, 603))
    assert (summary(office.answer(mobile, 487))[-1], office.results()) == (f"INVITE {VOICEMAIL}", [(603, True)])


def test_phone_with_a_low_q_rings_at_once(office):
    office.register("sip:bob@example.com", f"sip:bob@{BOB}", q="0.5")
    assert len(office.call()) == 2


def test_early_media_of_the_carrier_becomes_ringing(any_office):
    phone, mobile = sent_to(any_office.call(), BOB, NORTH)
    (ringing,) = any_office.answer(mobile, 183, headers=SDP | {"P-Early-Media": "sendonly"}, body=sdp(5000))
    seen = ringing.line, ringing.body, ringing.header("Content-Type"), ringing.header("P-Early-Media")
    assert seen == ("180 Ringing", b"", None, None)
    assert any_office.answer(phone, 183, headers=SDP, body=sdp(6000))[0].body


def list_payers(office: Office) -> list[tuple[str, str]]:
    rows = office.takeover.dialog_store.table.scan(0, 10_000)[0]
    return sorted((cdr["forwarded_by"], cdr["number"]) for cdr in (build_cdr(decode_dialog_record(*r)) for r in rows))


def test_mobile_that_answers_just_after_the_phone_is_hung_up_and_billed(any_office):
    office = any_office
    phone, mobile = sent_to(office.call(), BOB, NORTH)
    if office.relays:  # the second 2xx arrives while the first is at the relay
        office.relays.relay.defers_responses = True
        assert office.pick_up(phone) + office.pick_up(mobile) == []
        office.relays.relay.respond()
        office.advance(0)
    else:
        office.pick_up(phone)
    assert summary(office.pick_up(mobile)) == [f"ACK {NORTH}", f"BYE {NORTH}"]
    assert (office.terms(), list_payers(office)) == (FREE, [("", ""), ("bob@example.com", MOBILE)])


def test_phone_that_answers_just_after_the_mobile_does_not_change_the_payer(any_office):
    phone, mobile = sent_to(any_office.call(), BOB, NORTH)
    any_office.pick_up(mobile)
    assert summary(any_office.pick_up(phone)) == ["200"]
    assert (any_office.terms(), list_payers(any_office)) == (paid_by("bob"), [("bob@example.com", MOBILE)])


def test_mobile_that_answers_at_the_ring_timeout_is_billed(office):
    (mobile,) = sent_to(office.call(), NORTH)
    office.answer(sent_to(office.advance(20.1), VOICEMAIL)[0], 100)
    assert summary(office.pick_up(mobile)) == ["200", f"CANCEL {VOICEMAIL}"]
    assert (office.terms(), office.forward_codes()) == (paid_by("bob"), [None])


def test_same_mobile_can_be_called_again_after_the_ring_timeout(office):
    office.users.settings["bob"].update(no_answer=MOBILE)
    (first,) = sent_to(office.call(), NORTH)
    (second,) = requests(office.advance(20.1))
    assert second.message.branch != first.message.branch
    office.answer(first, 487)
    assert "200" in summary(office.pick_up(second))
    assert (office.terms(), office.forward_codes()) == (paid_by("bob"), [408, None])


@pytest.mark.parametrize("fault", [*FAULTS, "stateless"])
@pytest.mark.parametrize("answers", ["carol", "dave"])
def test_each_mobile_of_a_group_has_its_own_payer(any_office, answers, fault):
    office, seconds = any_office, {"carol": 100, "dave": 200}
    office.users.settings["bob"].update(members=["carol", "dave"])
    for name, limit_s in seconds.items():  # they share a number, and so the To tag
        office.users.settings[name] = {"mobile": OTHER_MOBILE, "seconds": limit_s}
    mobiles = {each.header("X-Payer"): each for each in sent_to(office.call(), NORTH)}
    assert office.counted() == ["bob", "carol", "dave", "north"]
    office.answer(mobiles["bob"], 486)
    assert office.counted() == ["carol", "dave", "north"]
    office.disrupt(fault)
    answer = office.pick_up(mobiles[answers])[0]
    assert len({each.message.cseq for each in mobiles.values()}) == 3  # or the carrier would respond 482
    assert (answer.message.status, answer.message.cseq) == (200, mobiles["bob"].message.cseq)
    assert office.follow_up(answer, "ACK")[0].message.cseq == mobiles[answers].message.cseq
    assert office.terms() == paid_by(answers, seconds=seconds[answers])
    assert office.forward_codes() == [486, *(None if name == answers else 487 for name in seconds)]


def test_number_of_mobiles_is_limited(office):
    names = [f"user{number}" for number in range(25)]
    office.users.passwords.update(dict.fromkeys(names, "secret"))
    office.users.settings.update({name: {"mobile": f"+49151{name[4:]}"} for name in names}, bob={"members": names})
    mobiles = sent_to(office.call(), NORTH)
    office.pick_up(mobiles[-1])
    assert (len(mobiles), office.terms()[:2]) == (20, ("user19", "user19"))


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("answers", [BOB, NORTH])
@pytest.mark.parametrize("setting", ["always", "mobile"])
def test_forwards_can_be_nested(office, setting, answers, fault):
    office.users.settings.update(bob={"mobile": "carol"}, carol={setting: MOBILE})
    (invite,) = sent_to(office.call(), answers)
    office.disrupt(fault)
    assert len(summary(office.pick_up(invite))) == 2
    expected = (FREE, [487, 487]) if answers == BOB else (paid_by("carol"), [None, None])
    assert (office.terms(), office.forward_codes()) == expected


@pytest.mark.parametrize("change", [{"mobile": ""}, {"mobile": OTHER_MOBILE}, {"is_barred": True}, {"always": "dave"}])
@pytest.mark.parametrize("answers", [BOB, NORTH])
def test_setting_that_changes_before_a_crash_does_not_change_the_payer(office, answers, change):
    (invite,) = sent_to(office.call(), answers)
    office.users.settings["bob"].update(change)
    office.disrupt("crash")
    assert len(summary(office.pick_up(invite))) == 2
    assert office.terms() == (FREE if answers == BOB else paid_by("bob"))


@pytest.mark.parametrize("answers", [BOB, NORTH])
def test_node_that_has_missed_the_2xx_finds_the_payer_by_the_tag(office, answers):
    (invite,) = sent_to(office.call(), answers)
    dialog = office.dialog
    dialog.select_sender(office._callee_to_tag(invite.message, invite.to).encode(), True)
    dialog.update(infer_answer)
    assert office.terms() == (FREE if answers == BOB else paid_by("bob"))


@pytest.mark.parametrize("peer_has_2xx", [True, False])
def test_replica_that_has_missed_the_forward_learns_the_payer(office, peer_has_2xx):
    (mobile,) = sent_to(office.call(), NORTH)
    ringing = office.dialog.encoded_record
    office.pick_up(mobile)
    answered, unaware = office.dialog.encoded_record, office.dialog.copy()
    unaware.forwarded_by, unaware.lifetime_s, unaware.version = b"", NO_LIMIT_S, unaware.version + 1
    unaware.put_optional_field(b"forwards", b"")
    unaware.put_profiles([])
    merged = DialogCodec().merge(unaware.encoded_record, answered if peer_has_2xx else ringing)
    call = DialogView(office.key, merged)
    assert (call.forwarded_by, call.lifetime_s, call.profiles()) == (b"bob@example.com", 60, office.dialog.profiles())
    assert DialogCodec().merge(merged, ringing) == merged


def test_answer_to_an_unreplicated_forward_is_not_billed_to_another_at_the_same_carrier(office):
    office.users.settings.update(bob={"mobile": MOBILE, "members": ["carol"]}, carol={"mobile": OTHER_MOBILE})
    mobiles = {each.header("X-Payer"): each for each in sent_to(office.call(), NORTH)}
    ringing = office.dialog.encoded_record

    def forget_carol(call):
        for name in (FORWARDS_FIELD, PARALLEL_FORWARDS_FIELD):
            call.put_optional_field(name, encode_pairs(decode_pairs(call.get_optional_field(name))[:1]))
        return True

    office.dialog.update(forget_carol)
    office.disrupt("stateless")
    office.pick_up(mobiles["carol"])
    cdr = build_cdr(office.record)
    assert (cdr["forwarded_by"], cdr["number"], cdr["gateways"]) == ("", "", "north")
    merged = DialogView(office.key, DialogCodec().merge(office.dialog.encoded_record, ringing))
    assert (merged.forwarded_by, merged.outgoing_called_number) == (b"carol@example.com", OTHER_MOBILE.encode())


@pytest.mark.parametrize("events", [*permutations([DialogEvent.INVITE_2XX, DialogEvent.ACK, DialogEvent.BYE])])
@pytest.mark.parametrize("answers", ["bob", "carol", None])
def test_call_that_went_through_a_peer_without_its_record_gets_its_payer(office, answers, events):
    """No provisional response has shown the callee's tag, and the peer's observations arrive in any order."""
    office.users.settings.update(bob={"mobile": MOBILE, "members": ["carol"]}, carol={"mobile": OTHER_MOBILE})
    (invite,) = [each for each in office.call() if each.header("X-Payer") == answers]
    dialog, address = office.dialog, invite.to.hostport
    for event in events:
        parties = dialog.call_id, dialog.caller.tag, b"unseen", event != DialogEvent.INVITE_2XX, dialog.did
        message = MessageAwaitingDialog(event, *parties, dialog.store.wall_ms, 0, dialog.invite_cseq, 200)
        if event == DialogEvent.INVITE_2XX:
            callee = CalleeRoutingInfo(address, b"", b"sip:" + address, b"")
            message = message._replace(branch_hash=hash_via_branch(invite.message.branch), callee_addresses=callee)
        apply_deferred_message_to_dialog(dialog.store, message)
        assert DialogCodec().is_valid_body(office.dialog.encoded_record)
    cdr = build_cdr(office.record)
    routes = {"bob": ("north", MOBILE), "carol": ("north", OTHER_MOBILE), None: ("", "")}
    assert (cdr["forwarded_by"].partition("@")[0], cdr["gateways"], cdr["number"]) == (answers or "", *routes[answers])
    assert office.forward_codes() == [None if name == answers else 487 for name in ("bob", "carol")]
    assert office.counted() == []
