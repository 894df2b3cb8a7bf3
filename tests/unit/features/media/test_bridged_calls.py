"""Tests for the media relay commands of bridged calls."""

from __future__ import annotations

import pytest

from tests.support.calls.policies import parking_slots
from tests.support.features.fake_media_relay import MediaProxy, anchored, port_in, sdp, transferring
from tests.support.features.media_call import Call
from workers.control.commands.b2b import ClickToDialParty, create_click_to_dial_dialog


@pytest.mark.parametrize("has_relay", [True, False])
def test_endpoint_learning_is_off_towards_another_relay(tmp_path, has_relay):
    async def policy(request) -> None:
        if request.method == "REFER":
            await request.transfer()
        elif has_relay or not request.is_transfer:
            await anchored(request)
        else:
            request.relay(request.lookup())

    call = Call(proxy := MediaProxy(tmp_path, policy))
    carol, bob = proxy.phone("carol", 3), call.bob
    call.set_up()
    call.transfer(bob, (carol, 6000))
    offer = proxy.relay.commands[-1]
    # A link that learns its peer's address has ports of its own, where the transferor's last packets do not arrive.
    assert (offer[b"from-tag"], offer[b"to-tag"]) == (b"bob" if has_relay else b"bob-link", b"alice2")
    assert offer.get(b"endpoint-learning") == ([b"off"] if has_relay else None)


def test_endpoint_learning_stays_off_in_second_transfer(tmp_path):
    """At the second transfer the transferee is already in a bridged call."""
    call = Call(proxy := MediaProxy(tmp_path, transferring))
    alice, bob, carol, dave = call.alice, call.bob, proxy.phone("carol", 3), proxy.phone("dave", 4)
    call.set_up()
    call.transfer(bob, (carol, 6000), (alice, 4000))
    proxy.send(carol, carol.in_dialog("REFER", headers="Refer-To: <sip:dave@example.com>"))
    proxy.wait(0)
    call.reply(dave, 200, "INVITE", sdp(7000))
    proxy.wait(0)
    offer = proxy.relay.commands[-1]
    assert (offer[b"to-tag"], offer[b"endpoint-learning"]) == (b"alice2", [b"off"])


@pytest.mark.parametrize("anchored_user", ["bob", "carol"])
def test_bridged_sdp_passes_through_relay_of_either_leg(tmp_path, anchored_user):
    async def policy(request) -> None:
        if request.method == "REFER":
            await request.transfer()
        elif request.method == "INVITE" and not request.in_dialog and request.uri.user != anchored_user:
            request.record_route()
            request.relay(request.lookup())
        else:
            await anchored(request)

    call = Call(proxy := MediaProxy(tmp_path, policy))
    alice, bob, carol = call.alice, call.bob, proxy.phone("carol", 3)
    call.send_invite()
    call.reply(bob, 200, "INVITE", sdp(5000))
    call.ack()
    call.transfer(bob, (carol, 6000), (alice, 4000))
    proxy.wait(3)
    assert call.request(carol, "INVITE", sdp(6002)) == 16_002
    assert call.reply(alice, 200, "INVITE", sdp(4002)) == 14_002
    assert call.request(alice, "INVITE", sdp(4004)) == 14_004


def test_bridged_sdp_passes_through_both_relays(tmp_path):
    """Each leg keeps its media relay, so each party sees only the address of its own relay."""
    call = Call(proxy := MediaProxy(tmp_path, transferring))
    alice, bob, carol = call.alice, call.bob, proxy.phone("carol", 3)
    call.set_up()
    call.transfer(bob, (carol, 6000), (alice, 4000))
    call.reply(bob, 200, "NOTIFY")
    proxy.wait(3)
    proxy.relay.pop_commands()
    assert call.request(carol, "INVITE", sdp(6002)) == 26_002
    assert call.reply(alice, 200, "INVITE", sdp(4002)) == 24_002
    commands = [command.split() for command in proxy.relay.pop_commands()]
    assert [command[0] for command in commands] == ["offer", "offer", "answer", "answer"]
    assert [command[-1] for command in commands] == ["6002", "16002", "4002", "14002"]
    assert [command[1:3] for command in commands[1:3]] == [["bob", "alice2"]] * 2  # with the tags of that leg
    assert call.request(alice, "INVITE", sdp(4004)) == 24_004
    proxy.relay.pop_commands()
    assert call.reply(carol, 488, "INVITE") == 0
    undone = {command.rpartition(" ")[0] for command in proxy.relay.pop_commands()}
    assert len(undone) == 4, "the previous offer and answer are restored in both calls"


@pytest.mark.parametrize("crashes", [False, True])
def test_bridged_previous_offerer_may_send_offerless_reinvite(tmp_path, crashes):
    """The SDP in the 200 is a new offer, not an answer to that party's previous offer."""
    call = Call(proxy := MediaProxy(tmp_path, transferring))
    alice, carol = call.alice, proxy.phone("carol", 3)
    call.set_up()
    call.transfer(call.bob, (carol, 6000), (alice, 4000))
    call.request(carol, "INVITE", sdp(6002)), call.reply(alice, 200, "INVITE", sdp(4002))
    proxy.relay.pop_commands()
    assert call.request(carol, "INVITE") == 0
    if crashes:
        proxy.restart()
    assert call.reply(alice, 200, "INVITE", sdp(4004)) == 24_004
    assert call.request(carol, "ACK", sdp(6004)) == 26_004
    commands = [command.split() for command in proxy.relay.pop_commands()]
    assert [command[0] for command in commands] == ["offer", "offer", "answer", "answer"]
    expected = ("offer", "4004"), ("answer", "16004")
    assert [commands[0], commands[3]] == [[kind, "alice2", "bob", port] for kind, port in expected]


def test_anchored_retriever_is_not_given_port_of_parked_caller(tmp_path):
    async def policy(request) -> None:
        if request.method == "REGISTER":
            request.save()
            return
        if request.from_uri.user == "bob" and not request.in_dialog:
            assert request.anchor_media()
        await parking_slots(request)

    call = Call(proxy := MediaProxy(tmp_path, policy))
    for phone, port in ((call.alice, 4000), (call.bob, 5000)):
        call.request(phone, "INVITE", sdp(port), uri="sip:701@example.com", is_initial=True)
        proxy.send(phone, phone.ack(phone.final_response()))
    assert port_in(call.bob.final_response()) == 10_009
    assert call.bob.last("INVITE").body == b"", "the retriever is asked for an offer, which must pass its relay"


def test_first_party_of_click_to_dial_is_held_at_its_relay(tmp_path):
    call = Call(proxy := MediaProxy(tmp_path))
    both = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"alice", b"bob")]
    bridged_calls = proxy.world.bridged_calls
    bridged_calls.in_dialog_sender.send_due_requests_for_dialog(
        create_click_to_dial_dialog(bridged_calls.dialog_tracker, *both, {}, (b"one", b"two")).key
    )
    proxy.deliver(proxy.world.collect_sent_messages())
    call.reply(call.alice, 200, "INVITE", sdp(4000)), proxy.wait(0)
    assert port_in(call.alice.last("ACK")) == 10_009, "the answer has passed the relay"
