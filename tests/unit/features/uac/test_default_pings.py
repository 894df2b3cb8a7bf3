"""Calls with a gateway are pinged by default, and a party that does not support in-dialog OPTIONS keeps its call."""

from __future__ import annotations

import pytest

from proxy.features.uac.leg import Legs
from sipherd.testing.policy_kit import CALLER, PolicyKit
from tests.support.features.default_trunk import NORTH, POLICY, default_trunk
from tests.support.features.gateway_calls import answered_call, responses

SILENCE = 0
each_party = pytest.mark.parametrize("party", [CALLER, NORTH], ids=["phone", "gateway"])


def talk(kit: PolicyKit, seconds: int, party: str = "", **status_by_method: int) -> list[tuple[str, str]]:
    """Let time pass, and return the server's requests. All get 200, except those to `party` with the given methods."""
    received = []
    for _ in range(seconds):
        sent = kit.advance(1)
        for key, _ in kit.world.dialog_table.scan(0, 10_000)[0]:
            kit.world.worker.features[Legs].client.send_due_requests_for_dialog(key)
        sent += kit.advance(0)
        while sent:
            request = sent.pop(0)
            method, destination = request.message.method, request.to.hostport.decode()
            received.append((method, destination))
            if status := status_by_method.get(method, 200) if destination == party else 200:
                sent += kit.answer(request, status)
    return received


def test_both_parties_of_outgoing_and_incoming_calls_are_pinged(tmp_path):
    kit = default_trunk(tmp_path)
    answered_call(kit)
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    invite = kit.request("INVITE", "sip:bob@example.com", source=NORTH)[-1]
    kit.follow_up(*responses(kit.answer(invite, 200)), "ACK")
    assert sorted(talk(kit, 95)) == [("OPTIONS", each) for each in sorted([CALLER, "192.0.2.2:5060", NORTH, NORTH] * 3)]


@each_party
@pytest.mark.parametrize("talk_s", [5, 45], ids=["before the first ping", "after it"])
@pytest.mark.parametrize(("status", "within_s"), [(481, 30), (SILENCE, 95)], ids=["lost BYE", "power cut"])
def test_call_ends_once_a_party_has_left(tmp_path, party, talk_s, status, within_s):
    kit = default_trunk(tmp_path)
    answered_call(kit)
    talk(kit, talk_s)
    received = talk(kit, within_s, party, OPTIONS=status, INFO=status)
    assert {("BYE", CALLER), ("BYE", NORTH)} <= set(received)
    assert (("INFO", party) in received) == (talk_s < 30), "a party that has accepted a ping needs no second opinion"


@each_party
@pytest.mark.parametrize("info", [404, 410, 604])
def test_call_ends_if_the_target_of_the_second_opinion_is_gone(tmp_path, party, info):
    kit = default_trunk(tmp_path)
    answered_call(kit)
    assert {("BYE", CALLER), ("BYE", NORTH)} <= set(talk(kit, 35, party, OPTIONS=481, INFO=info))


@each_party
@pytest.mark.parametrize("options", [SILENCE, 405, 408, 481, 501])
@pytest.mark.parametrize(("info", "statement"), [(200, "pass"), (405, "pass"), (200, 'request.create_dialog("Pp")')])
def test_party_without_support_for_options_keeps_its_call(tmp_path, party, options, info, statement):
    kit = default_trunk(tmp_path, "", POLICY.replace("await ", f"{statement}\n        await "))
    answered_call(kit)
    assert {method for method, _ in talk(kit, 200, party, OPTIONS=options, INFO=info)} <= {"OPTIONS", "INFO"}
    assert ("BYE", party) in talk(kit, 40, party, OPTIONS=options and 481, INFO=481)


@pytest.mark.parametrize(
    ("settings", "statement", "expected"),
    [
        ("[dialog]\nping_gateway_calls = false\n", "pass", []),
        ("", 'request.create_dialog("P")', [("OPTIONS", CALLER)]),
        ("", "request.create_dialog(timeout=600)", [("OPTIONS", CALLER), ("OPTIONS", NORTH)]),
    ],
)
def test_setting_or_policy_chooses_other_pings(tmp_path, settings, statement, expected):
    kit = default_trunk(tmp_path, settings, POLICY.replace("await ", f"{statement}\n        await "))
    answered_call(kit)
    assert talk(kit, 35) == expected


def test_call_between_phones_is_not_pinged(tmp_path):
    kit = default_trunk(tmp_path, policy=POLICY.replace("request.gateway", "True"))
    kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
    kit.follow_up(*responses(kit.answer(kit.request("INVITE", "sip:bob@example.com")[-1], 200)), "ACK")
    assert (kit.world.dialog_table.count, talk(kit, 65)) == (1, [])
