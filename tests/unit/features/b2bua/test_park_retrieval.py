"""Tests for retrieving a parked call, reusing the parked caller's latest SDP if compatible."""

import pytest

from proxy.dialog.encoding.decoded import DialogRecord, decode_dialog_record
from proxy.dialog.feature_state.bridge import Bridge
from proxy.dialog.profiles import GATEWAY_CALLS_PROFILE, PARKED_CALLS_PROFILE
from proxy.features.b2bua.local_leg import release_parking_slot
from proxy.features.b2bua.offer_answer import is_valid_sdp_answer
from proxy.features.b2bua.parking import uri_of_user_who_parked
from proxy.sip.message import Message
from proxy.sip.sdp import parse_sdp
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import CARRIER_SDP, BlindTransfer, build_sdp, media_of
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.parked_call import DESK_SDP, POLICY, ParkRetrieval
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls.dialog_views import view_of
from tests.support.calls.flow import Flow
from tests.support.calls.policies import park_with_music, parking_slots, with_registrar
from tests.support.calls.world import World
from tests.support.features.blf_harness import DeskPhone, Harness
from workers.settings.storage import DialogSettings

OPUS = "a=rtpmap:%d opus/48000/2\r\n"


def assert_bridged(harness) -> None:
    """Assert that an in-dialog request from the retriever reaches the parked caller."""
    harness.send(harness.desk, harness.desk.in_dialog("INFO"))
    assert harness.received_methods(harness.carrier)[-1] == "INFO"


def test_retriever_is_answered_with_sdp_of_parked_caller(tmp_path):
    harness = ParkRetrieval(tmp_path)
    desk, carrier = harness.desk, harness.carrier
    assert media_of(desk.final_response().body) == media_of(CARRIER_SDP)
    assert media_of(carrier.last("INVITE").body) == media_of(DESK_SDP)
    harness.answer(carrier, CARRIER_SDP)
    assert (harness.received_methods(desk), harness.received_methods(carrier)) == ([], ["INVITE", "ACK"])
    assert_bridged(harness)


@pytest.mark.parametrize(
    ("sdp", "own"),
    [
        (CARRIER_SDP, build_sdp(5000, "9")),
        (CARRIER_SDP, build_sdp(5000) + "m=video 7000 RTP/AVP 34\r\n"),
        (CARRIER_SDP, build_sdp(5000, more="a=sendonly")),
        (build_sdp(4000, "0 96") + OPUS % 96, build_sdp(5000, "0 97") + OPUS % 97),
        (build_sdp(4000, more="a=crypto:1"), build_sdp(5000, more="a=crypto:1")),
    ],
)
def test_incompatible_sdp_is_renegotiated(tmp_path, sdp, own):
    harness = ParkRetrieval(tmp_path, sdp, own)
    desk, carrier = harness.desk, harness.carrier
    answer = desk.final_response().body
    assert parse_sdp(answer).streams[0].port == 9
    assert (b"a=inactive" in answer) == ("sendonly" in own), "otherwise the retriever would take it for hold"
    assert (harness.received_methods(desk), harness.received_methods(carrier)) == (["INVITE"], [])
    harness.answer(desk, DESK_SDP)
    harness.answer(carrier, CARRIER_SDP)
    assert media_of(desk.last("ACK").body) == media_of(CARRIER_SDP)
    assert_bridged(harness)


def test_changed_media_port_of_parked_caller_is_renegotiated(tmp_path):
    harness = ParkRetrieval(tmp_path)
    desk, carrier = harness.desk, harness.carrier
    harness.answer(carrier, build_sdp(4002))
    assert desk.last("INVITE").body == b""
    harness.answer(desk, DESK_SDP)
    harness.answer(carrier, build_sdp(4002))
    assert media_of(desk.last("ACK").body) == media_of(build_sdp(4002))
    assert_bridged(harness)


def test_new_port_that_the_retriever_offers_before_bridging_reaches_the_parked_caller(tmp_path):
    harness = ParkRetrieval(tmp_path)
    desk, carrier, moved = harness.desk, harness.carrier, build_sdp(5002, host="192.0.2.1")
    harness.send(desk, desk.in_dialog("INVITE", headers=SDP, body=moved))
    assert desk.final_response().status == 491
    harness.answer(carrier, CARRIER_SDP)
    harness.send(desk, desk.in_dialog("INVITE", headers=SDP, body=moved))
    assert media_of(carrier.last("INVITE").body) == media_of(moved)


def test_second_retriever_gets_486(tmp_path):
    harness = ParkRetrieval(tmp_path)
    late = harness.phones["late"] = DeskPhone("late", "198.51.100.8:5060")
    harness.send(late, late.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    harness.advance(1)
    assert late.final_response().status == 486
    records = [decode_dialog_record(*row) for row in harness.world.dialog_table.scan(0, 9)[0]]
    assert [record.rejected_by for record in records if record.end_code == 486] == [b"limit parked"]


def test_replacement_worker_continues_retrieval(tmp_path):
    harness = ParkRetrieval(tmp_path)
    keys = [key for key, _ in harness.world.dialog_table.scan(0, 9)[0]]
    harness.world.start_worker()
    for key in keys:
        harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(key)
    harness.advance(1)
    harness.answer(harness.carrier, CARRIER_SDP)
    assert harness.received_methods(harness.desk) == []
    assert_bridged(harness)


class LostRetrieval(ParkRetrieval):
    """A retrieval in which the parked call's worker crashes as it is notified of the retriever."""

    def call(self, phone, sdp: str) -> None:
        if phone is self.desk:
            self.world.worker.hand_over_to_call_id_owner = lambda *notice: True
        super().call(phone, sdp)


def test_call_can_be_retrieved_again_after_retrieval_lost_in_crash(tmp_path):
    harness = LostRetrieval(tmp_path)
    desk, carrier = harness.desk, harness.carrier
    harness.world.start_worker()
    harness.send(desk, desk.in_dialog("BYE"))
    for _ in range(4):
        NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
        harness.advance(1)
    for _ in range(2):  # one re-INVITE for the departed retriever, one to park the caller again
        harness.answer(carrier, CARRIER_SDP)
    ParkRetrieval.call(harness, desk, DESK_SDP)
    harness.answer(carrier, CARRIER_SDP)
    assert_bridged(harness)


class LateRetrieval(ParkRetrieval):
    """A retrieval in which the parked caller hangs up before the retriever's ACK arrives."""

    def call(self, phone, sdp: str) -> None:
        if phone is self.carrier:
            super().call(phone, sdp)
            return
        self.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp))
        self.send(self.carrier, self.carrier.in_dialog("BYE"))
        self.send(phone, phone.ack(phone.final_response()))
        self.advance(1)


def test_retriever_gets_bye_if_parked_caller_has_hung_up(tmp_path):
    harness = LateRetrieval(tmp_path)
    assert harness.received_methods(harness.desk) == ["BYE"]


class ConcurrentRetrieval(ParkRetrieval):
    """A retrieval in which a second phone calls the slot before the first retriever's ACK."""

    def call(self, phone, sdp: str) -> None:
        if phone is self.carrier:
            super().call(phone, sdp)
            return
        self.late = self.phones["late"] = DeskPhone("late", "198.51.100.8:5060")
        for retriever in (phone, self.late):
            self.send(retriever, retriever.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp))
        for retriever in (phone, self.late):
            self.send(retriever, retriever.ack(retriever.final_response()))
        self.advance(1)


def test_second_of_two_concurrent_retrievers_gets_bye(tmp_path):
    harness = ConcurrentRetrieval(tmp_path)
    assert harness.received_methods(harness.late) == ["BYE"]
    harness.answer(harness.carrier, CARRIER_SDP)
    assert_bridged(harness)


def test_call_cannot_be_retrieved_before_media_server_answers(tmp_path):
    harness = Harness(tmp_path, "101", "102", policy=with_registrar(park_with_music))
    for phone in harness.phones.values():
        harness.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    assert [desk_phone.received[-1].status for desk_phone in harness.phones.values()] == [100, 486]


def test_caller_stays_parked_after_rejecting_reinvite(tmp_path):
    harness = ParkRetrieval(tmp_path)
    harness.answer(harness.carrier, status=488)
    assert harness.received_methods(harness.desk) == ["BYE"]
    harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert harness.carrier.final_response().status == 200
    assert harness.received_methods(harness.carrier) == ["INVITE", "ACK"]


class AttendedPark(AttendedTransfer):
    """An attended transfer to a parking slot: 102 calls the slot, then transfers the carrier."""

    def call(self, caller, callee, offer: str, answer: str, **options: str) -> None:
        if callee is not self.target:
            super().call(caller, callee, offer, answer, **options)
            return
        invite = caller.request("INVITE", "sip:701@example.com", headers=SDP, body=offer, **options)
        self.send(caller, invite)
        self.send(caller, caller.ack(caller.final_response()))


@pytest.mark.parametrize("status", [200, 488])
def test_attended_park_replaces_transferor_in_slot_unless_it_fails(tmp_path, status):
    harness = AttendedPark(tmp_path, policy=POLICY)
    harness.answer(harness.carrier, CARRIER_SDP, status)
    harness.advance(3)
    phone = harness.carrier if status == 200 else harness.line
    harness.send(phone, phone.in_dialog("INFO"))
    assert phone.received[-1].status == 200


def call_parking_slot(harness: Harness) -> DeskPhone:
    """Call the parking slot from 101, send the ACK and return that phone."""
    desk = harness.phones["101"]
    harness.send(desk, desk.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    assert desk.final_response().status == 200
    harness.send(desk, desk.ack(desk.final_response()))
    return desk


def assert_retrieved(harness: BlindTransfer, desk: DeskPhone) -> None:
    """Assert that the parked caller is bridged to `desk` within five seconds."""
    sdp_by_phone = {desk: DESK_SDP, harness.carrier: CARRIER_SDP}
    done = {message.branch for message in harness.carrier.received}
    for _ in range(5):
        NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
        harness.advance(1)
        for phone, text in sdp_by_phone.items():
            messages = [message for message in phone.received if message.is_request and message.method == "INVITE"]
            if messages and messages[-1].branch not in done:
                done.add(messages[-1].branch)
                harness.answer(phone, text)
    harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert desk.received[-1].method == "INFO"


@pytest.mark.parametrize("parker_action", ["answers", "does not respond", "a worker crashes"])
def test_call_is_retrieved_before_parker_responds_to_bye(tmp_path, parker_action):
    harness = AttendedPark(tmp_path, policy=POLICY)
    harness.answer(harness.carrier, CARRIER_SDP)
    assert harness.transferor.last("BYE")
    desk = call_parking_slot(harness)
    if parker_action == "answers":
        harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    elif parker_action == "a worker crashes":
        harness.world.start_worker()
    assert_retrieved(harness, desk)


class PendingPark(BlindTransfer):
    """A blind transfer to a parking slot whose re-INVITE to the transferee is still pending."""

    def refer(self) -> None:
        refer = self.transferor.in_dialog("REFER", headers="Refer-To: <sip:701@example.com>")
        self.send(self.transferor, refer)


def test_call_is_retrieved_while_park_is_still_in_progress(tmp_path):
    harness = PendingPark(tmp_path, policy=POLICY)
    moving = harness.carrier.last("INVITE")
    desk = call_parking_slot(harness)
    harness.advance(1)
    assert harness.carrier.last("INVITE").data == moving.data
    harness.answer(harness.carrier, CARRIER_SDP)
    assert_retrieved(harness, desk)


def test_no_recall_while_park_is_still_in_progress(tmp_path):
    async def policy(request) -> None:
        if request.is_transfer and request.uri.user != "103":
            request.park("701", timeout=1, recall_to="sip:103@example.com")
        else:
            await parking_slots(request)

    harness = PendingPark(tmp_path, policy=with_registrar(policy))
    for methods in ([], ["INVITE"]):
        NotifyingSweep(harness.world.bridged_calls).process_due_dialogs()
        harness.advance(1)
        assert harness.new_methods(harness.target) == methods
        harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.carrier, harness.carrier.in_dialog("BYE"))  # or the recalls would go on


class MediaServerPark(AttendedTransfer):
    """An attended transfer to a parking slot for which a media server plays the music."""

    def consult(self, **options: str) -> Message:
        line = self.line
        media = self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        invite = line.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP, **options)
        self.send(line, invite)
        self.send(media, media.reply(200, "INVITE", headers=SDP, body=build_sdp(7000)))
        self.send(line, line.ack(line.final_response()))
        return line.final_response()


def test_attended_park_with_media_server_can_be_retrieved(tmp_path):
    harness = MediaServerPark(tmp_path, policy=with_registrar(park_with_music))
    harness.answer(harness.phones["moh"], build_sdp(7000))
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.transferor, harness.transferor.reply(200, "BYE"))
    assert_retrieved(harness, call_parking_slot(harness))


BOB = b"sip:bob@example.com"


@pytest.mark.parametrize(
    ("record", "recall_target"),
    [
        (DialogRecord(b"", from_uri=BOB, transferred_by=b"carol@example.com"), b"sip:carol@example.com"),
        (DialogRecord(b"", from_uri=BOB, transferred_by=b"b2b_bridge"), b""),
        (DialogRecord(b"", from_uri=BOB), b""),  # the caller dialled the slot directly
        (DialogRecord(b"", from_uri=BOB, bridge_state=Bridge(has_caller_left=1).encode()), BOB),
    ],
)
def test_recall_target_of_parked_call(record, recall_target):
    """After an attended park, the recall goes to the party that first called the slot."""
    assert uri_of_user_who_parked(view_of(record)) == recall_target


def test_parked_caller_gets_address_of_listener_it_called(tmp_path):
    world = World(
        tmp_path, POLICY, listeners=("192.0.2.100:5060", "198.51.100.1:5060"), dialogs=DialogSettings(enabled=True)
    )
    phone = DeskPhone("49301234567", "198.51.100.7:5060")
    invite = phone.request("INVITE", "sip:701@example.com", headers=SDP, body=CARRIER_SDP)
    answer = world.deliver(invite, phone.at, 1)[-1].message
    assert b"c=IN IP4 198.51.100.1\r\n" in answer.body
    assert b"192.0.2.100" not in answer.data


def test_sdp_version_increases_for_parked_caller(tmp_path):
    """RFC 3264 §8."""
    harness = Harness(tmp_path, "101", policy=POLICY)
    phone = harness.phones["101"]
    harness.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    harness.send(phone, phone.ack(first := phone.final_response()))
    harness.send(phone, phone.in_dialog("INVITE", headers=SDP, body=build_sdp(5000, "8")))
    versions = [int(message.body.split()[3]) for message in (first, phone.final_response())]
    assert versions[1] == versions[0] + 1


def test_call_is_parked_only_with_media_server_that_answered(tmp_path):
    harness = Harness(tmp_path, "101", "102", policy=with_registrar(park_with_music))
    first, second = harness.phones.values()
    media = harness.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
    harness.send(first, first.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    harness.send(media, media.reply(180, "INVITE", tag="rings"))
    harness.send(second, second.request("INVITE", "sip:701@example.com", headers=SDP, body=DESK_SDP))
    assert second.final_response().status == 486


def test_park_requires_new_call_and_transfer_an_established_one(tmp_path):
    """The parking time is limited to one day."""
    refused = []

    async def policy(request) -> None:
        try:
            if request.method == "REFER":
                await request.transfer()
            else:
                request.park("701", timeout=int(request.uri.user or 1))
        except ValueError:
            refused.append(request.method)

    harness = Harness(tmp_path, "101", policy=with_registrar(policy))
    phone = harness.phones["101"]
    for method, seconds in (("REFER", 1), ("MESSAGE", 1), ("INVITE", 86_401), ("INVITE", 86_400)):
        harness.send(phone, phone.request(method, f"sip:{seconds}@example.com"))
    assert (refused, phone.final_response().status) == (["REFER", "MESSAGE", "INVITE"], 200)
    harness.send(phone, phone.request("INVITE", "sip:1@example.com", to="<sip:1@example.com>;tag=1"))
    assert refused[3:] == ["INVITE"]


def test_sdp_without_media_is_not_an_answer():
    assert not is_valid_sdp_answer(b"v=0\r\n", b"v=0\r\n")


@pytest.mark.parametrize(("old", "new"), [("audio", "video"), ("AVP", "SAVP")])
def test_sdp_with_other_media_type_or_profile_is_not_an_answer(old, new):
    assert not is_valid_sdp_answer(CARRIER_SDP.replace(old, new).encode(), DESK_SDP.encode())


def test_no_recall_after_caller_parked_at_media_server_hangs_up(tmp_path):
    flow, with_sdp = Flow(tmp_path), f'headers="{SDP}" body=media'
    flow.run(["world policy=park_with_music dialogs=99", "phone alice 192.0.2.1:5060"])
    flow.run(["registered bob 192.0.2.2:5060", "phone moh 192.0.2.9:5060"])
    flow.run([f"invite alice 799 {with_sdp}", f"reply moh 200 {with_sdp}", "ack alice"])
    sent = flow.run(["bye alice", "wait 0"])
    assert [line.partition(" sip")[0] for line in sent] == ["moh <- BYE"]


def test_parked_call_times_out_after_given_seconds(tmp_path):
    async def policy(request) -> None:
        request.relay() if request.in_dialog else request.park("701", timeout=5)

    harness = Harness(tmp_path, "101", policy=with_registrar(policy))
    phone = call_parking_slot(harness)
    for seconds, methods in ((4, []), (1, ["BYE"])):
        (harness.world.wait(seconds), NotifyingSweep(harness.world.bridged_calls).process_due_dialogs())
        harness.advance()
        assert [message.method for message in phone.received if message.is_request] == methods


def test_leaving_a_slot_keeps_other_profiles(tmp_path):
    harness = Harness(tmp_path, "101", policy=POLICY)
    call_parking_slot(harness)
    ((key, _),) = harness.world.dialog_table.scan(0, 9)[0]
    dialog = harness.world.bridged_calls.load_dialog(key)
    assert dialog.join_profile(GATEWAY_CALLS_PROFILE, b"carrier", 0)
    assert dialog.join_profile(PARKED_CALLS_PROFILE, b"702@example.com", 1)
    release_parking_slot(dialog)
    assert dialog.profiles() == [(GATEWAY_CALLS_PROFILE, b"carrier")]
