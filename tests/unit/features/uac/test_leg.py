"""Tests of `Leg`, used as a feature would use it."""

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.core.proxy_request import create_invite_on_behalf_of_user
from proxy.dialog.encoding.record import dialog_key
from proxy.dialog.feature_state.bridge import CallPartyReference
from proxy.dialog.states import EndReason
from proxy.features.uac.change import Change, LegState, Outcome, Urgency
from proxy.features.uac.credentials import PartyCredentials
from proxy.sip.message import parse
from tests.support.calls.world import address
from tests.support.features.fake_media_relay import MediaProxy, port_in, sdp
from tests.support.features.media_call import SDP_CONTENT_TYPE, Call

CHALLENGE = 'WWW-Authenticate: Digest realm="pbx", nonce="1", qop="auth"'


class LegCall(Call):
    """An established call, with the results of the server's requests in it."""

    def __init__(self, directory, timer: str = "") -> None:
        super().__init__(MediaProxy(directory))
        self.results, self.world = [], self.proxy.world
        self.send_invite()
        self.reply(self.bob, 200, "INVITE", sdp(5000), headers=f"{SDP_CONTENT_TYPE}|{timer}")
        self.ack()
        self.key = dialog_key(self.alice.invite.call_id, self.alice.invite.from_tag)

    @property
    def legs(self):
        return self.world.bridged_calls.legs

    def leg(self, phone):
        return self.legs.leg(CallPartyReference(self.key, b"", b"bob", phone is self.alice))

    def modify(self, phone, port: int = 6000, **options) -> None:
        self.leg(phone).modify(Change(sdp(port).encode() if port else b"", self.results.append, **options))
        self.proxy.deliver(self.world.collect_sent_messages())

    def end(self) -> None:
        self.world.bridged_calls.end_call(self.key, EndReason.MI_TERMINATION)
        self.proxy.deliver(self.world.collect_sent_messages())

    def sweep(self, seconds: float = 5.0) -> None:
        super().sweep(seconds)
        self.proxy.deliver(self.world.collect_sent_messages())

    def seconds_until_retry(self, phone) -> float:
        cseq, start = phone.last("INVITE").cseq, self.world.now
        while phone.last("INVITE").cseq == cseq and self.world.now < start + 12:
            self.proxy.wait(0.05)
        return self.world.now - start

    @property
    def outcomes(self):
        return [result.outcome for result in self.results]


@pytest.fixture
def call(tmp_path):
    return LegCall(tmp_path)


@pytest.mark.parametrize(("name", "shortest", "longest"), [("alice", 0, 2.06), ("bob", 2.1, 4.06)])
def test_glare_is_retried_after_a_random_delay_until_the_limit(call, name, shortest, longest):
    phone, delays = getattr(call, name), []
    call.modify(phone)
    while not call.results:
        call.reply(phone, 491, "INVITE")
        delays += [] if call.results else [round(call.seconds_until_retry(phone), 2)]
    assert shortest <= min(delays) < max(delays) <= longest
    assert (len(delays), call.outcomes) == (5, [Outcome.BUSY])


@pytest.mark.parametrize("has_crossed", [True, False])
def test_call_without_audio_does_not_wait_for_a_party_that_is_backing_off(call, has_crossed):
    call.modify(call.bob, urgency=Urgency.RESTORES_AUDIO)
    if has_crossed:
        call.proxy.send(call.bob, call.bob.in_dialog("INVITE", headers=SDP_CONTENT_TYPE, body=sdp(5002)))
    call.reply(call.bob, 491, "INVITE")
    assert (call.seconds_until_retry(call.bob) < 0.2) == has_crossed
    call.reply(call.bob, 491, "INVITE")
    assert call.seconds_until_retry(call.bob) > 2


@pytest.mark.parametrize("value", ["7", "7 (busy)", "7;duration=3"])
def test_retry_after_is_honoured(call, value):
    call.modify(call.alice)
    call.reply(call.alice, 500, "INVITE", headers=f"Retry-After: {value}")
    assert call.seconds_until_retry(call.alice) == pytest.approx(7, abs=0.06)
    call.reply(call.alice, 200, "INVITE", sdp(4000))
    assert call.outcomes == [Outcome.ACCEPTED]


def test_long_retry_after_does_not_postpone_the_next_attempt_past_a_session_expiry(call):
    call.modify(call.alice)
    call.reply(call.alice, 500, "INVITE", headers="Retry-After: 120")
    assert [(result.outcome, result.retry_after_s) for result in call.results] == [(Outcome.BUSY, 5)]


def test_500_without_retry_after_is_retried_once(call):
    call.modify(call.alice)
    call.reply(call.alice, 500, "INVITE"), call.seconds_until_retry(call.alice)
    assert not call.results
    call.reply(call.alice, 500, "INVITE")
    assert call.outcomes == [Outcome.REJECTED]


@pytest.mark.parametrize(
    ("is_overtaken", "headers", "is_immediate"), [(True, "", True), (False, "", False), (True, "Retry-After: 3", False)]
)
def test_500_is_retried_at_once_if_a_later_request_has_overtaken_the_offer(call, is_overtaken, headers, is_immediate):
    call.modify(call.bob)
    if is_overtaken:
        call.proxy.send(call.alice, call.alice.in_dialog("INFO"))
    call.reply(call.bob, 500, "INVITE", headers=headers)
    assert (call.seconds_until_retry(call.bob) < 0.2) == is_immediate
    call.reply(call.bob, 500, "INVITE")
    assert call.outcomes == [Outcome.REJECTED]


def test_offers_wait_in_order_of_urgency(call):
    (
        call.modify(call.bob, 6000),
        call.modify(call.bob, 6002),
        call.modify(call.bob, 6004, urgency=Urgency.RESTORES_AUDIO),
    )
    for port in (6000, 6004, 6002):
        assert port_in(call.bob.last("INVITE")) == port
        call.reply(call.bob, 200, "INVITE", sdp(5000))
    assert (call.outcomes, call.legs.exchanges) == ([Outcome.ACCEPTED] * 3, {})


def test_leg_is_freed_if_its_transaction_is_abandoned(call):
    call.modify(call.bob)
    layer = call.world.worker.transaction_layer
    layer.abandon_transaction(layer.find_client_transaction(call.bob.last("INVITE").branch, "INVITE"))
    call.proxy.wait(33)
    assert (call.outcomes, call.leg(call.bob).state) == ([Outcome.TIMED_OUT], LegState.IDLE)


@pytest.mark.parametrize("event", ["call ends", "worker crashes"])
def test_offer_that_no_feature_answers_is_held(call, event):
    call.modify(call.bob, 0)
    call.end() if event == "call ends" else call.proxy.restart()
    call.reply(call.bob, 200, "INVITE", sdp(5000))
    ack = call.bob.last("ACK")
    assert (ack.cseq, b"a=inactive" in ack.body) == (call.bob.last("INVITE").cseq, True)
    assert [sent.message.data for sent in call.proxy.send(call.bob, call.bob.last_sent("200"))] == [ack.data]


def test_only_the_first_2xx_changes_the_remote_target(call):
    call.modify(call.bob)
    for name in ("new", "newer"):
        call.reply(call.bob, 200, "INVITE", sdp(5000), contact=f"sip:{name}@192.0.2.2")
        assert call.bob.last("ACK").request_uri == call.leg(call.bob).party.contact == b"sip:new@192.0.2.2"


@pytest.mark.parametrize(
    ("status", "headers", "urgency", "tries_update"),
    [
        (405, "", Urgency.NORMAL, True),
        (501, "Allow: INVITE, BYE", Urgency.RESTORES_AUDIO, False),
        (488, "", Urgency.NORMAL, False),
        (488, "Allow: INVITE, UPDATE", Urgency.NORMAL, True),
        (403, "", Urgency.RESTORES_AUDIO, True),
        (481, "Allow: UPDATE", Urgency.RESTORES_AUDIO, False),
    ],
)
@pytest.mark.parametrize("update_status", [200, 405])
def test_rejected_reinvite_falls_back_to_update(call, status, headers, urgency, tries_update, update_status):
    call.modify(call.bob, urgency=urgency)
    call.reply(call.bob, status, "INVITE", headers=headers)
    if tries_update:
        assert call.bob.last("UPDATE").body == call.bob.last("INVITE").body
        call.reply(call.bob, update_status, "UPDATE", sdp(5000) * (update_status == 200))
    assert [result.status for result in call.results] == [200 if tries_update and update_status == 200 else status]


@pytest.mark.parametrize("refresher", ["uac", "uas"])
def test_offer_repeats_the_parties_session_timer(tmp_path, refresher):
    call = LegCall(tmp_path, f"Require: timer|Session-Expires: 90;refresher={refresher}")
    for phone in (call.alice, call.bob):
        call.modify(phone)
        value = "90;refresher=" + ("uas" if (refresher == "uac") == (phone is call.alice) else "uac")
        assert phone.last("INVITE").named(b"Session-Expires") == [value.encode()]
        call.reply(phone, 200, "INVITE", sdp(4000), headers=f"{SDP_CONTENT_TYPE}|Session-Expires: {value}")
    assert not call.leg(call.bob).party.dialog.session_timer_state, "the parties go on refreshing each other"


@pytest.mark.parametrize(("after_s", "granted", "is_needed"), [(5, True, False), (30, True, True), (5, False, True)])
def test_peer_is_refreshed_if_an_offer_postpones_or_stops_the_refresher(tmp_path, after_s, granted, is_needed):
    call = LegCall(tmp_path, "Require: timer|Session-Expires: 90;refresher=uas")
    call.sweep(after_s), call.modify(call.bob)
    call.reply(
        call.bob, 200, "INVITE", sdp(5000), headers=SDP_CONTENT_TYPE + "|Session-Expires: 90;refresher=uas" * granted
    )
    call.sweep(45 - after_s)
    refreshes = [message for message in call.alice.received if message.is_request]
    assert [message.named(b"Session-Expires") for message in refreshes] == [[b"90;refresher=uac"]] * is_needed


def test_session_timer_follows_the_parties_own_reinvite_and_a_422(tmp_path):
    call = LegCall(tmp_path, "Session-Expires: 90;refresher=uac")
    call.request(call.bob, "UPDATE")
    call.reply(call.alice, 200, "UPDATE", headers="Session-Expires: 120;refresher=uac")
    call.modify(call.bob)
    assert call.bob.last("INVITE").named(b"Session-Expires") == [b"120;refresher=uas"]
    call.reply(call.bob, 422, "INVITE", headers="Min-SE: 600")
    invite = call.bob.last("INVITE")
    assert invite.named(b"Session-Expires") + invite.named(b"Min-SE") == [b"600;refresher=uas", b"600"]


def test_call_without_session_timer_gets_none(call):
    call.modify(call.bob)
    assert not call.bob.last("INVITE").named(b"Session-Expires")


@pytest.mark.parametrize("party", [b"bob@example.com", b"192.0.2.2", b"alice@example.com"])
@pytest.mark.parametrize("method", ["INVITE", "BYE"])
def test_challenge_gets_only_the_partys_own_credentials(call, party, method):
    call.world.worker.features[PartyCredentials] = PartyCredentials({party: (b"provider", b"secret")})
    call.modify(call.bob) if method == "INVITE" else call.end()
    first, is_own = call.bob.last(method), not party.startswith(b"alice")
    call.reply(call.bob, 401, method, headers=CHALLENGE)
    second = call.bob.last(method)
    assert (second.cseq - first.cseq, b'username="provider"' in second.data) == (is_own, is_own)
    if is_own:
        call.reply(call.bob, 401, method, headers=CHALLENGE)
    (warning,) = [event[1] for event in call.world.log.events if event[0] == "warning"]
    assert ("rejects our credentials" if is_own else "[dialog] credentials") in warning
    assert call.world.count("sipherd:own_requests_challenged") == 1


def test_challenged_refresh_keeps_the_reconnect_grace(call):
    call.world.worker.features[PartyCredentials] = PartyCredentials({b"192.0.2.2": (b"provider", b"secret")})
    call.modify(call.bob)
    call.reply(call.bob, 200, "INVITE", sdp(5000), headers=f"{SDP_CONTENT_TYPE}|Session-Expires: 90;refresher=uac")
    call.sweep(45), call.reply(call.bob, 401, "INVITE", headers=CHALLENGE)
    assert call.bob.last("INVITE").named(b"Authorization")
    call.sweep(35)
    assert call.leg(call.bob).party.dialog.is_live


@pytest.mark.parametrize("method", ["INFO", "INVITE", "BYE"])
@pytest.mark.parametrize("crashes", [False, True])
def test_first_request_with_cseq_0_follows_the_servers(call, method, crashes):
    call.modify(call.alice), call.reply(call.alice, 200, "INVITE", sdp(4000))
    own, request = call.alice.last("INVITE").cseq, call.bob.in_dialog(method, cseq="0")
    for _ in range(1 + crashes):
        (forwarded,) = [sent.message for sent in call.proxy.send(call.bob, request) if sent.message.is_request]
        assert forwarded.cseq == own + 1
        crashes and call.proxy.restart()
    sent = call.proxy.send(call.alice, call.alice.reply(486, method))
    assert [each.message.cseq for each in sent if each.message.status] == [0]
    call.request(call.bob, "OPTIONS")
    assert call.alice.last("OPTIONS").cseq == own + 2


@pytest.mark.parametrize("ended_by", ["party", "server"])
@pytest.mark.parametrize("crashes", [False, True])
def test_dependent_leg_is_invited_modified_and_ends_with_its_call(call, ended_by, crashes):
    """This is all that a recorder has to do."""
    recorder, worker = call.proxy.phone("recorder", 9), call.world.worker
    own = ScriptedPhone("server", address("192.0.2.100:5060"))
    invite = parse(own.request("INVITE", recorder.aor, headers=SDP_CONTENT_TYPE, body=sdp(7000)))
    request, key = (
        create_invite_on_behalf_of_user(worker, invite, own.at, 0, None),
        dialog_key(invite.call_id, invite.from_tag),
    )

    async def route(request) -> None:
        request.relay(request.lookup())

    call.legs.leg(CallPartyReference(key, b"", b"", False)).invite(request, own.at, call.key, call.results.append)
    call.legs.add_dependent_leg(call.leg(call.bob).party.dialog, key)
    request.run(route), call.proxy.deliver(call.world.collect_sent_messages())
    call.reply(recorder, 200, "INVITE", sdp(8000)), call.proxy.wait(0)
    leg = call.legs.leg(call.results[0].callee)
    leg.confirm(), call.sweep(40)
    leg.modify(Change(sdp(7002).encode(), call.results.append)), call.proxy.deliver(call.world.collect_sent_messages())
    call.reply(recorder, 200, "INVITE", sdp(8000))
    assert call.outcomes == [Outcome.ACCEPTED] * 2
    crashes and call.proxy.restart()
    if ended_by == "server":
        call.end()
    else:
        call.request(call.alice, "BYE"), call.reply(call.bob, 200, "BYE"), call.sweep()
    assert [each.method for each in recorder.received if each.is_request] == ["INVITE", "ACK", "INVITE", "ACK", "BYE"]
