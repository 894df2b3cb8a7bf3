"""Tests for session timers (RFC 4028) while a transfer target rings, and after the transfer."""

import pytest

from tests.support.b2bua.blind_transfer import media_of
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.random_transfer import SDP_BY_PARTY, RandomTransfer, sdp_with_new_port
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls import policies
from tests.support.features.blf_harness import Harness
from tests.support.features.fake_media_relay import FakeRelaySet

TIMER = "Supported: timer|Session-Expires: 90;refresher=uas"


class SessionTimerTransfer(RandomTransfer):
    """A transfer with session timers.

    The carrier does not support UPDATE and leaves refreshing to the proxy; 102 refreshes its own
    session.
    """

    def __init__(self, directory, policy, has_relay: bool = False, is_b2bua: bool = True) -> None:
        async def b2bua_policy(request) -> None:
            if is_b2bua and request.method == "INVITE" and not request.in_dialog:
                request.b2bua()
            await policy(request)

        self.has_relay = has_relay
        super().__init__(directory, b2bua_policy)
        self.respond("103", 180)

    def connect(self, sdp: str) -> None:
        self.relays = FakeRelaySet(self.world) if self.has_relay else None
        carrier, second, lines = self.carrier, self.transferor, f"{SDP}|{TIMER}"
        self.send(carrier, carrier.request("INVITE", second.aor, headers=lines, body=sdp))
        self.send(second, second.reply(200, "INVITE", headers=lines, body=SDP_BY_PARTY["102"]))
        self.send(carrier, carrier.ack(carrier.final_response()))

    def accept(self, name: str, sdp: str) -> None:
        """Answer the last INVITE of phone `name`, making the proxy the refresher."""
        phone, lines = self.phones[name], f"{SDP}|Session-Expires: 90;refresher=uac"
        self.responded.add((phone.last("INVITE").branch, "INVITE"))
        self.send(phone, phone.reply(200, "INVITE", headers=lines, body=sdp))

    def methods_after(self, seconds: float) -> list[str]:
        """Advance `seconds` and return the methods that the carrier receives."""
        self.new_methods(self.carrier)
        self.deliver(self.world.wait(seconds))
        self.sweep()
        return self.new_methods(self.carrier)


@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize(
    ("policy", "answers"),
    [
        (policies.transfer_cancel_on_leave, []),
        (policies.transfer_on_hold, ["carrier"]),
        (policies.transfer_music, ["moh", "carrier", "102"]),
        (policies.transfer_music_renegotiate, ["carrier", "moh", "102"]),
    ],
)
def test_refresh_without_update_support_repeats_last_sdp(tmp_path, policy, answers, has_relay):
    """The transfer target's SDP is offered only after the refresh completes (RFC 3261 §14.1)."""
    harness = SessionTimerTransfer(tmp_path, policy, has_relay)
    carrier = harness.carrier
    for name in answers:
        if name != "102" or not has_relay:  # a relay silences the transferor without a re-INVITE
            harness.respond(name)
    bodies = [message.body for message in carrier.received if message.body][-1]
    assert harness.methods_after(38) == []
    assert harness.methods_after(7) == ["INVITE"]
    assert carrier.last("INVITE").body == bodies
    assert carrier.last("INVITE").named(b"Session-Expires") == [b"90;refresher=uac"]
    harness.respond("103")
    assert carrier.last("INVITE").body == bodies
    harness.respond("carrier")
    assert carrier.last("INVITE").body != bodies


@pytest.mark.parametrize(("status", "seconds"), [(200, 45), (488, 45), (491, 2), (481, 0)])
def test_next_refresh_is_scheduled_by_response_status(tmp_path, status, seconds):
    """The departed transferor's session timer does not end the call, even after a worker crash."""
    harness = SessionTimerTransfer(tmp_path, policies.transfer_renegotiate)
    carrier = harness.carrier
    harness.hang_up("102")
    assert harness.methods_after(45) == ["INVITE"]
    first = carrier.last("INVITE").cseq
    harness.world.start_worker()
    harness.sweep()
    assert harness.methods_after(5) == ["INVITE"]
    assert carrier.last("INVITE").cseq == first + 1
    harness.respond("103", 180)
    harness.respond("carrier", status)
    if not seconds:
        assert carrier.last("BYE")
        return
    if status != 491:
        assert harness.methods_after(seconds - 3) == []
    harness.methods_after(3)
    assert carrier.last("INVITE").cseq == first + 2


@pytest.mark.parametrize("is_bye_crossing", [False, True])
def test_481_to_refresh_waits_for_crossing_bye(tmp_path, is_bye_crossing):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_renegotiate)
    carrier = harness.carrier
    assert harness.methods_after(45) == ["INVITE"]
    harness.deliver(harness.world.deliver(carrier.reply(481, "INVITE"), carrier.at))
    assert "BYE" not in harness.new_methods(carrier)
    if is_bye_crossing:
        harness.hang_up("carrier")
    assert ("BYE" in harness.new_methods(carrier) + harness.methods_after(1)) != is_bye_crossing


def test_no_refresh_while_transfer_offer_is_pending(tmp_path):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_music)
    harness.respond("moh", 180)
    assert harness.methods_after(40) == []
    harness.respond("moh")
    offer = harness.carrier.last("INVITE")
    harness.methods_after(4)
    assert harness.carrier.last("INVITE").data == offer.data


def test_no_refresh_follows_pending_bye(tmp_path):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_cancel_on_leave)
    assert harness.methods_after(40) == []
    harness.hang_up("102")
    assert "INVITE" not in harness.methods_after(6)


def test_media_server_and_target_wait_for_pending_refresh(tmp_path):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_music)
    harness.respond("moh", 180)
    assert harness.methods_after(45) == ["INVITE"]
    harness.respond("moh"), harness.respond("103")
    for name in ("102", "moh", "103"):
        assert media_of(harness.carrier.last("INVITE").body) == media_of(SDP_BY_PARTY[name])
        harness.respond("carrier")


def test_replacement_worker_repeats_invite_with_original_sdp(tmp_path):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_cancel_on_leave)
    carrier, invite = harness.carrier, harness.target.last("INVITE")
    lines = f"{SDP}|{TIMER}"
    harness.send(carrier, carrier.in_dialog("INVITE", headers=lines, body=sdp_with_new_port("carrier")))
    harness.respond("102")
    harness.world.start_worker()
    harness.sweep_three_times()
    assert {message.body for message in harness.target.received if message.is_request} == {invite.body}
    harness.send(carrier, carrier.ack(carrier.final_response()))


def assert_refreshed(harness: SessionTimerTransfer, *names: str) -> None:
    """Assert that at half the session interval each phone gets a re-INVITE with its last SDP."""
    phones = [harness.phones[name] for name in names]
    bodies = [[message.body for message in phone.received if message.body][-1] for phone in phones]
    assert harness.methods_after(45) == ["INVITE"]
    for name, phone, text in zip(names, phones, bodies, strict=True):
        assert (harness.pending_methods(name), phone.last("INVITE").body) == (["INVITE"], text)
        harness.accept(name, SDP_BY_PARTY[name])


def complete_transfer(directory, renegotiate: bool = False, has_relay: bool = False) -> SessionTimerTransfer:
    """Bridge the carrier to 103, which does not support UPDATE either."""

    async def policy(request) -> None:
        if request.method == "REFER":
            await request.transfer(renegotiate=renegotiate)
            return
        if request.is_transfer:
            request.b2bua()
        if has_relay and not request.in_dialog:
            assert request.anchor_media()
        await policies.relay_all(request)

    harness = SessionTimerTransfer(directory, policy, has_relay)
    harness.accept("103", SDP_BY_PARTY["103"])
    while pending := [name for name in harness.phones if name != "moh" and harness.pending_methods(name)]:
        harness.respond(pending[0]), harness.advance()
    return harness


@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("renegotiate", [False, True])
def test_refresh_of_bridged_leg_without_update_repeats_last_sdp(tmp_path, renegotiate, has_relay):
    harness = complete_transfer(tmp_path, renegotiate, has_relay)
    assert_refreshed(harness, "carrier", "103")
    offer = harness.carrier.in_dialog("INVITE", headers=f"{SDP}|{TIMER}", body=sdp_with_new_port("carrier"))
    harness.send(harness.carrier, offer)
    harness.accept("103", sdp_with_new_port("103"))
    harness.send(harness.carrier, harness.carrier.ack(harness.carrier.final_response()))
    assert_refreshed(harness, "carrier", "103")


@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("is_hidden", [False, True])
def test_server_refreshes_in_place_of_transferor_until_new_peer_does(tmp_path, has_relay, is_hidden):
    """Asterisk with `timers = always` keeps its timer, although the server's re-INVITE has none."""

    async def policy(request) -> None:
        if request.method == "REFER":
            await request.transfer()
            return
        if has_relay and not request.in_dialog:
            assert request.anchor_media()
        if is_hidden and request.method == "INVITE" and not request.in_dialog:
            request.hide_topology()
        elif not request.in_dialog:
            request.record_route()
        await policies.relay_all(request)

    harness = SessionTimerTransfer(tmp_path, policy, has_relay, is_b2bua=False)
    harness.respond("103")
    harness.accept("carrier", SDP_BY_PARTY["carrier"]), harness.advance()
    for _ in range(2):
        assert_refreshed(harness, "carrier")
    target, lines = harness.target, f"{SDP}|Supported: timer|Session-Expires: 90"
    harness.send(target, target.in_dialog("INVITE", headers=lines, body=sdp_with_new_port("103")))
    harness.accept("carrier", SDP_BY_PARTY["carrier"])
    harness.send(target, target.ack(target.final_response()))
    assert target.final_response().named(b"Session-Expires")
    assert harness.methods_after(45) == []


def test_refresh_does_not_undo_next_transfer(tmp_path):
    harness = complete_transfer(tmp_path)
    assert harness.methods_after(42) == []
    harness.send(harness.target, harness.target.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>"))
    harness.advance(), harness.respond("101")
    offer = harness.carrier.last("INVITE")
    harness.methods_after(3)
    assert harness.carrier.last("INVITE").data == offer.data


def test_refresh_of_parked_call_without_update_repeats_last_sdp(tmp_path):
    async def policy(request) -> None:
        if not request.in_dialog:
            request.b2bua()
        await policies.parking_slots(request)

    harness = Harness(tmp_path, "101", policy=policies.with_registrar(policy))
    phone = harness.phones["101"]
    lines = f"{SDP}|{TIMER}"
    harness.send(phone, phone.request("INVITE", "sip:701@example.com", headers=lines, body=SDP_BY_PARTY["101"]))
    answer = phone.final_response()
    harness.send(phone, phone.ack(answer))
    harness.world.wait(45), NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
    (refresh,) = [datagram.message for datagram in harness.world.collect_sent_messages()]
    assert (refresh.method, refresh.body) == ("INVITE", answer.body)


def test_491_to_refresh_of_held_party_does_not_delay_transfer(tmp_path):
    harness = SessionTimerTransfer(tmp_path, policies.transfer_on_hold)
    harness.respond("carrier")
    assert harness.methods_after(45) == ["INVITE"]
    harness.respond("carrier", 491)
    harness.answer(harness.target, SDP_BY_PARTY["103"])
    assert media_of(harness.carrier.last("INVITE").body) == media_of(SDP_BY_PARTY["103"])
