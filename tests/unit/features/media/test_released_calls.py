"""Anchored calls that commit 1c34c2302 has stored carry on after an upgrade.

Each set-up is deterministic. It brings the phones into their dialogs, and the dialog records are then
replaced by those that the same function left in that commit.
"""

from __future__ import annotations

import json
from base64 import b64decode
from pathlib import Path

import pytest

from tests.support.features.fake_media_relay import MediaProxy, port_in, sdp
from tests.support.features.media_call import Call

RECORDS = Path(__file__).parents[3] / "released/anchored-calls-1c34c2302.json"


async def policy(request) -> None:
    if request.method == "REFER":
        await request.transfer()
    elif request.method == "REGISTER":
        request.save()
    elif request.in_dialog:
        request.relay()
    elif request.anchor_media() and request.uri.user != "701":
        request.relay(request.lookup())
    elif not await request.unpark("701"):
        request.park("701")


# Each set-up pauses for the upgrade, and then yields Alice's peer.


def ringing(call):
    call.send_invite()
    call.reply(call.bob, 183, "INVITE", sdp(5000))
    yield
    assert call.reply(call.bob, 200, "INVITE", sdp(5002)) == 15_002
    call.ack()
    yield call.bob


def established(call):
    call.set_up()
    yield
    yield call.bob


def transferred(call):
    carol = call.proxy.phone("carol", 3)
    call.set_up()
    call.transfer(call.bob, (carol, 6000), (call.alice, 4000))
    for method in ("NOTIFY", "NOTIFY", "BYE"):
        call.reply(call.bob, 200, method)
        call.proxy.wait(1)
    yield
    yield carol


def parked(call):
    def dial_slot(phone, port):
        call.request(phone, "INVITE", sdp(port), uri="sip:701@example.com", is_initial=True)
        call.proxy.send(phone, phone.ack(phone.final_response()))
        call.proxy.wait(0)

    dial_slot(call.alice, 4000)
    yield
    dial_slot(call.bob, 5000)
    for phone, port in ((call.bob, 5000), (call.alice, 4000)):
        call.reply(phone, 200, "INVITE", sdp(port))
        call.proxy.wait(1)
    yield call.bob


@pytest.mark.parametrize(("set_up", "relay_count"), [(ringing, 1), (established, 1), (transferred, 2), (parked, 2)])
def test_call_can_be_renegotiated_transferred_and_ended(tmp_path, set_up, relay_count):
    call = Call(proxy := MediaProxy(tmp_path, policy))
    next(steps := set_up(call))
    store = proxy.world.worker.dialog_tracker.store
    records = {key.encode(): b64decode(text) for key, text in json.loads(RECORDS.read_text())[set_up.__name__].items()}
    assert records.keys() == dict(store.table.scan(0, 99)[0]).keys()
    for key, record in records.items():
        assert store.commit_record(key, store.read_record(key)[1], record) > 0
    proxy.restart()
    alice, peer, dave = call.alice, next(steps), proxy.phone("dave", 4)

    assert call.request(alice, "INVITE", sdp(4002)) == 4002 + 10_000 * relay_count
    assert call.reply(peer, 200, "INVITE", sdp(6002)) == 6002 + 10_000 * relay_count
    call.ack()
    proxy.send(peer, peer.in_dialog("REFER", headers="Refer-To: <sip:dave@example.com>"))
    for phone, port in ((dave, 7000), (alice, 4002)):
        proxy.wait(0)
        call.reply(phone, 200, "INVITE", sdp(port))
    assert (port_in(dave.last("INVITE")), port_in(alice.last("INVITE"))) == (24_002, 27_000)
    call.request(alice, "BYE")
    call.reply(dave, 200, "BYE")
    call.sweep(40), call.sweep(40)
    assert not proxy.relay.calls
