"""Call parking and retrieval."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.baresip import start_external_call, wait_for_two_way_audio, write_tone
from loadtests.phones.party import AutoReplyUserAgent
from loadtests.phones.phone import SAMPLE_AUDIO_SDP
from loadtests.phones.rtp_endpoint import are_relays_idle
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import Leg
from tests.e2e.conftest import run_server
from tests.e2e.worker_crash import WorkerCrash
from tests.support.media.fixtures import checked_sdp  # noqa: F401
from tests.support.servers.transfers import expect_history, read_cdrs

pytestmark = pytest.mark.ours

POLICY = """
import sipherd

@sipherd.on_every_request(default_checks=False)
async def route(request):
    place = request.uri.user
    if request.method == "OPTIONS":
        request.reply(200)
    elif request.method == "REGISTER":
        request.save()
    elif request.method == "REFER" and not request.peer_supports("REFER"):
        await request.transfer()
    elif request.in_dialog:
        request.relay()
    elif not place.startswith("70"):
        request.record_route()
        request.relay(request.lookup())
    elif request.transferred_by or not await request.unpark(place):
        request.park(place, timeout=2 if place == "70c" else 120)
"""
MUSIC_HERTZ = 600.0
OTHER_SDP = SAMPLE_AUDIO_SDP.replace("RTP/AVP 0 8", "RTP/AVP 9")  # a different codec from the parked caller's


@pytest.fixture(scope="module")
def relay(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rtpengine | None]:
    if not shutil.which("rtpengine"):
        yield None
        return
    with Rtpengine(tmp_path_factory.mktemp("engine")) as rtpengine:
        yield rtpengine


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, relay: Rtpengine | None) -> Iterator[Sipherd]:
    directory = tmp_path_factory.mktemp("server")
    (directory / "policy.py").write_text(POLICY)
    write_tone(directory / "music.wav", MUSIC_HERTZ, 2)
    settings = f"""
[routing]
script = "policy.py"
[dialog]
enabled = true
cdr_file = "{directory}/calls.json"
"""
    if relay is not None:
        settings += f'[media]\nrtpengine = ["{relay.address}"]\nmusic = "{directory}/music.wav"\n'
    yield from run_server(directory, settings=settings)


def is_free(server: Sipherd, slot: str) -> bool:
    """Return True if no call is parked in a slot."""
    return f"{slot}@example.com" not in {call["place"] for call in server.ctl("parked_list")}


@pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")
def test_parked_caller_hears_music_until_retrieved(baresip, sipherd, relay):
    bob, carol = baresip("bob", tone=700.0, answer_mode="auto"), baresip("carol", tone=880.0)
    for phone in (bob, carol):
        phone.wait_registered()
    caller = start_external_call(baresip, bob)
    bob.command("transfer", f"sip:701@{bob.domain}")
    bob.wait_event("CALL_CLOSED")
    assert wait_until(lambda: caller.has_received_tone(MUSIC_HERTZ), 20, 0.1), caller.output
    (parked,) = sipherd.ctl("parked_list")
    assert (parked["place"], parked["parked_by"]) == ("701@example.com", "bob@example.com")

    carol.command("dial", f"sip:701@{carol.domain}")
    carol.wait_event("CALL_ESTABLISHED")
    wait_for_two_way_audio(caller, carol)
    assert wait_until(lambda: is_free(sipherd, "701"), 10.0)
    caller.command("hangup")
    carol.wait_event("CALL_CLOSED")
    assert wait_until(lambda: are_relays_idle([relay]), 20, 0.1)
    assert wait_until(lambda: len(read_cdrs(sipherd)) == 3, 20, 0.1)
    first, waited, fetched = read_cdrs(sipherd)
    assert [cdr["transferred_by"] for cdr in (first, waited)] == ["", "bob@example.com"]
    assert (first["joined"], fetched["joined"]) == (fetched["did"], first["did"])
    expect_history(sipherd, "701", "called, transferred by bob@example.com, talked for")


STEPS = [
    ("parked", "caller", "before", "INVITE"),  # the parked caller gets the slot's offer
    ("parked", "caller", "after", "INVITE"),  # the parked caller has answered
    ("parked", "bob", "before", "NOTIFY 200 OK"),  # the transferor is notified
    ("parked", "bob", "after", "NOTIFY 200 OK"),
    ("parked", "bob", "before", "BYE"),  # the transferor gets a BYE
    ("parked", "bob", "after", "BYE"),
    ("fetched", "carol", "before", "INVITE"),  # the retriever is asked for an offer
    ("fetched", "carol", "after", "INVITE"),  # the retriever has responded
    ("fetched", "caller", "before", "INVITE"),  # the parked caller gets that offer
    ("fetched", "caller", "after", "INVITE"),  # the parked caller has answered
    ("fetched", "carol", "before", "ACK"),  # the legs are bridged
    # the retriever already has the right SDP; only the parked caller gets a re-INVITE
    ("told", "caller", "before", "INVITE"),
    ("told", "caller", "after", "INVITE"),
    ("told", "caller", "before", "ACK"),
]


@pytest.mark.parametrize(("stage", "party_name", "when", "trigger"), STEPS)
def test_park_and_retrieve_survive_worker_crash_at_each_step(sipherd, party, stage, party_name, when, trigger):
    """All workers are killed at the given step."""
    number = STEPS.index((stage, party_name, when, trigger))  # separate phones and slot for each case
    slot = f"70{number}"
    parties = {name: party(f"{name}-p{number}") for name in ("caller", "bob", "carol")}
    caller, bob, carol = parties.values()
    for phone in (bob, carol):
        phone.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    if stage == "parked":
        crash = WorkerCrash(sipherd, parties[party_name], when, trigger)
    bob.refer(bob_dialog, f"{slot}@example.com")
    bob.expect("NOTIFY", "SIP/2.0 200 OK")
    bob.expect("BYE")

    if stage != "told":
        carol.sdp = OTHER_SDP
    if stage != "parked":
        crash = WorkerCrash(sipherd, parties[party_name], when, trigger)
    carol_dialog = carol.call(f"sip:{slot}@example.com")
    caller.wait_until_bridged(caller_dialog, carol)
    crash.wait()
    carol.end_call(carol_dialog, caller)
    assert wait_until(lambda: is_free(sipherd, slot), 10.0)


def test_attended_transfer_to_slot_parks_caller(sipherd, party):
    """Some phones' transfer key first calls the slot."""
    caller, bob, carol = (party(f"{name}-first") for name in ("caller", "bob", "carol"))
    for phone in (bob, carol):
        phone.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    consulted = bob.call("sip:70a@example.com")
    bob.refer(bob_dialog, "70a@example.com", replaced_dialog=consulted)
    bob.expect("NOTIFY", "SIP/2.0 200 OK")
    assert wait_until(lambda: len(bob.received_requests("BYE")) == 2)

    carol_dialog = carol.call("sip:70a@example.com")
    caller.wait_until_bridged(caller_dialog, carol)
    carol.end_call(carol_dialog, caller)


def test_slot_is_freed_when_parked_caller_hangs_up(sipherd, party):
    first, second, bob = (party(f"{name}-free") for name in ("first", "second", "bob"))
    bob.register()

    def park(caller: AutoReplyUserAgent) -> tuple[Leg, ReceivedSipMessage]:
        """Transfer a new caller to the slot; return the dialog and Bob's final NOTIFY."""
        ack_count, packet = (len(bob.received_requests("ACK")), len(bob.received_requests("NOTIFY", "terminated")))
        call = caller.call(f"sip:{bob.user}@example.com")
        bob.expect("ACK", after=ack_count)
        bob.refer(bob.wait_for_incoming_dialog(), "70b@example.com")
        return call, bob.expect("NOTIFY", "terminated", after=packet)

    call, packet = park(first)
    assert "200 OK" in packet.body
    bob.expect("BYE")
    second_dialog, packet = park(second)
    assert "486 Busy Here" in packet.body
    second.wait_until_bridged(second_dialog, bob)  # the original call continues
    assert first.request(call, "BYE").status == 200
    assert wait_until(lambda: is_free(sipherd, "70b"), 10.0)
    _, packet = park(second)
    assert "200 OK" in packet.body


def test_parker_is_recalled_after_park_timeout(sipherd, party):
    caller, bob = party("caller-back"), party("bob-back")
    bob.register()
    caller_dialog, bob_dialog = caller.establish_call_with_party(bob)
    bob.refer(bob_dialog, "70c@example.com")
    bob.expect("BYE")
    assert "<sip:caller-back@" in bob.expect("INVITE", after=1).get("From")
    bob.expect("INVITE", "m=audio", after=1)
    bob.expect("ACK", after=1)
    caller.wait_until_bridged(caller_dialog, bob)
    assert wait_until(lambda: is_free(sipherd, "70c"), 10.0)


def test_b2b_bridge_command_parks_a_call(sipherd, party):
    ann, bob, carol = (party(f"{name}-command") for name in ("ann", "bob", "carol"))
    for phone in (ann, bob, carol):
        phone.register()
    caller_dialog, _ = ann.establish_call_with_party(bob)
    assert sipherd.ctl("b2b_bridge", dialog_id=caller_dialog.call_id, new_uri="sip:70d@example.com") == "OK"
    bob.expect("BYE")
    parker_by_slot = {call["place"]: call["parked_by"] for call in sipherd.ctl("parked_list")}
    assert parker_by_slot["70d@example.com"] == "b2b_bridge"
    response = ann.request(caller_dialog, "REFER", f"Refer-To: <sip:{bob.user}@example.com>\r\n")
    assert response.status == 405  # there is no other party to transfer
    carol.call("sip:70d@example.com")
    carol.expect("ACK", "m=audio")
    ann.wait_until_bridged(caller_dialog, carol)
