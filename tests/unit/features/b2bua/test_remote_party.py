"""Tests for `request.peer_supports`: whether the other party can handle a REFER itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.dialog.encoding.record import find_leg_offset
from proxy.dialog.feature_state.bridge import STEP_CALLING_TARGET, CallPartyReference, TransferState
from proxy.dialog.feature_state.bridged import mark_party_as_having_left, store_transfer_state
from proxy.features.b2bua.remote_party import InDialogRequestRecipient
from proxy.features.dialog_tracking.call_tracker import CallTracker
from sipherd.testing.policy_kit import PolicyKit, address
from tests.support.b2bua.answered_call import Call

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    if request.method == "REGISTER":
        request.save()
    elif request.in_dialog and request.method == "REFER":
        request.reply(200 if request.peer_supports("REFER") else 405)
    elif request.in_dialog:
        request.relay()
    else:
        request.record_route()
        request.relay(request.lookup() or [sipherd.Target("sip:far@198.51.100.7")])
"""
ALICE, BOB, FAR = "192.0.2.1:5060", "192.0.2.2:5060", "198.51.100.7:5060"


@pytest.mark.parametrize(
    ("callee", "methods", "supports_refer"),
    [
        (BOB, "INVITE, ACK, BYE", False),
        (BOB, "INVITE, ACK, BYE, REFER", True),
        (BOB, "", True),  # no methods listed in Allow
        (FAR, "", False),  # a carrier may advertise REFER without acting on it
    ],
)
def test_phone_supports_methods_from_allow_of_its_register(tmp_path: Path, callee, methods, supports_refer) -> None:
    (tmp_path / "routing.py").write_text(POLICY)
    kit = PolicyKit(tmp_path / "routing.py", profiles=[])
    kit.world.worker.features[CallTracker].forks.stores_sdp = True
    for user, source in (("alice", ALICE), ("bob", BOB)):
        registration = ScriptedPhone(user, address(source)).register(headers=f"Allow: {methods}")
        kit.receive(registration, source=source)
    alice, bob = ScriptedPhone("alice", address(ALICE)), ScriptedPhone("bob", address(callee))
    uri = "sip:bob@example.com" if callee == BOB else "sip:+4930@example.com"
    for sent in kit.receive(alice.request("INVITE", uri), source=ALICE):
        bob.received += [sent.message] if sent.message.is_request else []
    for sent in kit.receive(bob.reply(200, "INVITE", contact=bob.contact + ";line=2"), source=callee):
        alice.received.append(sent.message)
    kit.receive(alice.ack(alice.final_response()), source=ALICE)
    responses = [kit.receive(alice.in_dialog("REFER"), source=ALICE)[-1].message.status]
    if callee == BOB:  # also test the opposite direction
        responses.append(kit.receive(bob.in_dialog("REFER"), source=BOB)[-1].message.status)
    assert set(responses) == {200 if supports_refer else 405}


def withhold(record) -> None:
    """Make the caller anonymous, identified only by the authenticated account."""
    record.from_uri, record.caller_account = (b"sip:anonymous@anonymous.invalid", b"alice@example.com")


@pytest.mark.parametrize(
    ("change", "supports_refer"),
    [
        (lambda record: None, True),
        (lambda record: setattr(record, "from_uri", b"sip:nobody@example.com"), False),
        (withhold, True),
        (lambda record: store_transfer_state(record, TransferState(STEP_CALLING_TARGET)), False),
        (lambda record: mark_party_as_having_left(record, CallPartyReference(record.key, b"", b"", True)), False),
    ],
)
def test_refer_is_not_left_to_phone_once_proxy_has_begun_a_transfer(change, supports_refer) -> None:
    call = Call()
    for contact in ("sip:alice@192.0.2.8", call.alice.contact, "sip:alice@192.0.2.9"):
        call.kit.register("sip:alice@example.com", contact)
    world, (record,) = call.kit.world, call.records()
    dialog = world.bridged_calls.load_dialog(record.key)
    assert dialog.update(lambda record: not change(record))
    dialog.callee_leg_offset, dialog.from_caller = (
        find_leg_offset(dialog.encoded_record, record.callees[0].tag),
        False,
    )
    assert InDialogRequestRecipient(world.worker, dialog).supports("REFER") == supports_refer
