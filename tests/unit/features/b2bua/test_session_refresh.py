"""Tests for session timers (RFC 4028) while a transfer target rings, and after the transfer."""

from dataclasses import replace

import pytest

from proxy.dialog.bridge import read_transfer_state
from proxy.dialog.session_timers import active_session_timers
from proxy.features.b2bua.session_refresh import due_refresh_sdp
from proxy.features.media.anchor_options import anchor_request_media
from tests.support.b2bua.blind_transfer import media_of
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.random_transfer import SAID, Mixture, elsewhere
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls import policies
from tests.support.features.fake_media_relay import Engines
from tests.support.features.office import Office

TIMER = "Supported: timer|Session-Expires: 90;refresher=uas"


class SessionTimerTransfer(Mixture):
    """A transfer with session timers.

    The carrier does not support UPDATE and leaves refreshing to the proxy; 102 refreshes its own
    session.
    """

    def __init__(self, folder, policy, has_engine: bool = False) -> None:
        async def standing(request) -> None:
            if request.method == "INVITE" and not request.in_dialog:
                request.stand_between()
            await policy(request)

        self.has_engine = has_engine
        super().__init__(folder, standing)
        self.react("103", 180)

    def connect(self, said: str) -> None:
        self.engines = Engines(self.world) if self.has_engine else None
        carrier, second, lines = self.carrier, self.second, f"{SDP}|{TIMER}"
        self.send(carrier, carrier.request("INVITE", second.aor, headers=lines, body=said))
        self.send(second, second.reply(200, "INVITE", headers=lines, body=SAID["102"]))
        self.send(carrier, carrier.ack(carrier.final_response()))

    def accept(self, name: str, said: str) -> None:
        """Answer the last INVITE of phone `name`, making the proxy the refresher."""
        phone, lines = self.phones[name], f"{SDP}|Session-Expires: 90;refresher=uac"
        self.answered.add((phone.last("INVITE").branch, "INVITE"))
        self.send(phone, phone.reply(200, "INVITE", headers=lines, body=said))

    def asked_after(self, seconds: float) -> list[str]:
        """Advance `seconds` and return the methods that the carrier receives."""
        self.news(self.carrier)
        self.hand_out(self.world.wait(seconds))
        self.sweep()
        return self.news(self.carrier)


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize(
    ("policy", "answers"),
    [
        (policies.cancels, []),
        (policies.holds, ["carrier"]),
        (policies.plays_music, ["moh", "carrier", "102"]),
        (policies.plays_music_to_an_offer, ["carrier", "moh", "102"]),
    ],
)
def test_refresh_without_update_support_repeats_last_sdp(tmp_path, policy, answers, has_engine):
    """The transfer target's SDP is offered only after the refresh completes (RFC 3261 §14.1)."""
    office = SessionTimerTransfer(tmp_path, policy, has_engine)
    carrier = office.carrier
    for name in answers:
        office.react(name)
    heard = [each.body for each in carrier.received if each.body][-1]
    assert office.asked_after(38) == []
    assert office.asked_after(7) == ["INVITE"]
    assert carrier.last("INVITE").body == heard
    assert carrier.last("INVITE").named(b"Session-Expires") == [b"90;refresher=uac"]
    office.react("103")
    assert carrier.last("INVITE").body == heard
    office.react("carrier")
    assert carrier.last("INVITE").body != heard


@pytest.mark.parametrize(("status", "seconds"), [(200, 45), (488, 45), (491, 5), (481, 0)])
def test_next_refresh_is_scheduled_by_response_status(tmp_path, status, seconds):
    """The departed transferor's session timer does not end the call, even after a worker crash."""
    office = SessionTimerTransfer(tmp_path, policies.renegotiates)
    carrier = office.carrier
    office.hang_up("102")
    assert office.asked_after(45) == ["INVITE"]
    first = carrier.last("INVITE").cseq
    office.world.start_worker()
    office.sweep()
    assert office.asked_after(2) == ["INVITE"]
    assert carrier.last("INVITE").cseq == first
    office.react("103", 180)
    office.react("carrier", status)
    if not seconds:
        assert carrier.last("BYE")
        return
    assert office.asked_after(seconds - 3) == []
    assert office.asked_after(3) == ["INVITE"]
    assert carrier.last("INVITE").cseq == first + 1


def test_no_refresh_while_transfer_offer_is_pending(tmp_path):
    office = SessionTimerTransfer(tmp_path, policies.plays_music)
    office.react("moh", 180)
    assert office.asked_after(40) == []
    office.react("moh")
    offer = office.carrier.last("INVITE")
    office.asked_after(4)
    assert office.carrier.last("INVITE").data == offer.data


def test_refresh_uses_latest_sdp_when_due_unless_hung_up(tmp_path):
    office = SessionTimerTransfer(tmp_path, policies.cancels)
    dialog = office.world.joints.load_dialog(transferred_call_key(office))
    record, plan = dialog.record(), read_transfer_state(dialog.encoded_record)
    plan.moh_reinvite_cseq, plan.moh_offer_sdp, plan.interim_answer_sdp = (
        1,
        b"an offer",
        b"a later answer",
    )
    due = active_session_timers(record)[True].deadline
    assert [due_refresh_sdp(record, plan, now) for now in (due - 1, due)] == [
        b"",
        plan.interim_answer_sdp,
    ]
    assert due_refresh_sdp(record, replace(plan, bye_pending=1), due) == b""
    record.session_timers = record.session_timers.replace(b"INVITE", b"UPDATE")
    assert due_refresh_sdp(record, plan, due) == b"", "he takes an UPDATE"


def test_media_server_and_target_wait_for_pending_refresh(tmp_path):
    office = SessionTimerTransfer(tmp_path, policies.plays_music)
    office.react("moh", 180)
    assert office.asked_after(45) == ["INVITE"]
    office.react("moh"), office.react("103")
    for name in ("102", "moh", "103"):
        assert media_of(office.carrier.last("INVITE").body) == media_of(SAID[name])
        office.react("carrier")


def test_replacement_worker_repeats_invite_with_original_sdp(tmp_path):
    office = SessionTimerTransfer(tmp_path, policies.cancels)
    carrier, called = office.carrier, office.third.last("INVITE")
    lines = f"{SDP}|{TIMER}"
    office.send(carrier, carrier.in_dialog("INVITE", headers=lines, body=elsewhere("carrier")))
    office.react("102")
    office.world.start_worker()
    office.look()
    assert {one.body for one in office.third.received if one.is_request} == {called.body}


def refreshes(office: SessionTimerTransfer, *names: str) -> None:
    """Assert that at half the session interval each phone gets a re-INVITE with its last SDP."""
    phones = [office.phones[name] for name in names]
    heard = [[each.body for each in phone.received if each.body][-1] for phone in phones]
    assert office.asked_after(45) == ["INVITE"]
    for name, phone, text in zip(names, phones, heard, strict=True):
        assert (office.wanted(name), phone.last("INVITE").body) == (["INVITE"], text)
        office.accept(name, SAID[name])


def joined(folder, renegotiate: bool = False, has_engine: bool = False) -> SessionTimerTransfer:
    """Bridge the carrier to 103, which does not support UPDATE either."""

    async def policy(request) -> None:
        if request.method == "REFER":
            request = await request.transfer(renegotiate=renegotiate)
            request.stand_between()
        if has_engine and not request.in_dialog:
            assert anchor_request_media(request)
        await policies.relay_all(request)

    office = SessionTimerTransfer(folder, policy, has_engine)
    office.accept("103", SAID["103"])
    while able := [name for name in office.phones if name != "moh" and office.wanted(name)]:
        office.react(able[0]), office.turn()
    return office


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize("renegotiate", [False, True])
def test_refresh_of_bridged_leg_without_update_repeats_last_sdp(tmp_path, renegotiate, has_engine):
    office = joined(tmp_path, renegotiate, has_engine)
    refreshes(office, "carrier", "103")
    offer = office.carrier.in_dialog("INVITE", headers=f"{SDP}|{TIMER}", body=elsewhere("carrier"))
    office.send(office.carrier, offer)
    office.accept("103", elsewhere("103"))
    office.send(office.carrier, office.carrier.ack(office.carrier.final_response()))
    refreshes(office, "carrier", "103")


def test_refresh_does_not_undo_next_transfer(tmp_path):
    office = joined(tmp_path)
    assert office.asked_after(42) == []
    office.send(
        office.third, office.third.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
    )
    office.turn(), office.react("101")
    offer = office.carrier.last("INVITE")
    office.asked_after(3)
    assert office.carrier.last("INVITE").data == offer.data


def test_refresh_of_parked_call_without_update_repeats_last_sdp(tmp_path):
    async def policy(request) -> None:
        if not request.in_dialog:
            request.stand_between()
        await policies.parks(request)

    office = Office(tmp_path, "101", policy=policies.with_registrar(policy))
    Office.last, phone = None, office.phones["101"]
    lines = f"{SDP}|{TIMER}"
    office.send(
        phone, phone.request("INVITE", "sip:701@example.com", headers=lines, body=SAID["101"])
    )
    answer = phone.final_response()
    office.send(phone, phone.ack(answer))
    office.world.wait(45), NotifyingSweep(office.world.joints).process_due_dialogs()
    (refresh,) = [each.message for each in office.world.collect()]
    assert (refresh.method, refresh.body) == ("INVITE", answer.body)


def test_491_to_refresh_of_held_party_does_not_delay_transfer(tmp_path):
    office = SessionTimerTransfer(tmp_path, policies.holds)
    office.react("carrier")
    assert office.asked_after(45) == ["INVITE"]
    office.react("carrier", 491)
    office.answer(office.third, SAID["103"])
    assert media_of(office.carrier.last("INVITE").body) == media_of(SAID["103"])
