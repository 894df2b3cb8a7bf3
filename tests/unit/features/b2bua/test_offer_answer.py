"""Tests for SDP in transfers: the transfer target is offered the transferee's latest SDP."""

import pytest

from proxy.features.b2bua.offer_answer import has_media_address_changed, is_new_sdp_usable_without_reinvite
from proxy.sip.sdp import parse_sdp
from tests.support.b2bua.blind_transfer import (
    CARRIER_SDP,
    HOLDING_POLICY,
    RENEGOTIATING_POLICY,
    TARGET_SDP,
    BlindTransfer,
    assert_reconnected,
    assert_resumed_after_crash,
    build_sdp,
    hold_sdp_for,
    media_of,
)
from tests.support.b2bua.transferor_phone import SDP


def test_target_gets_offer_in_invite_and_ack_without_sdp(tmp_path):
    harness = BlindTransfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    assert media_of(third.last("INVITE").body) == media_of(CARRIER_SDP)
    harness.answer(third, TARGET_SDP)
    assert (harness.new_methods(third), harness.new_methods(carrier)) == (["ACK"], ["INVITE"])
    assert third.last("ACK").body == b""
    assert media_of(carrier.last("INVITE").body) == media_of(TARGET_SDP)
    harness.answer(carrier, build_sdp(4000, "0"))
    assert (harness.new_methods(third), harness.new_methods(carrier)) == ([], ["ACK"])
    assert harness.new_methods(harness.transferor) == ["NOTIFY", "BYE"]


@pytest.mark.parametrize("status", [200, 481])
def test_481_to_ping_ends_bridged_call(tmp_path, status):
    """The other party to be pinged is on the other bridged leg."""
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.advance(3)
    for key, _ in harness.world.dialog_table.scan(0, 100)[0]:
        harness.probe_dialog(key)
    harness.deliver(harness.world.collect_sent_messages())
    for phone in (harness.target, harness.carrier):
        harness.send(phone, phone.reply(status, "OPTIONS"))
    harness.advance(1)
    assert ("BYE" in harness.new_methods(harness.target)) == (status == 481)


def test_request_to_party_that_just_hung_up_gets_481(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(harness.target, harness.target.in_dialog("BYE"))
    (response,) = harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert response.status == 481


def test_retransmitted_2xx_gets_another_ack(tmp_path):
    """The transferee has not accepted the re-INVITE yet."""
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    for _ in range(2):
        assert harness.new_methods(harness.target) == ["ACK"]
        harness.send(harness.target, harness.target.last_sent("200"))
        harness.advance()


@pytest.mark.parametrize("answering_fork", ["103", "another fork"])
def test_sdp_answer_from_183_of_same_fork_is_used(tmp_path, answering_fork):
    harness = BlindTransfer(tmp_path)
    third, tag = harness.target, answering_fork.replace(" ", "-")
    harness.send(third, third.reply(183, "INVITE", headers=SDP, body=TARGET_SDP, tag=tag))
    harness.send(third, third.reply(180, "INVITE", tag=tag))
    harness.answer(third)
    offers = {media_of(message.body) for message in harness.carrier.received if message.is_request}
    assert offers == ({media_of(TARGET_SDP)} if answering_fork == "103" else set())


def test_hold_attributes_are_removed_from_offer_to_target(tmp_path):
    video = "m=video 4002 RTP/AVP 34\r\n"
    harness = BlindTransfer(tmp_path, build_sdp(4000, more="a=recvonly") + video + "a=inactive\r\n")
    assert media_of(harness.target.last("INVITE").body) == media_of(CARRIER_SDP + video)


@pytest.mark.parametrize(
    "sdp",
    [
        build_sdp(0),
        build_sdp(4000, host="0.0.0.0"),
        build_sdp(4000) + "m=video 4002 RTP/AVP 34\r\nc=IN IP4 0.0.0.0\r\n",
        build_sdp(4000, more="a=ice-ufrag:x"),
        build_sdp(4000, more="a=crypto:1"),
        "",
    ],
)
def test_unusable_transferee_sdp_leads_to_late_offer(tmp_path, sdp):
    harness = BlindTransfer(tmp_path, sdp)
    assert harness.target.last("INVITE").body == b""
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, CARRIER_SDP)
    assert media_of(harness.target.last("ACK").body) == media_of(CARRIER_SDP)


def test_unresponsive_transferor_gets_final_notify_and_bye(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.transferor.status = 0
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, build_sdp(4000, "0"))
    harness.advance(2)
    assert harness.new_methods(harness.transferor) == ["NOTIFY", "BYE"]


def test_changed_port_of_transferee_is_offered_to_target(tmp_path):
    harness = BlindTransfer(tmp_path)
    third, carrier, second = harness.target, harness.carrier, harness.transferor
    harness.answer(third, TARGET_SDP)
    harness.answer(carrier, build_sdp(4002, "0"))
    assert harness.new_methods(third) == ["ACK", "INVITE"]
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4002, "0"))
    assert harness.new_methods(second) == []
    harness.answer(third, TARGET_SDP)
    assert harness.new_methods(third) == ["ACK"]
    assert harness.new_methods(second) == ["NOTIFY", "BYE"]
    assert harness.new_methods(carrier) == ["INVITE", "ACK"]
    harness.send(carrier, carrier.in_dialog("INVITE", headers=SDP, body=build_sdp(4004)))
    assert harness.new_methods(third)[-1] == "INVITE"


def assert_renegotiated(harness) -> None:
    """Run and check a renegotiation: the transferee offers and the transfer target answers."""
    third, carrier = harness.target, harness.carrier
    assert carrier.last("INVITE").body == b""
    harness.answer(carrier, build_sdp(4004))
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4004))
    harness.answer(third, build_sdp(6004, "0", host="192.0.2.3"))
    assert parse_sdp(carrier.last("ACK").body).streams[0].port == 6004


def test_target_that_rejects_changed_port_gets_bye(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, build_sdp(4002, "0"))
    (response,) = harness.send(harness.target, harness.target.in_dialog("INVITE"))[-1:]
    assert response.status == 491, "the server's own re-INVITE is still pending"
    harness.answer(harness.target, status=488)
    assert harness.target.last("BYE")
    assert b"488" in harness.transferor.last("NOTIFY").body
    assert_reconnected(harness)


def test_transfer_fails_after_repeated_491(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    for _ in range(6):
        harness.answer(harness.carrier, status=491)
        harness.advance(3)
    assert b"491" in harness.transferor.last("NOTIFY").body
    assert harness.new_methods(harness.target)[-1] == "BYE"
    assert harness.new_methods(harness.carrier) == ["INVITE", "ACK"] * 6


@pytest.mark.parametrize("has_moved", [False, True])
def test_replacement_worker_offers_changed_port(tmp_path, has_moved):
    harness = BlindTransfer(tmp_path)
    third, carrier, second = harness.target, harness.carrier, harness.transferor
    harness.answer(third, TARGET_SDP)
    harness.answer(carrier, build_sdp(4002, "0"))
    if has_moved:
        harness.answer(third, build_sdp(6002, "0", host="192.0.2.3"))
    received = assert_resumed_after_crash(harness, carrier if has_moved else third)
    assert received == (["INVITE"] if has_moved else ["ACK", "INVITE"])
    if has_moved:
        assert_renegotiated(harness)
    else:
        harness.answer(third, TARGET_SDP)
    assert harness.new_methods(second)[-1] == "BYE"


@pytest.mark.parametrize("policy", [None, RENEGOTIATING_POLICY])
def test_offer_of_target_goes_first_after_glare(tmp_path, policy):
    harness = BlindTransfer(tmp_path, policy=policy)
    third, carrier, bridged_calls = harness.target, harness.carrier, harness.world.bridged_calls
    bridged_calls.transfers = {
        b"another call": bridged_calls.get_or_create_transfer(b"another call"),
        **bridged_calls.transfers,
    }
    harness.answer(third, TARGET_SDP)
    harness.answer(carrier, build_sdp(4002))
    harness.answer(third, status=491)
    assert media_of(carrier.last("ACK").body) == media_of(TARGET_SDP if policy else "")
    harness.new_methods(carrier)
    harness.send(third, third.in_dialog("INFO"))
    assert harness.send(carrier, carrier.in_dialog("UPDATE"))[-1].status == 491
    assert harness.new_methods(carrier) == [], "no other request is forwarded between the legs"
    harness.send(third, third.in_dialog("INVITE", headers=SDP, body=build_sdp(6002, "0")))
    assert media_of(carrier.last("INVITE").body) == media_of(build_sdp(6002, "0"))
    harness.answer(carrier, build_sdp(4002))
    assert media_of(third.final_response().body) == media_of(build_sdp(4002))
    harness.new_methods(third)
    harness.advance(5)
    assert (harness.new_methods(third), harness.new_methods(carrier)) == ([], ["INVITE"])


@pytest.mark.parametrize("policy", [None, RENEGOTIATING_POLICY])
def test_offer_is_retried_if_target_sends_491_but_no_offer(tmp_path, policy):
    harness = BlindTransfer(tmp_path, policy=policy)
    third, carrier = harness.target, harness.carrier
    harness.answer(third, TARGET_SDP)
    harness.answer(carrier, build_sdp(4002))
    harness.answer(third, status=491)
    harness.new_methods(carrier), harness.new_methods(third)
    harness.advance(3)
    if policy:  # the transferee has had only a stand-in answer, and is asked for another offer
        assert (harness.new_methods(carrier), carrier.last("INVITE").body) == (["INVITE"], b"")
        harness.answer(carrier, build_sdp(4002))
    assert (harness.new_methods(carrier), harness.new_methods(third)) == ([], ["INVITE"])
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4002))
    harness.answer(third, TARGET_SDP)
    assert harness.new_methods(carrier) == (["ACK"] if policy else [])
    assert harness.new_methods(harness.transferor) == ["NOTIFY", "BYE"]


@pytest.mark.parametrize(
    ("sdp", "same"),
    [
        (build_sdp(4000, "0 101", "a=rtpmap:101 telephone-event/8000"), True),
        (build_sdp(4000, "8"), False),
        (build_sdp(4000, "0", "a=sendonly"), False),
        (build_sdp(4002, "0"), False),
        (build_sdp(4000, "0", host="198.51.100.8"), False),
        (build_sdp(4000, "0") + "m=video 4002 RTP/AVP 34\r\n", False),
        (build_sdp(4000, "0") + "m=video 0 RTP/AVP 34\r\n", True),  # each leg keeps its own m= lines
        (build_sdp(4000, "0").replace("AVP", "AVPF"), False),
    ],
)
def test_sdp_matches_what_target_was_offered(sdp, same):
    assert is_new_sdp_usable_without_reinvite(sdp.encode(), CARRIER_SDP.encode(), TARGET_SDP.encode()) == same


@pytest.mark.parametrize(("chosen", "same"), [(0, True), (6002, False)])
def test_rejected_stream_matches_only_if_target_also_rejected_it(chosen, same):
    video = "m=video %d RTP/AVP 34\r\n"
    texts = (build_sdp(4000) + video % 0, CARRIER_SDP + video % 7000, TARGET_SDP + video % chosen)
    assert is_new_sdp_usable_without_reinvite(*(text.encode() for text in texts)) == same
    more = (each + video % port for each, port in zip(texts, (8002, 8000, 9000), strict=True))
    assert not is_new_sdp_usable_without_reinvite(*(sdp.encode() for sdp in more)), (
        "the port of the next stream has changed"
    )


def test_replacement_worker_delivers_answer_to_offer(tmp_path):
    harness = BlindTransfer(tmp_path, policy=RENEGOTIATING_POLICY)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, build_sdp(4002))
    assert_resumed_after_crash(harness, harness.target)
    harness.answer(harness.target, build_sdp(6002, "0", host="192.0.2.3"))
    assert parse_sdp(harness.carrier.last("ACK").body).streams[0].port == 6002
    assert harness.new_methods(harness.transferor)[-1] == "BYE"


def test_policy_can_force_renegotiation(tmp_path):
    harness = BlindTransfer(tmp_path, policy=RENEGOTIATING_POLICY)
    third, carrier = harness.target, harness.carrier
    assert media_of(third.last("INVITE").body) == media_of(CARRIER_SDP)
    harness.answer(third, TARGET_SDP)
    assert harness.new_methods(third) == ["ACK"]
    assert_renegotiated(harness)
    harness.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body=build_sdp(4004)))
    assert carrier.received[-1].method == "ACK"  # retransmitted, like the 2xx
    assert harness.new_methods(harness.transferor) == ["NOTIFY", "BYE"]


def test_transferee_without_sdp_is_not_put_on_hold(tmp_path):
    harness = BlindTransfer(tmp_path, "", policy=HOLDING_POLICY)
    assert not [message for message in harness.carrier.received if message.is_request]


@pytest.mark.parametrize("status", [200, 488])
def test_hold_is_lifted_when_transfer_fails(tmp_path, status):
    harness = BlindTransfer(tmp_path, policy=HOLDING_POLICY)
    second, carrier = harness.transferor, harness.carrier
    harness.answer(carrier, build_sdp(4000, more="a=inactive") if status == 200 else "", status)
    harness.new_methods(carrier)
    harness.answer(harness.target, status=486)
    if status == 488:  # the hold was rejected
        assert (harness.new_methods(second), harness.new_methods(carrier)) == (["NOTIFY"], [])
        return
    assert_reconnected(harness)


def test_only_changed_address_or_port_counts_as_moved():
    assert not has_media_address_changed(build_sdp(1, "0").encode(), build_sdp(1, "8").encode())
    for other in (build_sdp(2), build_sdp(1, host="192.0.2.9")):
        assert has_media_address_changed(build_sdp(1).encode(), other.encode())


@pytest.mark.parametrize("sdp", ["", CARRIER_SDP])
def test_target_2xx_without_sdp_gets_bye(tmp_path, sdp):
    harness = BlindTransfer(tmp_path, sdp)
    harness.answer(harness.target)
    assert harness.new_methods(harness.target) == ["ACK", "BYE"]
    assert harness.new_methods(harness.carrier) == []
    assert harness.transferor.last("NOTIFY").body == b"SIP/2.0 488 Not Acceptable Here\r\n"
    assert harness.world.count("sipherd:transfers_failed") == 1


@pytest.mark.parametrize("policy", [None, RENEGOTIATING_POLICY])
@pytest.mark.parametrize(("status", "sdp"), [(200, ""), (488, ""), (488, CARRIER_SDP), (300, CARRIER_SDP)])
def test_transfer_fails_if_transferee_gives_no_offer_or_answer(tmp_path, policy, status, sdp):
    """The transfer target has already answered, and the transferor keeps the original call."""
    harness = BlindTransfer(tmp_path, policy=policy)
    harness.answer(harness.target, TARGET_SDP)
    if policy:  # the offerless re-INVITE is followed by one with the target's SDP
        harness.answer(harness.carrier, sdp, status)
        assert harness.new_methods(harness.carrier) == ["INVITE", "ACK", "INVITE"]
        assert media_of(harness.carrier.last("INVITE").body) == media_of(TARGET_SDP)
        harness.received_counts[harness.carrier.name] -= 1
    harness.answer(harness.carrier, sdp, status)
    assert harness.new_methods(harness.target) == ["ACK", "BYE"]
    notified_status = 488 if status == 200 else status
    assert b" %d " % notified_status in harness.transferor.last("NOTIFY").body
    assert harness.new_methods(harness.carrier) == ["INVITE", "ACK"], "a rejection carries no offer"
    assert harness.new_methods(harness.transferor) == ["NOTIFY"]
    harness.send(harness.carrier, harness.carrier.in_dialog("INFO"))
    assert harness.new_methods(harness.transferor)[-1] == "INFO"


def test_unaccepted_offer_gets_same_sdp_answer_in_each_ack(tmp_path):
    harness = BlindTransfer(tmp_path, "")
    third = harness.target
    harness.answer(third, TARGET_SDP)
    answer = third.last_sent("200")
    harness.answer(harness.carrier, status=488)
    harness.send(third, third.reply(200, "BYE"))
    harness.world.wait(28)
    harness.send(third, answer), harness.advance()
    acks = [message.body for message in third.received if message.method == "ACK"]
    assert acks == [hold_sdp_for(TARGET_SDP)] * 2


def test_update_from_target_waiting_for_ack_gets_491(tmp_path):
    harness = BlindTransfer(tmp_path, "")
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, status=491)
    assert harness.send(harness.target, harness.target.in_dialog("UPDATE"))[-1].status == 491


def test_update_from_target_gets_491_once_reinvite_is_retried(tmp_path):
    harness = BlindTransfer(tmp_path)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.carrier, status=491)
    harness.advance(2)
    assert harness.send(harness.target, harness.target.in_dialog("UPDATE"))[-1].status == 491


@pytest.mark.parametrize("status", [0, 200, 300])
def test_second_fork_of_target_gets_bye_at_any_step(tmp_path, status):
    """The INVITE carried an offer, so the ACK has no SDP."""
    harness = BlindTransfer(tmp_path)
    third, harness.transferor.status = harness.target, 0
    harness.send(third, third.reply(180, "INVITE"))
    late = third.reply(200, "INVITE", SDP, tag="late", body=TARGET_SDP)
    harness.answer(third, TARGET_SDP)
    if status:
        harness.answer(harness.carrier, CARRIER_SDP, status)
    harness.send(third, late), harness.advance()
    received = [(message.method, message.body) for message in third.received if message.to_tag == b"late"]
    assert received == [("ACK", b""), ("BYE", b"")]


def test_redirect_not_followed_by_policy_ends_transfer(tmp_path):
    harness = BlindTransfer(tmp_path, policy=RENEGOTIATING_POLICY)
    harness.answer(harness.target, status=300)
    message = harness.transferor.last("NOTIFY")
    assert (message.body, b"terminated" in message.data) == (b"SIP/2.0 300 Answer\r\n", True)
    assert harness.new_methods(harness.carrier) == []
