"""Tests for BLF state during proxy-handled transfers and for parking slots."""

import pytest

from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.calls.policies import parking_slots, with_registrar
from tests.support.features.blf_calls import answer, ring
from tests.support.features.blf_harness import DeskPhone, Harness


@pytest.mark.parametrize("calls", [False, True])
def test_blf_shows_transferor_idle_and_target_busy(tmp_path, calls):
    harness = Harness(tmp_path, "101", "102", "103")
    watcher, third = harness.phones["101"], harness.phones["103"]
    second = harness.phones["102"] = Phone("102", "192.0.2.2:5060")
    carrier = harness.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    for user in ("102", "103"):
        harness.subscribe("101", user)
    if calls:
        harness.send(second, second.request("INVITE", "sip:49301234567@198.51.100.7"))
        answer(harness, "102", "carrier")
    else:
        ring(harness, "carrier", "102")
        answer(harness, "carrier", "102")
    assert watcher.blf_states == {"102": "confirmed", "103": "terminated"}
    harness.send(second, second.in_dialog("REFER", headers="Refer-To: <sip:103@example.com>"))
    harness.advance(1)
    harness.send(third, third.reply(180, "INVITE"))
    harness.advance(1)
    assert watcher.blf_states == {"102": "confirmed", "103": "early"}
    harness.send(third, third.reply(200, "INVITE", headers=SDP, body="offer"))
    harness.advance(1)
    harness.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body="answer"))
    harness.advance(3)
    harness.send(second, second.reply(200, "BYE"))
    harness.advance(1)
    assert watcher.blf_states == {"102": "terminated", "103": "confirmed"}


def test_blf_of_parking_slot(tmp_path):
    async def policy(request):
        if request.method != "SUBSCRIBE" or not await request.accept_subscription(other_domains=True):
            await parking_slots(request)

    harness = Harness(tmp_path, "101", policy=with_registrar(policy))
    watcher = harness.phones["101"]
    carrier = harness.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    harness.subscribe("101", "799")
    harness.advance(1)
    assert watcher.blf_states == {"799": "terminated"}
    harness.send(carrier, carrier.request("INVITE", "sip:799@example.com"))
    harness.advance(1)
    assert watcher.blf_states == {"799": "confirmed"}
    assert [message.status for message in carrier.received].count(200) == 2, "retransmitted until the ACK"
    harness.send(carrier, carrier.ack(carrier.final_response("")))
    harness.send(carrier, carrier.in_dialog("BYE"))
    harness.advance(1)
    assert watcher.blf_states == {"799": "terminated"}
