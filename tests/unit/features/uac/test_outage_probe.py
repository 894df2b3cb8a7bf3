"""After an outage, a call is billed for as long as its gateway had it, whichever party has hung up unseen."""

from __future__ import annotations

import pytest

from proxy.dialog.billing.call_detail import build_cdr
from proxy.dialog.billing.outage import Outage
from tests.support.features.gateway_calls import requests, responses
from tests.support.features.takeover_node import Node

TALK_S, OUTAGE_S, LATER_S = 5, 40, 20


@pytest.mark.parametrize("is_caller_first", [False, True])
@pytest.mark.parametrize(
    ("user", "caller_status", "callee_status", "is_ended_by_probe", "seconds"),
    [
        ("+4930", 200, 200, False, TALK_S + OUTAGE_S + LATER_S),
        ("+4930", 481, 481, True, TALK_S),
        ("+4930", 481, 200, True, TALK_S + OUTAGE_S),  # the gateway bills until it gets a BYE
        ("+4930", 200, 481, False, TALK_S),
        ("bob", 200, 200, False, TALK_S + OUTAGE_S + LATER_S),
        ("bob", 481, 481, True, TALK_S),
        ("bob", 481, 200, True, TALK_S),
        ("bob", 200, 481, True, TALK_S),
    ],
)
def test_call_without_pings(tmp_path, user, caller_status, callee_status, is_ended_by_probe, seconds, is_caller_first):
    node, invite, answer = survive_outage(tmp_path, user)

    def respond(sent):
        for request in sorted(sent, key=lambda each: (each.to == invite.to) == is_caller_first):
            if request.message.is_request:
                respond(node.answer(request, callee_status if request.to == invite.to else caller_status))

    respond(node.advance(0))
    assert node.dialog.is_live != is_ended_by_probe
    if node.dialog.is_live:
        node.advance(LATER_S)
        respond(node.follow_up(answer, "BYE"))
    assert round(build_cdr(node.record)["duration"]) == seconds


def test_gateway_that_rejects_options_in_a_live_call_is_billed_until_it_accepts_the_bye(tmp_path):
    node, invite, answer = survive_outage(tmp_path, "+4930")
    for probe in requests(node.advance(0), "OPTIONS"):
        node.answer(probe, 481 if probe.to == invite.to else 200)
    node.advance(LATER_S)
    node.answer(requests(node.follow_up(answer, "BYE"), "BYE")[0], 200)
    assert round(build_cdr(node.record)["duration"]) == TALK_S + OUTAGE_S + LATER_S


@pytest.mark.parametrize("info_status", [200, 405, 481, 488, 500])
def test_phones_that_accept_any_options_lose_their_call_only_by_a_481_to_info(tmp_path, info_status):
    node, _, _ = survive_outage(tmp_path, "bob")
    for probe in requests(node.advance(0), "OPTIONS"):
        (info,) = requests(node.answer(probe, 200), "INFO")
        byes = requests(node.answer(info, info_status), "BYE")
    for bye in byes:
        node.answer(bye, 481)
    if info_status == 481:
        assert round(build_cdr(node.record)["duration"]) == TALK_S
    else:
        assert node.dialog.is_live
        assert not Outage(node.world.dialog_table).is_unverified(node.dialog)


def survive_outage(tmp_path, user):
    """Return a node that is probing its call after an outage, with the callee's INVITE and the caller's 200."""
    node = Node(tmp_path)
    invite = node.dial(user)
    (answer,) = responses(node.answer(invite, 200))
    node.follow_up(answer, "ACK")
    node.advance(TALK_S)
    outage = Outage(node.world.dialog_table)
    outage.note_running(node.world.worker.wall_ms)
    node.advance(OUTAGE_S)
    outage.on_server_start(node.world.worker.wall_ms)
    node.dialog.update(outage.mark_unverified)
    node.takeover.call_tracker.sender.probe_dialog(node.key)
    return node, invite, answer
