"""Tests for callees whose connection has closed: what the caller receives, and when."""

from __future__ import annotations

import pytest

from sipherd.testing.fake_worker import address
from tests.support.features.push_phones import Phones, statuses


@pytest.fixture
def phones(tmp_path) -> Phones:
    phones = Phones(tmp_path)
    phones.register(token="")
    return phones


@pytest.mark.parametrize("rings", [True, False])
def test_cancel_gets_487_immediately_if_callee_is_disconnected(phones, rings):
    kit = phones.kit
    invite = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    if rings:
        kit.answer(invite, 180)
    phones.sleep()
    assert statuses(kit.hang_up()) == [200, 487]
    assert kit.advance(40) == []


@pytest.mark.parametrize("answered", [False, True])
@pytest.mark.parametrize("udp", ["", "203.0.113.9:41000", "10.0.0.7:5060"])
def test_reconnected_callee_gets_bye_or_cancel(phones, udp, answered):
    """The callee returns on a new connection, or over UDP from behind the NAT or from the LAN."""
    kit = phones.kit
    invite = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    answer = kit.answer(invite, 200 if answered else 180)[-1]
    if answered:
        phones.sent_to_mobile(kit.follow_up(answer, "ACK"))
    phones.sleep()
    if udp:
        kit.register("sip:bob@example.com", "sip:bob@10.0.0.7:5060", source=udp)
        phones.mobile_address = address(udp)
    else:
        phones.register(token="")
    end = phones.sent_to_mobile(kit.follow_up(answer, "BYE") if answered else kit.hang_up())
    assert end.message.method == ("BYE" if answered else "CANCEL")
    assert end.message.request_uri == invite.message.request_uri


def test_disconnected_user_gets_480_not_404(phones):
    phones.sleep()
    assert statuses(phones.kit.request("INVITE", "sip:bob@example.com")) == [480]
    assert statuses(phones.kit.request("INVITE", "sip:zoe@example.com")) == [404]


def test_stateless_ack_to_external_host_needs_connected_sender(phones):
    """After a worker crash the INVITE is unknown, so only the source address authorizes the ACK."""
    bob = {"caller": "sip:bob@example.com", "source": "203.0.113.9:5060"}
    (ack,) = phones.kit.request("ACK", "sip:zoe@198.51.100.9", **bob)
    assert ack.to.host == b"198.51.100.9"
    phones.sleep()
    assert phones.kit.request("ACK", "sip:zoe@198.51.100.9", **bob) == []


def test_app_ringing_on_two_connections_is_cancelled_on_old_one(tmp_path):
    """The app did not respond, registered again, and then read the INVITE on the old connection."""
    phones = Phones(tmp_path)
    phones.register()
    kit = phones.kit
    old = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    kit.advance(2)
    phones.register()
    new = phones.sent_to_mobile(kit.advance(0.3))
    assert [(datagram.to, datagram.message.method) for datagram in kit.answer(old, 180)] == [(old.to, "CANCEL")]
    assert statuses(kit.answer(new, 486)) == [486]
    kit.advance(400)
    assert kit.world.transaction_and_timer_counts() == (0, 0, 0)


@pytest.mark.parametrize("answered", [False, True])
def test_desk_phone_is_not_mistaken_for_reconnected_phone(phones, answered):
    kit = phones.kit
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060", q="0.5")
    invite = phones.sent_to_mobile(kit.request("INVITE", "sip:bob@example.com"))
    answer = kit.answer(invite, 200 if answered else 180)[-1]
    phones.sleep()
    phones.register(token="")
    assert phones.sent_to_mobile(kit.follow_up(answer, "BYE") if answered else kit.hang_up())
