"""Tests for BLF state during proxy-handled transfers and for parking slots."""

import pytest

from tests.support.b2bua.transferor_phone import SDP, Phone
from tests.support.calls.policies import parks, with_registrar
from tests.support.features.blf_calls import answer, ring
from tests.support.features.office import DeskPhone, Office


@pytest.mark.parametrize("calls", [False, True])
def test_blf_shows_transferor_idle_and_target_busy(tmp_path, calls):
    office = Office(tmp_path, "101", "102", "103")
    watcher, third = office.phones["101"], office.phones["103"]
    second = office.phones["102"] = Phone("102", "192.0.2.2:5060")
    carrier = office.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    for user in ("102", "103"):
        office.subscribe("101", user)
    if calls:
        office.send(second, second.request("INVITE", "sip:49301234567@198.51.100.7"))
        answer(office, "102", "carrier")
    else:
        ring(office, "carrier", "102")
        answer(office, "carrier", "102")
    assert watcher.lamps == {"102": "confirmed", "103": "terminated"}
    office.send(second, second.in_dialog("REFER", headers="Refer-To: <sip:103@example.com>"))
    office.turn(1)
    office.send(third, third.reply(180, "INVITE"))
    office.turn(1)
    assert watcher.lamps == {"102": "confirmed", "103": "early"}
    office.send(third, third.reply(200, "INVITE", headers=SDP, body="offer"))
    office.turn(1)
    office.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body="answer"))
    office.turn(3)
    office.send(second, second.reply(200, "BYE"))
    office.turn(1)
    assert watcher.lamps == {"102": "terminated", "103": "confirmed"}


def test_blf_of_parking_slot(tmp_path):
    async def policy(request):
        if request.method != "SUBSCRIBE" or not await request.watch(strangers=True):
            await parks(request)

    office = Office(tmp_path, "101", policy=with_registrar(policy))
    watcher = office.phones["101"]
    carrier = office.phones["carrier"] = DeskPhone("49301234567", "198.51.100.7:5060")
    office.subscribe("101", "799")
    office.turn(1)
    assert watcher.lamps == {"799": "terminated"}
    office.send(carrier, carrier.request("INVITE", "sip:799@example.com"))
    office.turn(1)
    assert watcher.lamps == {"799": "confirmed"}
    office.send(carrier, carrier.ack(carrier.final_response("")))
    office.send(carrier, carrier.in_dialog("BYE"))
    office.turn(1)
    assert watcher.lamps == {"799": "terminated"}
