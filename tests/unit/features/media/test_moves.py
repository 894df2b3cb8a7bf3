"""Moves to another media relay that meet an obstacle. test_endpoint_matrix.py moves each kind of call without one."""

import shutil
import socket
from functools import partial
from itertools import count

import orjson
import pytest

from loadtests.nodes.rtpengine import Rtpengine
from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.constants import FIRST_STREAM_LISTENER_ID, TCP
from proxy.dialog.billing.call_detail import format_cdr
from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.encoding.layout import FLAG_CALLER_IS_GATEWAY
from proxy.features.dialog_tracking.failover.setup_state import load_pending_invite_state, remove_pending_invite_state
from proxy.features.dialog_tracking.failover.takeover import CallSetupFailover
from proxy.features.media.anchoring import load_media_session, store_media_session
from proxy.features.media.move_state import BY_COMMAND, MediaMove, request_move
from proxy.features.media_moves.conversation import Conversation
from proxy.features.stored_requests.request_store import RequestStore
from proxy.features.uac.leg import Legs
from proxy.shm.flows import FlowTable, FlowTables
from proxy.shm.location_table import LocationTable
from proxy.sip.address import address_with_transport, parse_address
from proxy.sip.message import parse
from proxy.sip.patching import build_cancel
from sipherd.testing.tables import without_descriptor
from tests.support.media.endpoint import SDP_TYPE
from tests.support.media.offer_answer import origin_violations, streams_of
from tests.support.media.office import MOVE_REASONS, RELAY_NAMES, Office
from tests.support.sizes import IS_FULL_SIZE
from workers.runtime.dialogs import build_dialog_tracking_settings
from workers.settings.storage import DialogSettings

pytestmark = [
    pytest.mark.skipif(not shutil.which("rtpengine"), reason="needs rtpengine"),
    pytest.mark.usefixtures("unchecked_sdp"),
]
CAUSES = dict(zip(MOVE_REASONS, ("session_lost", "relay_unreachable", "relay_unreachable", "command"), strict=True))
each_reason = pytest.mark.parametrize("reason", MOVE_REASONS)
each_party = pytest.mark.parametrize("party", [0, 1], ids=["caller", "callee"])


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


@pytest.fixture
def office(tmp_path, relay):
    return Office(tmp_path, relay)


def connect(office, callee="bob", status=200, kinds=("srtp", "rtp"), has_offer=True):
    alice, bob = map(office.phone, ("alice", callee), kinds)
    bob.call_status = status
    return alice.dial(callee, has_offer), bob.call


def finish(office, call):
    """Hang up unless the call has ended, check that the relay is freed, and return the CDR."""
    call.is_ended or call.hang_up()
    office.unreachable_relays.clear()
    office.wait(4)
    assert not office.relay.active_call_ids()
    # Without a `delete-delay`, rtpengine 12.5 reports no statistics.
    return {"media": {}} | orjson.loads(format_cdr(*office.ended_calls.values(), ()))


def assert_later_version(sdp, earlier_sdp):
    after, before = (each.splitlines()[1].split() for each in (sdp, earlier_sdp))
    assert int(after.pop(2)) > int(before.pop(2))
    assert after == before


def count_invites(*calls):
    return sum(item.is_request and item.method == "INVITE" for call in calls for item in call.sip.received)


@each_reason
def test_move_costs_two_reinvites_and_is_marked(office, reason):
    calls = connect(office)
    office.wait(5), office.start_move(reason), office.wait(5)
    assert count_invites(*calls) == 3
    cdr = finish(office, calls[0])
    (move,) = cdr["media"]["moves"]
    assert (move["cause"], round(cdr["duration"])) == (CAUSES[reason], 10)
    assert move["seconds"] == cdr["media"]["seconds_without_relay"] < 1.5
    assert (move["seconds"] == 0) == (reason == "command")
    (ended,) = office.ended_calls.values()
    assert f"media moved to {move['to']}".encode() in build_call_history_entry(ended.record()).details


@pytest.mark.parametrize("reason", ["restart", "crash"])
@pytest.mark.parametrize("absence_s", [4, 9])
@each_party
def test_move_continues_as_soon_as_a_phone_has_reconnected(office, reason, absence_s, party):
    """The phone's Contact looks reachable, but rejects connections."""
    phones, flows = [office.phone(user, "rtp") for user in ("alice", "bob")], without_descriptor(FlowTable.create(0, 7))
    flows.reset()
    office.world.worker.open_connection_tables = FlowTables([flows])
    phone, contact = phones[party], phones[party].at
    registration = ScriptedPhone("tcp", contact, phone.user)
    phone.send(registration.register("0"))
    phone.contact = registration.contact = registration.contact + ";transport=tcp"

    def reconnect(slot):
        source = parse_address(contact.host, 40_000 + slot)
        flow = flows.add_connection(slot, FIRST_STREAM_LISTENER_ID + 1, TCP, False, 0, source.sockaddr)
        phone.at = address_with_transport(source, TCP, flow)
        phone.send(registration.register())

    reconnect(1)
    calls = phones[0].dial("bob"), phones[1].call
    flows.mark_connection_closed(1)
    office.world.unreachable_addresses.add(address_with_transport(contact, TCP, 0))
    office.expected_warnings.add("cannot move media")
    office.start_move(reason), office.wait(absence_s)
    assert sum(event[1] == "cannot move media" for event in office.world.log.events) == absence_s.bit_length()
    phone.checker.checks_origin = False  # each undelivered offer has used up a version
    before = calls[party].remote
    reconnect(2), office.run(0.2), office.run(0.1)
    office.assert_connected(*calls)
    assert_later_version(calls[party].remote, before)


def send_rtp(call):
    """Send a few packets to where the call's last SDP says."""
    (stream,) = streams_of(call.remote)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((call.endpoint.host, call.port))
        for number in range(3):
            sock.sendto(b"\x80\x08\0%c" % number + bytes(168), (stream.address, stream.port))


@pytest.mark.parametrize(
    ("habit", "invites", "silent"),
    [("sends", 2, None), ("is held", 3, None), ("latches", 3, None), ("stays silent", 3, ["callee"])],
)
def test_moved_call_is_checked_for_audio(office, habit, invites, silent):
    alice, bob = connect(office, kinds=("rtp", "rtp"))
    habit == "is held" and alice.hold()
    office.start_move("restart"), office.wait(1)
    for _ in range(7):
        send_rtp(alice)
        if habit == "sends" or (habit == "latches" and count_invites(bob) == 3):
            send_rtp(bob)
        office.wait(1)
    assert count_invites(bob) == invites
    assert finish(office, alice)["media"]["moves"][0].get("no_audio_from") == silent
    (ended,) = office.ended_calls.values()
    assert (b"no audio from the callee" in build_call_history_entry(ended.record()).details) == bool(silent)


@pytest.mark.parametrize("has_caller_sent", [False, True])
@pytest.mark.parametrize("talks_on_s", [1, 12])
@pytest.mark.parametrize("reason", ["restart", "crash"])
def test_call_that_ends_just_after_a_move_is_not_reported_as_silent(office, reason, talks_on_s, has_caller_sent):
    alice, bob = connect(office, kinds=("rtp", "rtp"))
    send_rtp(alice), send_rtp(bob), office.wait(5)
    office.start_move(reason), office.wait(2)
    has_caller_sent and send_rtp(alice)
    office.wait(talks_on_s)
    cdr = finish(office, alice)
    assert cdr["media"]["moves"]
    if talks_on_s == 1:
        assert ("cause" in cdr, "silent" in cdr["media"], "callee" in cdr["media"]) == (False, False, False)
    elif "caller" in cdr["media"]:  # the relay has reported statistics
        assert cdr["cause"] == ("one_way_audio" if has_caller_sent else "no_audio")


@pytest.mark.parametrize(("has_seen_offer", "invites"), [(True, 2), (False, 3)])
def test_call_that_a_party_has_moved_is_checked_for_audio(office, has_seen_offer, invites):
    """After a failover, the callee may take the forwarded re-INVITE for a retransmission, and ignore its new port."""
    alice, bob = connect(office, kinds=("rtp", "rtp"))
    office.unreachable_relays.add(load_media_session(*office.dialogs()).relay_name)
    office.expected_warnings |= {"media relay is down", "media relay is up again"}
    alice.hold(False), office.wait(1)
    for _ in range(7):
        send_rtp(alice)
        if has_seen_offer or count_invites(bob) == 3:
            send_rtp(bob)
        office.wait(1)
    assert count_invites(bob) == invites
    assert "no_audio_from" not in finish(office, alice)["media"]["moves"][0]


@each_reason
@pytest.mark.parametrize("kinds", [("rtp", "rtp"), ("srtp", "rtp"), ("rtp", "webrtc")], ids=" to ".join)
@pytest.mark.parametrize("has_offer", [True, False])
def test_call_moves_although_its_sdp_answer_was_not_replicated(office, reason, kinds, has_offer):
    calls = connect(office, kinds=kinds, has_offer=has_offer)
    session = load_media_session(*office.dialogs())
    del session.sdp_by_tag[session.answerer_tag]
    session.answerer_tag = b""
    assert store_media_session(*office.dialogs(), session)
    offerer, answerer = calls if has_offer else calls[::-1]
    answerer.version -= 1  # like a phone that repeats an unchanged SDP
    offerer.endpoint.checker.checks_origin = False  # no node knows the last version, so the next may skip one
    before = offerer.remote
    office.start_move(reason), office.wait(2)
    office.assert_connected(*calls)
    assert_later_version(offerer.remote, before)
    (move,) = finish(office, calls[0])["media"]["moves"]
    assert move["seconds"] < 1.5


@each_reason
@each_party
def test_held_call_stays_on_hold(office, reason, party):
    calls = connect(office)
    calls[party].hold(), office.start_move(reason), office.wait(2)
    assert "a=sendonly" in calls[1 - party].remote
    assert ("a=sendonly" in calls[party].local, "a=recvonly" in calls[1 - party].local) == (True, True)
    assert "a=sendrecv" in calls[party].remote, "FreeSWITCH would stay on hold after an offer with recvonly"
    calls[party].hold(False)
    office.assert_connected(*calls)


@each_reason
@pytest.mark.parametrize(("status", "has_offer"), [(180, True), (183, True), (183, False)])
@pytest.mark.parametrize("ringing_s", [0, 70])
def test_ringing_call_moves_when_it_is_answered(office, reason, status, has_offer, ringing_s):
    calls = connect(office, status=status, kinds=("webrtc", "srtp"), has_offer=has_offer)
    office.expected_warnings.add("media relay returned an error")
    office.start_move(reason), office.wait(ringing_s), calls[1].respond(200), office.wait(2)
    office.assert_connected(*calls)
    assert finish(office, calls[0])["media"].get("seconds_without_relay", 0) < 2


@each_reason
@pytest.mark.parametrize("ringing_ticks", range(8, 18))
def test_ringing_call_moves_a_tenth_of_a_second_after_its_ack(office, reason, ringing_ticks):
    calls = connect(office, status=180)
    office.expected_warnings.add("media relay returned an error")
    office.start_move(reason)
    for _ in range(ringing_ticks):
        office.run(0.1)
    calls[1].respond(200), office.run(0.09)
    assert count_invites(*calls) == 1
    office.run(0.02)
    assert count_invites(*calls) == 3
    office.assert_connected(*calls)


@pytest.mark.parametrize("fault", ["none", "restart", "crash"])
@pytest.mark.parametrize(("status", "has_offer"), [(180, True), (183, True), (183, False)])
def test_ringing_call_that_is_resumed_before_the_loss_is_noticed(office, fault, status, has_offer):
    office.phone("bob", "rtp").call_status = 180
    CallSetupFailover(office.world.core, 1)
    calls = connect(office, status=status, kinds=("rtp", "rtp"), has_offer=has_offer)
    office.expected_warnings |= {"media relay returned an error", "media relay is down"}
    if fault != "none":
        office.restart_relay()
    if fault == "crash":
        office.unreachable_relays.add(load_media_session(*office.dialogs()).relay_name)
    office.restart_worker(), CallSetupFailover(office.world.core, 2).resume_orphaned_calls()
    office.wait(3), calls[1].respond(200), office.wait(3)
    office.assert_connected(*calls)
    assert bool(office.dialogs()[0].media_summary) == (fault != "none")


def test_cancel_reaches_the_callee_while_a_resumed_call_waits_for_the_relay(office):
    CallSetupFailover(office.world.core, 1)
    caller, callee = connect(office, status=180, kinds=("rtp", "rtp"))
    cancel = build_cancel(parse(load_pending_invite_state(*office.dialogs()).invite))
    office.restart_worker(), CallSetupFailover(office.world.core, 2).resume_orphaned_calls()
    office.unreachable_relays.update(RELAY_NAMES), office.run(), caller.endpoint.send(cancel)
    office.unreachable_relays.clear(), office.wait(1)
    assert callee.is_ended
    assert finish(office, callee)["answer"] is None


def test_ringing_call_is_stored_with_the_callers_own_sdp(office, tmp_path):
    CallSetupFailover(office.world.core, 1), connect(office, status=180)
    worker, setup = office.world.worker, load_pending_invite_state(*office.dialogs())
    invite = worker.transaction_layer.get_server_transaction(parse(setup.invite)).transaction_user
    store = RequestStore(worker, LocationTable.create(str(tmp_path / "requests"), 16), 1)
    assert office.relay.host.encode() in invite.forwarding.message.data
    assert not store.on_invite_still_ringing(invite.forwarding, worker.wall + 25), "the dialog record has it"
    assert setup.invite == invite.datagram
    remove_pending_invite_state(invite.forwarding.dialog)
    store.on_invite_still_ringing(invite.forwarding, worker.wall + 25)
    assert [row.raw_message for row in store.list_stored_requests()] == [invite.datagram]


@each_reason
def test_parked_call_can_be_retrieved(office, reason):
    alice, bob = connect(office)
    bob.transfer("701"), office.wait(3), office.start_move(reason), office.wait(2)
    assert all(call.media_summary for call in office.dialogs())
    office.assert_connected(alice, office.phone("carol", "rtp").dial("701"))


@each_reason
@pytest.mark.parametrize("status", [200, 486])
@pytest.mark.parametrize("is_during_transfer", [False, True])
def test_transfer(office, reason, status, is_during_transfer):
    (alice, bob), carol = connect(office), office.phone("carol", "rtp")
    carol.call_status = 180
    office.expected_warnings.add("media relay returned an error")
    steps = [lambda: office.start_move(reason), lambda: bob.transfer("carol")]
    for step in steps[:: -1 if is_during_transfer else 1]:
        step(), office.wait(2)
    carol.call.respond(status), office.wait(3)
    office.assert_connected(alice, carol.call if status == 200 else bob)


def test_move_waits_for_a_reinvite_that_follows_the_answer(office):
    """PJSIP sends one to settle on a single codec."""
    alice, bob = connect(office, status=180)
    office.expected_warnings.add("media relay returned an error")
    bob.endpoint.reinvite_status = 100
    office.restart_relay(), bob.respond(200), alice.hold(False), office.wait(1), bob.respond(200), office.wait(3)
    assert count_invites(alice, bob) == 2
    office.assert_connected(alice, bob)


@each_party
def test_party_whose_answer_is_lost_is_not_left_on_a_deleted_session(office, party):
    calls = connect(office)
    office.expected_warnings.add("cannot move media")
    phone = calls[party].endpoint
    send, phone.network = phone.network, lambda *_: None
    office.start_move("command"), office.wait(30)
    phone.network = send
    office.wait(6)
    office.assert_connected(*calls)


def test_recording_continues_in_a_second_file(office):
    office.anchor_options = {"record": True}
    calls = connect(office)
    office.start_move("restart"), office.wait(1)
    assert len(finish(office, calls[0])["media"]["recording"].split()) == 2


@each_reason
def test_changed_answers(office, reason):
    calls = connect(office)
    for call in calls:
        call.port += 100
    office.start_move(reason), office.wait(2)
    office.assert_connected(*calls)


@each_reason
@each_party
@pytest.mark.parametrize("retries_itself", [False, True])
def test_glare(office, reason, party, retries_itself):
    calls = connect(office)
    call = calls[party]
    call.endpoint.reinvite_status = 100
    office.start_move(reason), office.wait(2), call.hold(False)
    assert call.sip.received[-1].status == 491
    call.endpoint.reinvite_status = 200
    call.respond(491), retries_itself and call.hold(False), office.wait(5)
    office.assert_connected(*calls)
    assert len(finish(office, call)["media"]["moves"]) == 1


@each_party
@each_reason
@pytest.mark.parametrize("is_cold_standby", [False, True])
def test_move_does_not_overtake_a_pending_bye(office, reason, party, is_cold_standby):
    if is_cold_standby:
        settings = DialogSettings(enabled=True, db_mode="realtime")
        office.world.worker.dialog_tracker.store.rules = build_dialog_tracking_settings(settings, 1, 180)
    calls = connect(office, kinds=("rtp", "rtp"))
    receiver, received = calls[1 - party].endpoint, []
    receiver.receive = received.append
    before = count_invites(calls[party])
    calls[party].hang_up()
    if is_cold_standby:
        office.restart_worker()
    office.start_move(reason), office.wait(3)
    assert {message.method for message in received} == {"BYE"}
    assert count_invites(calls[party]) == before


@each_party
@pytest.mark.parametrize("reason", ["restart", "command"])
def test_move_does_not_cross_an_offer_that_is_still_at_the_relay(office, reason, party):
    calls = connect(office, kinds=("rtp", "rtp"))
    before = count_invites(calls[party])
    office.delayed_command = b"5:offer"
    calls[party].hold(False)
    office.start_move(reason), office.run(0.3)
    assert count_invites(calls[party]) == before
    office.delayed_command = b""
    office.wait(1)
    office.assert_connected(*calls)
    assert not office.moves.offers_at_relay
    assert len(finish(office, calls[0])["media"]["moves"]) == 1


@each_party
@pytest.mark.parametrize("is_transferred", [False, True])
@pytest.mark.parametrize("own_request", ["move", "ping to the receiver", "ping to the sender"])
def test_offer_that_waits_for_a_silent_relay_is_not_sent_out_of_order(office, party, is_transferred, own_request):
    calls = connect(office, kinds=("rtp", "rtp"))
    if is_transferred:
        carol = office.phone("carol", "rtp")
        calls[1].transfer("carol"), office.wait(2)
        calls = calls[0], carol.call
    sender, receiver = calls[party], calls[1 - party]
    office.unreachable_relays.update(load_media_session(call).relay_name for call in office.dialogs())
    office.unreachable_relays.discard(RELAY_NAMES[1] if len(office.unreachable_relays) > 1 else "")
    office.is_unreachable_relay_silent = True
    office.expected_warnings |= {"media relay is down", "media relay is up again"}
    # The receiver never sees a rejected offer, and so misses its o= version.
    receiver.endpoint.checker.checks_origin = own_request != "ping to the receiver"
    sender.hold(False)
    if own_request == "move":
        office.is_unreachable_relay_silent = False
        office.start_move("cut link"), office.run(0.1)
    else:
        host = (receiver if own_request == "ping to the receiver" else sender).endpoint.at.host
        parties = Conversation(office.world.worker.dialog_tracker, office.dialogs()[0]).parties
        (pinged,) = (each for each in parties if host + b":" in each.address)
        office.world.worker.features[Legs].leg(pinged.reference).ping(lambda _: None)
    office.wait(6)
    cseqs = [each.cseq for each in receiver.sip.received if each.is_request and each.method != "ACK"]
    assert cseqs == sorted(cseqs)
    status = [each.status for each in sender.sip.received if each.cseq_method == "INVITE" and each.status][-1]
    assert status in {"move": (200, 491), "ping to the receiver": (491,), "ping to the sender": (200,)}[own_request]
    office.assert_connected(*calls)


@pytest.mark.parametrize("reason", ["crash", "command"])
@pytest.mark.parametrize("has_crossed", [False, True])
def test_glare_is_not_waited_out_if_the_party_gets_491_while_the_other_returns(office, reason, has_crossed):
    alice, bob = connect(office, kinds=("webrtc", "rtp"))  # the callee goes second, and its glare takes over 2 s
    bob.endpoint.reinvite_status = 100
    office.start_move(reason)
    for _ in range(100):
        count_invites(bob) == 1 and office.run(0.1)
    alice.endpoint.reinvite_status = 100
    bob.respond(491)
    if has_crossed:
        bob.hold(False)
        assert bob.sip.received[-1].status == 491
    alice.endpoint.reinvite_status = bob.endpoint.reinvite_status = 200
    alice.respond(200), office.wait(1)
    assert count_invites(bob) == (3 if has_crossed and reason == "crash" else 2)
    office.wait(5)
    office.assert_connected(alice, bob)


@each_party
def test_party_that_renegotiates_before_a_loss_is_noticed_keeps_its_origin(office, party):
    calls = connect(office, kinds=("rtp", "rtp"))
    for number in range(3):
        before = [call.remote for call in calls]
        number == 1 and office.restart_relay()
        calls[party].hold(number != 1)
        assert not [
            text for old, call in zip(before, calls, strict=True) for text in origin_violations(old, call.remote)
        ]


@pytest.mark.parametrize("event", ["move", "transfer"])
@pytest.mark.parametrize("kinds", [("srtp", "rtp"), ("rtp", "srtp")])
def test_offer_keeps_the_codec_and_the_crypto_suite(office, event, kinds):
    alice, bob, carol = map(office.phone, ("alice", "bob", "carol"), (*kinds, "rtp"))
    alice.codecs, bob.codecs, carol.codecs = ["8", "0"], ["0", "8"], ["0", "8"]
    alice.dial("bob")
    office.start_move("command") if event == "move" else bob.call.transfer("carol")
    office.wait(2)
    calls = alice.call, (bob if event == "move" else carol).call
    office.assert_connected(*calls)
    assert [call.codecs[0] for call in calls] == ["0", "0"]
    for call in calls if event == "move" else calls[:1]:
        (stream,) = streams_of(call.sip.last("INVITE").body.decode())
        assert len(stream.keys) == (call.endpoint.profile == "srtp")


@each_reason
@each_party
def test_party_that_takes_only_update_is_moved(office, reason, party):
    calls = connect(office)
    calls[party].endpoint.reinvite_status, calls[party].endpoint.update_status = 488, 200
    office.start_move(reason), office.wait(3)
    office.assert_connected(*calls)
    assert len(finish(office, calls[0])["media"]["moves"]) == 1


@each_reason
@pytest.mark.parametrize("is_reliable", [False, True])
@pytest.mark.parametrize("update_statuses", [(200, 200), (405, 200), (200, 405), (200, 100)])
def test_early_media_moves_by_update_if_it_is_reliable_and_has_failed(office, reason, is_reliable, update_statuses):
    office.expected_warnings.add("cannot move media")
    alice, bob = calls = connect(office, status=183)
    alice.endpoint.update_status, bob.endpoint.update_status = update_statuses
    if is_reliable:
        alice.sip.enter_dialog(alice.sip.received[-1], caller=True)
        alice.request("PRACK", headers="RAck: 1 1 INVITE")
    office.start_move(reason), office.wait(3)
    is_tried = is_reliable and reason != "command"
    assert any(each.method == "UPDATE" for each in alice.sip.received) == is_tried
    if is_tried and update_statuses == (200, 200):
        office.assert_connected(*calls)
    content = {"headers": SDP_TYPE, "body": bob.local} if reason == "crash" else {}
    bob.endpoint.send(bob.sip.reply(200, "INVITE", **content)), office.wait(40)
    office.assert_connected(*calls)
    assert len(finish(office, alice)["media"]["moves"]) == 1


@pytest.mark.parametrize("reason", ["cut link", "command"])
@each_party
def test_rejected_move_leaves_a_working_call_alone(office, reason, party):
    calls, sessions = connect(office), office.relay.active_call_ids()
    office.expected_warnings.add("cannot move media")
    calls[party].endpoint.reinvite_status = 488
    office.start_move(reason), office.wait(90)
    assert office.relay.active_call_ids() == sessions
    assert count_invites(calls[1 - party]) <= 3
    office.assert_connected(*calls)
    office.unreachable_relays.clear(), office.wait(3)
    assert "seconds_without_relay" not in finish(office, calls[0])["media"]


@pytest.mark.parametrize("reason", ["cut link", "command"])
@pytest.mark.parametrize(("status", "after_s"), [(200, 5), (488, 5), (500, 0), (491, 0), (100, 0)])
def test_second_party_that_is_slow_or_busy_leaves_the_audio_working(office, reason, status, after_s):
    office.expected_warnings.add("cannot move media")
    second, first = calls = connect(office)
    second.endpoint.reinvite_status = 100 if after_s else status
    office.start_move(reason), office.wait(2 if reason == "command" else 3)
    assert count_invites(first) >= 3
    office.assert_connected(*calls)
    if after_s:
        office.wait(after_s), second.respond(status)
    for _ in range(10):
        office.wait(4), office.assert_connected(*calls)
    media = finish(office, first)["media"]
    assert (media["seconds_interrupted"] <= 1.5, len(media.get("moves", ()))) == (True, status == 200)


def test_call_moves_soon_after_a_full_relay_has_room_again(office):
    calls, ask_relay = connect(office), office._ask_relay
    office.expected_warnings |= {"cannot move media", "media relay returned an error"}
    full = b" d6:result5:error12:error-reason30:Parallel session limit reachede"
    office._ask_relay = lambda command: (
        command.partition(b" ")[0] + full if b"5:offer" in command else ask_relay(command)
    )
    office.start_move("crash"), office.wait(40)
    (failure,) = [event for event in office.world.log.events if event[1] == "cannot move media"]
    assert "no relay has accepted the offer" in str(failure)
    office._ask_relay = ask_relay
    office.wait(5), office.assert_connected(*calls)


@pytest.mark.parametrize("callee", ["bob", "112"])
def test_only_an_emergency_call_proceeds_if_no_relay_responds(office, callee):
    office.expected_warnings = {"media relay is down"}
    office.unreachable_relays.update(RELAY_NAMES)
    alice, phone = office.phone("alice", "rtp"), office.phone(callee, "rtp")
    caller = alice.dial(callee)
    office.wait(3)
    assert caller.sip.final_response().status == (200 if callee == "112" else 500)
    assert [(call.remote, call.local) for call in phone.calls] == [(caller.local, caller.remote)] * (callee == "112")


@each_party
@pytest.mark.parametrize("callee", ["bob", "112"])
def test_lost_call_that_cannot_move_is_billed_up_to_the_loss(office, party, callee):
    calls = connect(office, callee)
    calls[party].endpoint.reinvite_status = 488
    office.wait(10), office.start_move("restart"), office.wait(59)
    assert not any(call.is_ended for call in calls)
    office.wait(3)
    assert {call.is_ended for call in calls} == {callee != "112"}
    cdr = finish(office, calls[0])
    assert 60 <= cdr["media"]["seconds_without_relay"] <= 62
    assert (round(cdr["duration"]), cdr.get("cause") == "media_lost") == (
        (72, False) if callee == "112" else (10, True)
    )


@pytest.mark.parametrize("reason", ["crash", "cut link"])
def test_call_waits_for_the_only_relay(office, reason):
    calls = connect(office)
    office.start_move(reason), office.unreachable_relays.update(RELAY_NAMES), office.wait(90)
    office.expected_warnings.add("cannot move media")
    office.unreachable_relays.clear(), office.wait(3)
    office.assert_connected(*calls)
    assert (finish(office, calls[0])["media"].get("seconds_without_relay", 0) > 90) == (reason == "crash")


def test_without_automatic_moves_silence_is_marked_and_the_cdr_is_prompt(office):
    office.moves.settings = office.moves.settings._replace(is_automatic=False)
    calls = connect(office)
    office.start_move("crash"), office.wait(70), calls[0].hang_up(), office.wait(DialogSettings().delete_delay + 1)
    assert count_invites(*calls) == 1
    assert not office.dialogs()
    assert round(finish(office, calls[0])["media"]["seconds_without_relay"]) == 70


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["restart", "command"])
@pytest.mark.parametrize("fault", ["restart", "crash", "worker", "caller BYE", "callee BYE"])
def test_second_fault_before_each_message_of_a_move(tmp_path, relay, reason, fault):
    for position in count():
        (directory := tmp_path / str(position)).mkdir()
        office = Office(directory, relay, is_b2bua=position % 2 == 1)
        calls, messages = connect(office), count()
        office.expected_warnings.add("media relay returned an error")
        faults = {"worker": office.restart_worker, "caller BYE": calls[0].hang_up, "callee BYE": calls[1].hang_up}
        inject = faults.get(fault, partial(office.start_move, fault))
        office.start_move(reason)
        office.before_delivery = lambda: next(messages) == position and inject()  # noqa: B023
        office.run(0.1)
        office.before_delivery = lambda: None
        office.wait(4)
        if next(messages) <= position:
            break
        if fault.endswith("BYE"):
            assert all(call.is_ended for call in calls)
        else:
            office.assert_connected(*calls)
        finish(office, calls[0])
    assert position >= 10


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["restart", "crash", "command"])
@pytest.mark.parametrize("is_parked", [False, True], ids=["transfer", "retrieval"])
def test_new_party_before_each_message_of_a_move(tmp_path, relay, reason, is_parked):
    for position in range(-1, 16, 1 if IS_FULL_SIZE else 2):
        (directory := tmp_path / str(position)).mkdir()
        office, messages = Office(directory, relay), count()
        (alice, bob), carol = connect(office), office.phone("carol", "rtp")
        office.expected_warnings.add("media relay returned an error")
        if is_parked:
            bob.transfer("701"), office.wait(3)
        join = partial(carol.dial, "701") if is_parked else partial(bob.transfer, "carol")
        office.start_move(reason), position < 0 and join()
        office.before_delivery = lambda: next(messages) == position and join()  # noqa: B023
        office.wait(8)
        office.assert_connected(alice, carol.call)


def connect_many(office, has_gateway=True):
    """Connect eight calls from one host, with a `move_rate` of 1."""

    def put_gateway(call):
        call.flags |= FLAG_CALLER_IS_GATEWAY * has_gateway
        return True

    office.moves.turns.rate_per_gateway = 1
    alice, _ = office.phone("alice", "rtp"), office.phone("bob", "rtp")
    for _ in range(8):
        alice.dial("bob")
    assert all(call.update(put_gateway) for call in office.dialogs())


def list_moved(office):
    return {call.key for call in office.dialogs() if call.media_summary}


@pytest.mark.parametrize("reason", ["restart", "command"])
def test_gateway_gets_moves_at_the_configured_rate(office, reason):
    connect_many(office), office.start_move(reason)
    for moved in range(1, 9):
        office.wait(1)
        assert len(list_moved(office)) == moved


def test_moves_after_a_failure_overtake_commanded_ones(office):
    connect_many(office)
    calls = office.dialogs()
    for call in calls[:5]:
        request_move(call, MediaMove(BY_COMMAND, 0, load_media_session(call).relay_name.encode()))
    office.wait(1), office.run(0.1)
    for call in calls[5:]:
        office.media.discard_session(call, load_media_session(call))
    office.wait(4)
    assert {call.key for call in calls[5:]} <= list_moved(office)
    assert len(list_moved(office)) <= 5
    office.wait(6)
    assert len(list_moved(office)) == 8


def test_waiting_commanded_moves_become_urgent_when_their_relay_fails(office):
    connect_many(office, has_gateway=False), office.start_move("command"), office.wait(1)
    assert len(list_moved(office)) == 1
    office.restart_relay(), office.wait(3)
    assert len(list_moved(office)) == 8
