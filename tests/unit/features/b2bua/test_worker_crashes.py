"""Tests for worker crashes in the middle of bridging, where no external event marks the step."""

from contextlib import suppress

import pytest

from proxy.dialog.feature_state.bridge import STEP_BRIDGING_CALLS
from proxy.features.b2bua.transfer import Transfer
from tests.support.b2bua.blind_transfer import CARRIER_SDP, TARGET_SDP, BlindTransfer, build_sdp, media_of
from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls import policies
from tests.support.features.blf_calls import answer, ring
from tests.support.features.blf_harness import DeskPhone, Harness
from workers.control.commands.b2b import ClickToDialParty, create_click_to_dial_dialog

OFFER_SDP = "v=0\r\nc=IN IP4 192.0.2.1\r\nm=audio 4000 RTP/AVP 0\r\n"


class Killed(Exception):
    """Raised to simulate a worker crash."""


def test_half_bridged_calls_are_completed_by_replacement_worker(tmp_path, monkeypatch):
    harness = Harness(tmp_path, "101", "102", "103")
    third = harness.phones["103"]
    second = harness.phones["102"] = Phone("102", "192.0.2.2:5060")
    carrier = harness.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    ring(harness, "carrier", "102")
    answer(harness, "carrier", "102")
    harness.send(second, second.in_dialog("REFER", headers="Refer-To: <sip:103@example.com>"))
    harness.advance(1)
    harness.send(third, third.reply(200, "INVITE", headers=SDP, body="offer"))
    harness.advance(1)

    def revise(transfer: Transfer, change) -> bool:
        dialog = transfer.load_dialog()
        if dialog.transfer.step == STEP_BRIDGING_CALLS:
            raise Killed
        return go_on(transfer, change)

    go_on = Transfer.update_stored_state
    with monkeypatch.context() as patch:
        patch.setattr(Transfer, "update_stored_state", revise)
        with pytest.raises(Killed):
            harness.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body="answer"))
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.deliver(harness.world.collect_sent_messages())
    harness.advance(3)
    method_by_datagram = {message.data: message.method for message in third.received if message.is_request}
    assert list(method_by_datagram.values()) == ["INVITE", "ACK"]
    assert third.received[-1].body == b"answer"
    assert [message.method for message in second.received if message.is_request][-1] == "BYE"


@pytest.mark.parametrize("is_command", [False, True])
def test_target_gets_offer_despite_crash_while_building_it(tmp_path, monkeypatch, is_command):
    harness = Harness(tmp_path, "101", "102", "103")
    third = harness.phones["103"]
    first = harness.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    second = harness.phones["102"] = Phone("102", "192.0.2.2:5060")

    def die(*_) -> bytes:
        raise Killed

    with monkeypatch.context() as patch, suppress(Killed):
        patch.setattr("proxy.features.b2bua.refer_handler.reusable_sdp_offer", die)
        if is_command:
            both = [ClickToDialParty(uri.encode(), b"") for uri in (first.contact, third.aor)]
            create_click_to_dial_dialog(harness.world.bridged_calls.dialog_tracker, *both, {}, (b"one", b"two"))
            harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
            harness.advance()
            harness.send(first, first.reply(200, "INVITE", headers=SDP, body=OFFER_SDP))
        else:
            harness.send(first, first.request("INVITE", second.aor, headers=SDP, body=OFFER_SDP))
            harness.send(second, second.reply(200, "INVITE", headers=SDP, body="answer"))
            harness.send(first, first.ack(first.final_response()))
            harness.send(second, second.in_dialog("REFER", headers=f"Refer-To: <{third.aor}>"))
        harness.advance()
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.advance(1)
    assert media_of(third.last("INVITE").body) == media_of(OFFER_SDP)


@pytest.mark.parametrize("has_offer", [True, False], ids=["offer in INVITE", "offer in 2xx"])
@pytest.mark.parametrize(
    "policy", [policies.transfer_cancel_on_leave, policies.hide_transfers, policies.b2bua_transfers]
)
def test_another_worker_repeats_the_ack_to_the_target_of_a_finished_transfer(tmp_path, policy, has_offer):
    sdp = CARRIER_SDP if has_offer else build_sdp(4000, more="a=ice-ufrag:x")  # valid for only one answer
    harness = BlindTransfer(tmp_path, sdp, policies.with_registrar(policy))
    target = harness.target
    assert bool(target.last("INVITE").body) == has_offer
    answer_2xx = target.reply(200, "INVITE", headers=SDP, body=TARGET_SDP)
    harness.send(target, answer_2xx), harness.advance(), harness.answer(harness.carrier, sdp)
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE")), harness.advance(3)
    first = target.last("ACK")
    harness.world.start_worker(), target.received.clear(), harness.send(target, answer_2xx)
    assert [each.data for each in target.received] == [first.data]
