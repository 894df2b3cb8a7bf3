"""What dialog tracking prevents on a server that has only gateways in its configuration."""

from __future__ import annotations

import pytest

from sipherd.testing.fake_worker import address
from sipherd.testing.policy_kit import CALLER
from tests.support.features.default_trunk import NORTH, default_trunk, summarize
from tests.support.features.gateway_calls import answered_call, call, callee_sends, responses


@pytest.mark.parametrize(
    ("settings", "number", "is_forwarded"),
    [("", "+882123456", False), ("", "+4930", True), ("[dialog]\nenabled = false\n", "+882123456", True)],
    ids=["another number", "same number", "control"],
)
def test_caller_cannot_dial_another_number_by_reinvite(tmp_path, settings, number, is_forwarded):
    kit = default_trunk(tmp_path, settings)
    answer = answered_call(kit)
    answer.data = answer.data.replace(b"Contact: <sip:+4930@", b"Contact: <sip:%b@" % number.encode())
    dialled = [each.message.request_uri for each in kit.follow_up(answer, "INVITE") if each.message.is_request]
    assert (f"sip:{number}@{NORTH}".encode() in dialled) == is_forwarded


@pytest.mark.parametrize(
    ("settings", "source", "is_forwarded"),
    [
        ("", "198.51.100.66:5060", False),
        ("", CALLER, False),
        ("", "203.0.113.99:5060", True),  # another SBC in the gateway's network
        ("", "198.18.7.9:5060", True),  # in the network of its Contact
        ('[dialog]\nunknown_senders = "relay"\n', "198.51.100.66:5060", True),
    ],
)
def test_unlisted_host_cannot_move_a_gateways_media(tmp_path, settings, source, is_forwarded):
    kit = default_trunk(tmp_path, settings)
    invite = call(kit)
    (answer,) = responses(kit.answer(invite, 200, headers={"Contact": "<sip:sbc@198.18.7.8>"}))
    kit.follow_up(answer, "ACK")
    kit._callee_to_tag = lambda *_: answer.message.to_tag.decode()
    invite.to = address(source)
    sent = callee_sends(kit, invite, "INVITE", 1, f"Contact: <sip:sbc@{source}>\n")
    assert summarize(sent) == [("INVITE", CALLER) if is_forwarded else ("403", source)]


def test_edge_proxy_leaves_a_moved_phone_to_its_backend(tmp_path):
    kit = default_trunk(tmp_path)
    answer = answered_call(kit)
    answer.to = address("198.51.100.66:5060")
    assert summarize(kit.follow_up(answer, "INVITE")) == [("INVITE", NORTH)]
