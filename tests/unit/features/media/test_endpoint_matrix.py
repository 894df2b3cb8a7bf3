"""Each call feature with each kind of endpoint in each role, against a real rtpengine.

Every SDP passes the strict offer/answer checker, and the relay's own state must connect the right
parties. Each profile takes each role of each feature; `SIPHERD_FULL=1` runs the full product.
"""

from __future__ import annotations

import shutil
from inspect import signature
from itertools import product
from zlib import crc32

import pytest

from loadtests.nodes.rtpengine import Rtpengine
from proxy.sip.sdp import extract_sdp
from tests.support.media.endpoint import PROTOCOLS, Session
from tests.support.media.offer_answer import streams_of
from tests.support.media.office import MOVE_REASONS, Office
from tests.support.sizes import IS_FULL_SIZE
from workers.control.commands.b2b import ClickToDialParty, create_click_to_dial_dialog

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("rtpengine"), reason="needs rtpengine"),
    pytest.mark.usefixtures("unchecked_sdp"),  # these phones have their own checkers
]
PROFILES = list(PROTOCOLS)
USERS = ("alice", "bob", "carol")

# Each feature returns the two calls that must then be connected.


def call(office, alice, bob):
    return alice.dial("bob"), bob.call


def late_offer(office, alice, bob):
    return alice.dial("bob", has_offer=False), bob.call


def changed_late_offer(office, alice, bob):
    bob.call_status = 183
    alice.dial("bob", has_offer=False)
    bob.call.port += 100
    bob.call.respond(200)
    return alice.call, bob.call


def forking_pbx(office, alice, bob):
    bob.call_status = 183
    alice.dial("bob")
    answering = Session(bob)
    answering.sip.call_id, answering.sip.received = bob.calls[0].sip.call_id, bob.calls.pop(0).sip.received
    answering.port += 100
    answering.respond(200)
    assert len(office.relay.ng_command("query", **{"call-id": office.relay.active_call_ids()[0]})[b"tags"]) == 2
    return alice.call, answering


def rejected_hold(office, alice, bob):
    alice.dial("bob")
    for holder, other in ((alice, bob), (bob, alice)):
        other.reinvite_status, before = 491, holder.call.local
        holder.call.hold()
        other.reinvite_status, holder.call.is_holding, holder.call.local = 200, False, before
    return alice.call, bob.call


def click_to_dial(office, alice, bob):
    parties = [ClickToDialParty(b"sip:%b@example.com" % name, b"") for name in (b"alice", b"bob")]
    create_click_to_dial_dialog(
        office.world.worker.dialog_tracker, *parties, {}, (alice.name.encode(), bob.name.encode())
    )
    office.wait(1)
    assert bob.call.sip.received[0].body
    assert alice.call.sip.received[0].body or alice.profile != "webrtc"
    return alice.call, bob.call


def blind_transfer(office, alice, bob, carol):
    alice.dial("bob")
    bob.call.hold()
    bob.call.transfer("carol")
    assert carol.call.sip.received[0].body
    return alice.call, carol.call


def renegotiated_transfer_by_caller(office, alice, bob, carol):
    office.transfer_options = {"renegotiate": True}
    bob.dial("alice").transfer("carol")
    return alice.call, carol.call


def attended_transfer(office, alice, bob, carol, *, holds_target=False):
    alice.dial("bob")
    bob.call.hold()
    bob.dial("carol")
    if holds_target:
        bob.call.hold()
    bob.calls[0].transfer("carol", bob.call)
    for phone in (alice, carol):
        (allow,) = phone.call.sip.last("INVITE").named(b"Allow")
        assert b"UPDATE" not in allow
    return alice.call, carol.call


def transfer_to_held_target(office, alice, bob, carol):
    return attended_transfer(office, alice, bob, carol, holds_target=True)


def transfer_rejected_by_transferee(office, alice, bob, carol):
    alice.dial("bob")
    alice.reinvite_status = 488
    bob.call.transfer("carol")
    alice.reinvite_status = 200
    return alice.call, bob.call


def transfers_with_music(office, alice, bob, carol):
    """Alice is transferred to Carol and back to Bob. Each transfer fails at the first attempt."""
    music = office.phone("music", "rtp")
    office.transfer_options = {"music": "sip:music@example.com"}
    alice.dial("bob")
    for (transferor, target), status in product(((bob, carol), (carol, bob)), (486, 200)):
        office.assert_connected(alice.call, transferor.call)
        target.call_status = 180
        transferor.call.transfer(target.user)
        office.wait(2)
        office.assert_connected(alice.call, music.call)
        assert office.muted_count == 1
        target.call.respond(status)
        assert office.muted_count == ((transferor, status) != (bob, 486))
    return alice.call, bob.call


def parking(office, alice, bob, carol):
    alice.dial("bob")
    bob.call.transfer("701")
    alice.call.hold()
    alice.call.hold(False)
    return alice.call, carol.dial("701")


def direct_parking(office, alice, bob):
    alice.dial("701").request("INVITE")
    return alice.call, bob.dial("701")


def pickup(office, alice, bob, carol):
    bob.call_status = 180
    ringing, picking_up = alice.dial("bob"), carol.dial("*8bob")
    office.wait(1)
    if alice.call is not ringing:  # it got Replaces
        alice.send(ringing.sip.cancel())
    assert bob.call.is_ended
    return alice.call, picking_up


FEATURES = [
    *(call, late_offer, rejected_hold, click_to_dial, parking, direct_parking),
    *(blind_transfer, renegotiated_transfer_by_caller, attended_transfer, transfer_to_held_target),
    *(transfer_rejected_by_transferee, transfers_with_music, pickup, changed_late_offer, forking_pbx),
]


def cells():
    for shift, feature in enumerate(FEATURES):
        roles = len({*USERS} & {*signature(feature).parameters})
        if IS_FULL_SIZE:
            rows = list(product([name + video for name in PROFILES for video in ("", "+video")], repeat=roles))
        else:  # half of a Latin square, with a different choice of video phones in each row
            squares = [
                (a, b, (a + b + shift) % 4)[:roles] for a, b in product(range(4), repeat=2) if (b - a + shift) % 4 < 2
            ]
            rows = [
                [PROFILES[index] + "+video" * ((row + shift) >> role & 1) for role, index in enumerate(indexes)]
                for row, indexes in enumerate(squares)
            ]
        for row, kinds in enumerate(rows):
            yield pytest.param(feature, kinds, row % 3 == 1, id="-".join([feature.__name__, *kinds]))


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    with Rtpengine(tmp_path_factory.mktemp("relay")) as running:
        yield running


def assert_call_works(office, one, other):
    """Assert that two calls stay connected through each kind of renegotiation and a move, and free the relay."""
    office.assert_connected(one, other)
    renegotiate(office, one, other)
    if old_sessions := {*office.relay.active_call_ids()}:
        kinds = "".join(phone.profile + phone.media[-1] for phone in office.phones)
        office.start_move(MOVE_REASONS[crc32(kinds.encode()) % len(MOVE_REASONS)], is_forced="dtls" in kinds)
        office.wait(2)
        office.unreachable_relays.clear()
        office.wait(2)
        assert old_sessions.isdisjoint(office.relay.active_call_ids())
        office.assert_connected(one, other)
        renegotiate(office, one, other)
    one.hang_up()
    office.wait(3)
    assert other.is_ended
    assert not office.relay.active_call_ids()


def renegotiate(office, one, other):
    one.hold()
    one.hold(False, "UPDATE")
    other.hold(False)
    other.request("INVITE")
    office.assert_connected(one, other)


@pytest.mark.parametrize(("feature", "kinds", "is_b2bua"), list(cells()))
def test_feature(tmp_path, relay, feature, kinds, is_b2bua):
    office = Office(tmp_path, relay, is_b2bua)
    assert_call_works(office, *feature(office, *map(office.phone, USERS, kinds)))


@pytest.mark.parametrize("caller", PROFILES)
@pytest.mark.parametrize("answering", ["first", "second", "voicemail"])
@pytest.mark.parametrize("order", [1, -1])
def test_fork_to_browser_and_desk_phone(tmp_path, relay, caller, answering, order):
    office, desk = Office(tmp_path, relay), "rtp" if caller == "webrtc" else caller
    first, second = (office.phone("bob", kind) for kind in ("webrtc", desk)[::order])
    phones = {"first": first, "second": second, "voicemail": office.phone("voicemail", desk)}
    first.call_status, second.call_status = 183, 180
    call = office.phone("alice", caller).dial("bob")
    if answering == "voicemail":
        first.call.respond(486), second.call.respond(486)
    else:
        phones[answering].call.respond(200)
    assert_call_works(office, call, phones[answering].call)


@pytest.mark.parametrize("is_b2bua", [False, True])
def test_browser_picks_up_a_transfer(tmp_path, relay, is_b2bua):
    office = Office(tmp_path, relay, is_b2bua)
    alice, bob, carol, dave = map(office.phone, (*USERS, "dave"), ("srtp", "webrtc", "webrtc", "webrtc"))
    carol.call_status = 180
    alice.dial("bob"), bob.call.transfer("carol"), dave.dial("*8carol"), office.wait(2)
    assert_call_works(office, alice.call, dave.call)


def test_relay_keeps_its_credentials_when_chromium_restarts_ice(tmp_path, relay):
    office = Office(tmp_path, relay)
    calls = call(office, *map(office.phone, USERS, ["webrtc+video"] * 2))
    for party in calls * 2:
        before = [stream.ufrag for stream in streams_of(party.remote)]
        party.ice_restarts += 1
        party.hold(False)
        assert [stream.ufrag for stream in streams_of(party.remote)] == before
    assert_call_works(office, *calls)


@pytest.mark.parametrize("kind", ["rtp+video", "webrtc+video"])
def test_large_video_offer_is_shortened_only_for_phones(tmp_path, relay, kind):
    office = Office(tmp_path, relay)
    alice, bob = call(office, *map(office.phone, USERS, ["webrtc+video", kind]))
    extras = "a=rtpmap:97 rtx/90000\r\na=fmtp:97 apt=96\r\n" + "a=rtcp-fb:* nack pli\r\n" * 150
    alice.request("INVITE", alice.offer().replace("SAVPF 96", "SAVPF 96 97") + extras)
    assert ("rtcp-fb" in bob.remote) == ("rtx" in bob.remote) == kind.startswith("webrtc")
    assert_call_works(office, alice, bob)


@pytest.mark.parametrize("unanchored", [set(), {"carol"}])
@pytest.mark.parametrize("options", [{}, {"renegotiate": True}, {"music": "hold"}])
def test_srtp_trunk_transfers_a_carrier_to_a_carrier(tmp_path, relay, unanchored, options):
    """As in the Teams and voice agent examples."""
    office = Office(tmp_path, relay)
    office.unanchored_users, office.transfer_options = unanchored, options
    transferee, target = blind_transfer(office, *map(office.phone, USERS, ["rtp", "srtp", "rtp"]))
    assert_call_works(office, transferee, target)


@pytest.mark.parametrize("feature", [blind_transfer, attended_transfer])
@pytest.mark.parametrize(("is_b2bua", "unanchored"), [(False, ""), (True, ""), (False, "bob carol")])
def test_update_works_although_the_new_peer_does_not_allow_it(tmp_path, relay, feature, is_b2bua, unanchored):
    office = Office(tmp_path, relay, is_b2bua)
    office.unanchored_users = {*unanchored.split()}
    calls = feature(office, *map(office.phone, USERS, ["rtp" if unanchored else "webrtc", "rtp", "rtp"]))
    for sender, receiver in (calls, calls[::-1]):
        receiver.endpoint.update_status = 405
        for has_offer, reinvite_status, status in ((False, 488, 200), (True, 488, 488), (True, 200, 200)):
            receiver.endpoint.reinvite_status = reinvite_status
            sender.request("UPDATE", sender.offer() if has_offer else "")
            assert (sender.sip.received[-1].status, sender.sip.received[-1].cseq) == (status, sender.sip.cseq)
    assert_call_works(office, *calls)


def test_caller_is_released_if_the_pickup_is_cancelled(tmp_path, relay):
    office = Office(tmp_path, relay)
    alice, bob, carol = (office.phone(user, "webrtc") for user in USERS)
    bob.call_status = 180
    alice.dial("bob"), carol.send(carol.dial("*8bob").sip.cancel()), office.wait(12)
    office.assert_valid()
    assert alice.call.is_ended


@pytest.mark.parametrize("feature", [attended_transfer, transfer_to_held_target])
@pytest.mark.parametrize(
    ("unanchored", "kinds"),
    [
        *(("bob carol", (f"{name}+video", f"{name}+video", name)) for name in PROFILES),
        ("bob", ("webrtc", "webrtc", "rtp")),
        ("bob", ("srtp", "srtp", "webrtc")),
        ("carol", ("rtp", "webrtc", "webrtc")),
        ("carol", ("webrtc", "srtp", "srtp")),
    ],
)
def test_transfer_with_one_relay_or_none(tmp_path, relay, feature, unanchored, kinds):
    office = Office(tmp_path, relay)
    office.unanchored_users = {*unanchored.split()}
    assert_call_works(office, *feature(office, *map(office.phone, USERS, kinds)))


@pytest.mark.parametrize("target", PROFILES)
@pytest.mark.parametrize(
    ("caller", "callee", "is_b2bua"), [("srtp", "srtp", False), ("dtls", "webrtc", True), ("webrtc", "srtp", False)]
)
def test_transfer_finds_the_target_profile_that_no_policy_names(tmp_path, relay, caller, callee, is_b2bua, target):
    office = Office(tmp_path, relay, is_b2bua)
    alice, bob, carol = map(office.phone, USERS, (caller, callee, target))
    office.names_profiles, carol.expects_guesses = False, target not in (caller, "webrtc")
    bob.dial("alice") if caller == "webrtc" else alice.dial("bob")
    carol.call_status = 486
    bob.call.transfer("carol")
    assert b"486" in bob.call.sip.last("NOTIFY").body
    carol.call_status = 200
    bob.call.transfer("carol")
    invites = [item for item in carol.call.sip.received if item.method == "INVITE"]
    assert len({invite.cseq for invite in invites if invite.body}) == len(invites)
    assert_call_works(office, alice.call, carol.call)


@pytest.mark.parametrize("kinds", [("webrtc", "rtp"), ("srtp", "webrtc")])
def test_replacement_worker_converts_the_answer(tmp_path, relay, kinds):
    office = Office(tmp_path, relay)
    alice, bob = map(office.phone, USERS, kinds)
    bob.call_status = 180
    alice.dial("bob"), office.restart_worker(), bob.call.respond(200)
    assert_call_works(office, alice.call, bob.call)


def test_relay_is_a_lite_ice_agent_throughout_a_transfer(tmp_path, relay):
    office = Office(tmp_path, relay)
    for party in transfer_to_held_target(office, *map(office.phone, USERS, ["webrtc+video"] * 3)):
        assert {b"a=ice-lite" in item.body for item in party.sip.received if b"m=audio" in item.body} == {True}


def test_relay_stays_a_full_ice_agent_for_a_lite_party(tmp_path, relay):
    office = Office(tmp_path, relay)
    alice, bob = map(office.phone, USERS, ["webrtc"] * 2)
    alice.session_lines = "a=ice-lite\r\n"
    alice.dial("bob"), bob.call.hold()
    assert "ice-lite" not in alice.call.remote + bob.call.remote


@pytest.mark.parametrize(
    ("caller", "callee"), [*zip(PROFILES, PROFILES, strict=True), ("srtp", "rtp"), ("rtp", "srtp")]
)
@pytest.mark.parametrize("steps", ["0a1b", "01ab", "01ba"])
@pytest.mark.parametrize("answering", [0, 1])
def test_fork_with_offers_in_reliable_responses(tmp_path, relay, caller, callee, steps, answering):
    """A digit is a callee's offer in a 183, and a letter the answer to it in a PRACK."""
    office = Office(tmp_path, relay)
    callees = [office.phone("bob", callee) for _ in range(2)]
    for phone in callees:
        phone.call_status = 180
    alice = office.phone("alice", caller)
    call, early = alice.dial("bob", has_offer=False), {}
    for step in steps:
        index = "01ab".index(step) % 2
        other = callees[index].call
        if step.isdigit():
            other.respond(183)
            early[index] = call.sip.received[-1]
            continue
        call.port, call.dtls_role = 4100 + 10 * index, ""
        call.sip.enter_dialog(early[index], caller=True)
        call.request("PRACK", call.answer(extract_sdp(early[index]).decode()))
        early[index] = call.port, call.local, call.remote
        other.on_answer(extract_sdp(other.sip.last("PRACK")).decode())
    call.port, call.local, call.remote = early[answering]
    alice.receive = call.sip.received.append  # it would answer the 200's offer in its ACK
    other = callees[answering].call
    other.endpoint.send(other.sip.reply(200, "INVITE"))
    office.assert_connected(call, other)
    call.sip.enter_dialog(call.sip.received[-1], caller=True)
    call.hang_up()
    office.wait(3)
