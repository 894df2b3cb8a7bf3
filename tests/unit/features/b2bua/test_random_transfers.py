"""Randomised transfer tests: in any order of events, no party is left without a peer.

random_transfers.txt has one section per seed: the kind of transfer, the policy and the events, the messages that each
phone received, and the commands sent to the media relay.

    102 <- INVITE/1 4000 x2    phone 102 received an INVITE with CSeq 1 and media port 4000, twice
    102 <- NOTIFY/2 100        a NOTIFY with CSeq 2 and the sipfrag status 100
"""

from __future__ import annotations

import random
from itertools import groupby
from pathlib import Path

import pytest

from proxy.dialog.states import DialogEvent, EndReason
from proxy.sip.message import Message
from proxy.sip.sdp import extract_sdp, parse_sdp
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.random_transfer import SDP_BY_PARTY, RandomAttendedTransfer, RandomTransfer
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls import policies
from tests.support.recorded import recorded_section
from tests.support.sizes import sized

RECORDING = Path(__file__).with_name("random_transfers.txt")
POLICIES = [
    *(
        policies.transfer_renegotiate,
        policies.transfer_on_hold,
        policies.transfer_music,
        policies.transfer_cancel_on_leave,
    ),
    *(policies.transfer_music_renegotiate, policies.transfer_music_notify_never, policies.transfer_notify_never),
]
SEEDS = [165, 107, 182, 264, 13, 232, 58, 61, 96, 163, 155, 218, 259, 196, 184, 109, 28, 190, 120]
# chosen from 300 seeds for full coverage
SEEDS += [256, 35, 127, 274, 12, 23, 262, 289, 60, 82, 112]
# These have found faults.
UNRECORDED_SEEDS = [576, 988, 1192, 1255, 2136, 2160, 2247, 2827, 3362, 3798, 3854, 4148, 4876]


def test_target_hangup_during_bridging_ends_call_of_transferee(tmp_path):
    """The target's BYE is still on its way to the transferor."""
    harness = RandomAttendedTransfer(tmp_path, policies.transfer_cancel_on_leave)
    harness.respond("103")
    harness.hang_up("103")
    answer = harness.transferor.reply(200, "BYE")
    harness.respond("carrier")
    harness.send(harness.transferor, answer)
    harness.advance(1)
    assert "BYE" in harness.pending_methods("carrier")


@pytest.mark.parametrize(
    ("policy", "leaving_party", "before", "late"),
    [
        (policies.transfer_on_hold, "carrier", [("carrier", 200)], ("103", 200)),
        (policies.transfer_cancel_on_leave, "102", [], ("103", 200)),
        (policies.transfer_renegotiate, "carrier", [], ("103", 200)),
        (policies.transfer_music, "carrier", [], ("moh", 200)),
        (policies.transfer_music, "carrier", [("moh", 200), ("carrier", 200)], ("103", 487)),
        (policies.transfer_cancel_on_leave, "carrier", [("103", 200), ("carrier", 491)], None),
    ],
)
def test_no_reinvite_is_sent_while_bye_is_pending(tmp_path, policy, leaving_party, before, late):
    """A 2xx has crossed the CANCEL, or a re-INVITE was still scheduled (RFC 3261 §15.1.1)."""
    harness = RandomTransfer(tmp_path, policy)
    for name, status in before:
        phone = harness.phones[name]
        harness.send(phone, phone.reply(status, "INVITE", headers=SDP, body=SDP_BY_PARTY[name]))
        harness.advance()
    for phone in (harness.carrier, harness.transferor):
        harness.new_methods(phone)
    harness.hang_up(leaving_party)
    if late:
        harness.answer(harness.phones[late[0]], SDP_BY_PARTY[late[0]], late[1])
    harness.advance(3)
    assert "INVITE" not in harness.new_methods(harness.carrier) + harness.new_methods(harness.transferor)
    if late != ("103", 487):
        assert harness.phones[late[0] if late else "103"].last("BYE")


@pytest.mark.parametrize(
    ("reason", "code", "status_line"),
    [
        (EndReason.SETUP_TIMEOUT, 408, b"487 Request Terminated"),
        (EndReason.FAILED, 0, b"487 Request Terminated"),  # the policy has dropped it
        (EndReason.FAILED, 300, b"300 Multiple Choices"),
    ],
)
def test_transferor_is_notified_of_failure_missed_by_its_worker(tmp_path, reason, code, status_line):
    """The call to the transfer target ends while the worker crashes."""
    harness = RandomTransfer(tmp_path, policies.transfer_renegotiate)
    bridged_calls = harness.world.bridged_calls
    transfer_state = bridged_calls.load_dialog(transferred_call_key(harness)).transfer
    assert bridged_calls.load_dialog(transfer_state.target_call_key).end(DialogEvent.ENDED_BY_SERVER, reason, code)
    harness.world.start_worker()
    harness.sweep_three_times()
    assert harness.transferor.last("NOTIFY").body == b"SIP/2.0 %b\r\n" % status_line


def test_request_in_ended_call_gets_481(tmp_path):
    """The sender may have missed the BYE."""
    harness = RandomTransfer(tmp_path, policies.transfer_music)
    harness.respond("moh")
    harness.respond("carrier")
    harness.hang_up("carrier")
    for method in ("INFO", "OPTIONS"):
        messages = harness.send(harness.phones["moh"], harness.phones["moh"].in_dialog(method))
        assert [message.status for message in messages if not message.is_request] == [481]


def test_transferee_hears_music_while_consulted_target_is_reinvited(tmp_path):
    """The transferor has hung up. The seed gives the call a media relay."""
    harness = RandomAttendedTransfer(tmp_path, policies.transfer_renegotiate, random.Random(1))
    commands = harness.relays.relay.command_log
    before = len(commands)
    harness.hang_up("102"), harness.advance()
    assert [command.split()[0] for command in commands[before:]] == ["play"]


@pytest.mark.parametrize("is_anchored", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("is_offer_first", [False, True])
@pytest.mark.parametrize("leaving_party", ["carrier", "103"])
def test_offer_of_target_is_acknowledged_after_hangup(tmp_path, leaving_party, is_offer_first, crashes, is_anchored):
    """The fixtures check that the ACK continues the target's SDP session."""
    harness = RandomAttendedTransfer(tmp_path, policies.transfer_renegotiate, random.Random(1 if is_anchored else 0))
    assert bool(harness.relays) == is_anchored
    if is_offer_first:
        harness.respond("103")
    if crashes:
        (harness.relays.restart if is_anchored else harness.world.start_worker)()
    if is_anchored:
        harness.relays.relay.defers_responses = True
    harness.hang_up(leaving_party)
    if is_anchored:
        harness.relays.relay.defers_responses = False
        harness.relays.relay.respond()
    if not is_offer_first:
        harness.hung_up.discard("103")  # its 2xx crosses the BYE
        harness.respond("103")
    harness.settle()
    assert harness.target.last("ACK").cseq == harness.target.last("INVITE").cseq


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("kind", [RandomTransfer, RandomAttendedTransfer])
def test_resumed_transfer_does_not_count_as_received_traffic(tmp_path, kind, policy):
    """A node that has lost its peers would conclude that it is not cut off, and fail ringing calls over."""
    harness = kind(tmp_path, policy)
    world, received = harness.world, ("core:rcv_requests", "core:rcv_replies")
    world.start_worker(), world.wait(5)
    before = [*map(world.count, received)]
    NotifyingSweep(world.bridged_calls).process_due_dialogs()
    assert "INVITE" in [sent.message.method for sent in world.collect_sent_messages() + world.wait(1)]
    assert [*map(world.count, received)] == before


def test_notify_after_forwarded_bye_has_another_cseq(tmp_path):
    harness = RandomTransfer(tmp_path, policies.transfer_renegotiate)
    harness.hang_up("carrier")
    harness.answer(harness.target, SDP_BY_PARTY["103"])
    harness.advance(3)
    assert harness.transferor.last("NOTIFY").cseq != harness.transferor.last("BYE").cseq


def summarize_message(message: Message) -> str:
    """Summarise a message: method or status, CSeq, sipfrag status and media ports."""
    streams = parse_sdp(extract_sdp(message)).streams
    media = [f"{stream.port} {stream.direction}".removesuffix(" sendrecv") for stream in streams]
    kind = message.method if message.is_request else f"{message.status}"
    sipfrag_status = message.body[8:11].decode() if message.body.startswith(b"SIP/2.0 ") else ""
    return " ".join(filter(None, [f"{kind}/{message.cseq}", sipfrag_status, *media]))


def received_lines(harness):
    for name, phone in harness.phones.items():
        for summary, copies in groupby(map(summarize_message, phone.received)):
            count = len(list(copies))
            yield f"{name} <- {summary}" + (f" x{count}" if count > 1 else "")


@pytest.mark.parametrize("seed", sized(SEEDS + UNRECORDED_SEEDS, full=range(5_000)))
def test_every_remaining_party_has_a_peer(tmp_path, request, seed):
    rng, policy = random.Random(seed), POLICIES[seed % len(POLICIES)]
    harness = (RandomTransfer, RandomAttendedTransfer)[seed % 2](tmp_path, policy, rng)
    happened = [harness.run_random_event() for _ in range(rng.randrange(3, 9))]
    harness.settle()
    left = [each for each in ("carrier", "101", "103") if harness.phones[each].peer]
    peers = {name: harness.info_receiver(name) for name in left if name not in harness.hung_up}
    assert all(peers.values())
    assert not harness.world.bridged_calls.legs.exchanges, "no request is left over"
    assert all(peers.get(other, name) == name for name, other in peers.items())
    steps = [type(harness).__name__, policy.__name__, *filter(None, happened)]
    relay = harness.relays and harness.relays.relay
    commands = zip(relay.command_log, relay.commands, strict=True) if relay else ()
    commands = [summary + " exactly" * (command.get(b"endpoint-learning") == [b"off"]) for summary, command in commands]
    lines = [f"event: {step}" for step in steps] + [*received_lines(harness)]
    lines += [f"relay: {command}" for command in commands]
    actual = "\n".join(lines)
    assert seed not in SEEDS or actual == recorded_section(request, RECORDING, f"seed {seed:03}", actual)
    for _ in range(5):  # from here on no phone sends anything
        harness.world.wait(50)
        NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
    harness.world.wait(100)
    harness.assert_nothing_is_left()
