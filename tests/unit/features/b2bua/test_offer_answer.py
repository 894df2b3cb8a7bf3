"""Tests for SDP in transfers: the transfer target is offered the transferee's latest SDP."""

import pytest

from proxy.features.b2bua.attended_transfer import inactive_sdp
from proxy.features.b2bua.offer_answer import has_media_address_changed, is_sdp_compatible
from proxy.sip.sdp import parse_sdp
from tests.support.b2bua.blind_transfer import (
    ASKS,
    CARRIER,
    HOLDS,
    THIRD,
    BlindTransfer,
    assert_reconnected,
    build_sdp,
    follow,
    media_of,
)
from tests.support.b2bua.transferor_phone import SDP
from tests.support.features.office import Office


def test_target_gets_offer_in_invite_and_ack_without_sdp(tmp_path):
    office = BlindTransfer(tmp_path)
    third, carrier = office.third, office.carrier
    assert media_of(third.last("INVITE").body) == media_of(CARRIER)
    office.answer(third, THIRD)
    assert (office.news(third), office.news(carrier)) == (["ACK"], ["INVITE"])
    assert third.last("ACK").body == b""
    assert media_of(carrier.last("INVITE").body) == media_of(THIRD)
    office.answer(carrier, build_sdp(4000, "0"))
    assert (office.news(third), office.news(carrier)) == ([], ["ACK"])
    assert office.news(office.second) == ["NOTIFY", "BYE"]


@pytest.mark.parametrize("status", [200, 481])
def test_481_to_ping_ends_bridged_call(tmp_path, status):
    """The other party to be pinged is on the other bridged leg."""
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.turn(3)
    for key, _ in office.world.dialog_table.scan(0, 100)[0]:
        office.ask(key)
    office.hand_out(office.world.collect())
    for phone in (office.third, office.carrier):
        office.send(phone, phone.reply(status, "OPTIONS"))
    office.turn(1)
    assert ("BYE" in office.news(office.third)) == (status == 481)


def test_request_to_party_that_just_hung_up_gets_481(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    office.send(office.third, office.third.in_dialog("BYE"))
    (answer,) = office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert answer.status == 481


def test_retransmitted_2xx_gets_another_ack(tmp_path):
    """The transferee has not accepted the re-INVITE yet."""
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    for _ in range(2):
        assert office.news(office.third) == ["ACK"]
        office.send(office.third, office.third.sent_before("200"))
        office.turn()


@pytest.mark.parametrize("by", ["103", "another phone of his"])
def test_sdp_answer_from_183_of_same_fork_is_used(tmp_path, by):
    office = BlindTransfer(tmp_path)
    third, tag = office.third, by.replace(" ", "-")
    office.send(third, third.reply(183, "INVITE", headers=SDP, body=THIRD, tag=tag))
    office.send(third, third.reply(180, "INVITE", tag=tag))
    office.answer(third)
    offers = {media_of(each.body) for each in office.carrier.received if each.is_request}
    assert offers == ({media_of(THIRD)} if by == "103" else set())


def test_hold_attributes_are_removed_from_offer_to_target(tmp_path):
    video = "m=video 4002 RTP/AVP 34\r\n"
    office = BlindTransfer(tmp_path, build_sdp(4000, more="a=recvonly") + video + "a=inactive\r\n")
    assert media_of(office.third.last("INVITE").body) == media_of(CARRIER + video)


@pytest.mark.parametrize(
    "said",
    [
        build_sdp(0),
        build_sdp(4000, host="0.0.0.0"),
        build_sdp(4000) + "m=video 4002 RTP/AVP 34\r\nc=IN IP4 0.0.0.0\r\n",
        build_sdp(4000, more="a=ice-ufrag:x"),
        build_sdp(4000, more="a=crypto:1"),
        "",
    ],
)
def test_unusable_transferee_sdp_leads_to_late_offer(tmp_path, said):
    office = BlindTransfer(tmp_path, said)
    assert office.third.last("INVITE").body == b""
    office.answer(office.third, THIRD)
    office.answer(office.carrier, CARRIER)
    assert media_of(office.third.last("ACK").body) == media_of(CARRIER)


def test_unresponsive_transferor_gets_final_notify_and_bye(tmp_path):
    office = BlindTransfer(tmp_path)
    office.second.status = 0
    office.answer(office.third, THIRD)
    office.answer(office.carrier, build_sdp(4000, "0"))
    office.turn(2)
    assert office.news(office.second) == ["NOTIFY", "BYE"]


def test_changed_port_of_transferee_is_offered_to_target(tmp_path):
    office = BlindTransfer(tmp_path)
    third, carrier, second = office.third, office.carrier, office.second
    office.answer(third, THIRD)
    office.answer(carrier, build_sdp(4002, "0"))
    assert office.news(third) == ["ACK", "INVITE"]
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4002, "0"))
    assert office.news(second) == []
    office.answer(third, THIRD)
    assert office.news(third) == ["ACK"]
    assert office.news(second) == ["NOTIFY", "BYE"]
    assert office.news(carrier) == ["INVITE", "ACK"]
    office.send(carrier, carrier.in_dialog("INVITE", headers=SDP, body=build_sdp(4004)))
    assert office.news(third)[-1] == "INVITE"


def assert_renegotiated(office) -> None:
    """Run and check a renegotiation: the transferee offers and the transfer target answers."""
    third, carrier = office.third, office.carrier
    assert carrier.last("INVITE").body == b""
    office.answer(carrier, build_sdp(4004))
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4004))
    office.answer(third, build_sdp(6004, "0", host="192.0.2.3"))
    assert parse_sdp(carrier.last("ACK").body).streams[0].port == 6004


def test_target_that_rejects_changed_port_gets_bye(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, build_sdp(4002, "0"))
    (answer,) = office.send(office.third, office.third.in_dialog("INVITE"))[-1:]
    assert answer.status == 491, "ours has not been refused"
    office.answer(office.third, status=488)
    assert office.third.last("BYE")
    assert b"488" in office.second.last("NOTIFY").body
    assert_reconnected(office)


def test_transfer_fails_after_repeated_491(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    for _ in range(6):
        office.answer(office.carrier, status=491)
        office.turn(3)
    assert b"491" in office.second.last("NOTIFY").body
    assert office.news(office.third)[-1] == "BYE"
    assert office.news(office.carrier) == ["INVITE", "ACK"] * 6


@pytest.mark.parametrize("has_moved", [False, True])
def test_replacement_worker_offers_changed_port(tmp_path, has_moved):
    office = BlindTransfer(tmp_path)
    third, carrier, second = office.third, office.carrier, office.second
    office.answer(third, THIRD)
    office.answer(carrier, build_sdp(4002, "0"))
    if has_moved:
        office.answer(third, build_sdp(6002, "0", host="192.0.2.3"))
    heard = follow(office, carrier if has_moved else third)
    assert heard == (["INVITE"] if has_moved else ["ACK", "INVITE"])
    if has_moved:
        assert_renegotiated(office)
    else:
        office.answer(third, THIRD)
    assert office.news(second)[-1] == "BYE"


@pytest.mark.parametrize("policy", [None, ASKS])
def test_offer_of_target_goes_first_after_glare(tmp_path, policy):
    office = BlindTransfer(tmp_path, policy=policy)
    third, carrier, joints = office.third, office.carrier, office.world.joints
    joints.transfers = {
        b"another call": joints.get_or_create_transfer(b"another call"),
        **joints.transfers,
    }
    office.answer(third, THIRD)
    office.answer(carrier, build_sdp(4002))
    office.answer(third, status=491)
    assert media_of(carrier.last("ACK").body) == media_of(THIRD if policy else "")
    office.news(carrier)
    office.send(third, third.in_dialog("INFO"))
    assert office.send(carrier, carrier.in_dialog("UPDATE"))[-1].status == 491
    assert office.news(carrier) == [], "nothing else joins them"
    office.send(third, third.in_dialog("INVITE", headers=SDP, body=build_sdp(6002, "0")))
    assert media_of(carrier.last("INVITE").body) == media_of(build_sdp(6002, "0"))
    office.answer(carrier, build_sdp(4002))
    assert media_of(third.final_response().body) == media_of(build_sdp(4002))
    office.news(third)
    office.turn(5)
    assert (office.news(third), office.news(carrier)) == ([], ["INVITE"])


@pytest.mark.parametrize("policy", [None, ASKS])
def test_offer_is_retried_if_target_sends_491_but_no_offer(tmp_path, policy):
    office = BlindTransfer(tmp_path, policy=policy)
    third, carrier = office.third, office.carrier
    office.answer(third, THIRD)
    office.answer(carrier, build_sdp(4002))
    office.answer(third, status=491)
    office.news(carrier)
    office.turn(3)
    assert office.news(carrier) == ["INVITE"]
    assert media_of(carrier.last("INVITE").body) == media_of("" if policy else THIRD)
    office.answer(carrier, build_sdp(4002))
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4002))
    office.answer(third, THIRD)
    assert office.news(office.second) == ["NOTIFY", "BYE"]


@pytest.mark.parametrize(
    ("said", "same"),
    [
        (build_sdp(4000, "0 101", "a=rtpmap:101 telephone-event/8000"), True),
        (build_sdp(4000, "8"), False),
        (build_sdp(4000, "0", "a=sendonly"), False),
        (build_sdp(4002, "0"), False),
        (build_sdp(4000, "0", host="198.51.100.8"), False),
        (build_sdp(4000, "0") + "m=video 0 RTP/AVP 34\r\n", False),
        (build_sdp(4000, "0").replace("AVP", "AVPF"), False),
    ],
)
def test_sdp_matches_what_target_was_offered(said, same):
    assert is_sdp_compatible(said.encode(), CARRIER.encode(), THIRD.encode()) == same


@pytest.mark.parametrize(("chosen", "same"), [(0, True), (6002, False)])
def test_rejected_stream_matches_only_if_target_also_rejected_it(chosen, same):
    video = "m=video %d RTP/AVP 34\r\n"
    texts = (build_sdp(4000) + video % 0, CARRIER + video % 7000, THIRD + video % chosen)
    assert is_sdp_compatible(*(each.encode() for each in texts)) == same
    more = (each + video % port for each, port in zip(texts, (8002, 8000, 9000), strict=True))
    assert not is_sdp_compatible(*(each.encode() for each in more)), "the next one has moved"


def test_replacement_worker_delivers_answer_to_offer(tmp_path):
    office = BlindTransfer(tmp_path, policy=ASKS)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, build_sdp(4002))
    follow(office, office.third)
    office.answer(office.third, build_sdp(6002, "0", host="192.0.2.3"))
    assert parse_sdp(office.carrier.last("ACK").body).streams[0].port == 6002
    assert office.news(office.second)[-1] == "BYE"


def test_policy_can_force_renegotiation(tmp_path):
    office = BlindTransfer(tmp_path, policy=ASKS)
    third, carrier = office.third, office.carrier
    assert media_of(third.last("INVITE").body) == media_of(CARRIER)
    office.answer(third, THIRD)
    assert office.news(third) == ["ACK"]
    assert_renegotiated(office)
    office.send(carrier, carrier.reply(200, "INVITE", headers=SDP, body=build_sdp(4004)))
    assert carrier.received[-1].method == "ACK"  # retransmitted, like the 2xx
    assert office.news(office.second) == ["NOTIFY", "BYE"]


def test_transferee_without_sdp_is_not_put_on_hold(tmp_path):
    office = BlindTransfer(tmp_path, "", policy=HOLDS)
    assert not [each for each in office.carrier.received if each.is_request]


@pytest.mark.parametrize("status", [200, 488])
def test_hold_is_lifted_when_transfer_fails(tmp_path, status):
    office = BlindTransfer(tmp_path, policy=HOLDS)
    second, carrier = office.second, office.carrier
    office.answer(carrier, build_sdp(4000, more="a=inactive") if status == 200 else "", status)
    office.news(carrier)
    office.answer(office.third, status=486)
    if status == 488:  # the hold was rejected
        assert (office.news(second), office.news(carrier)) == (["NOTIFY"], [])
        return
    assert_reconnected(office)


def test_hold_sdp_keeps_line_order():
    """The attributes of a media section follow its connection line (RFC 8866 §5)."""
    audio, video = b"m=audio 1 RTP/AVP 0\r\nc=IN IP4 1.1.1.1\r\n", b"m=video 0 RTP/AVP 34"
    held = inactive_sdp(audio + b"a=sendrecv\r\na=ptime:20\r\n" + video)
    assert held == audio + b"a=inactive\r\na=ptime:20\r\n" + video + b"\r\na=inactive"
    assert inactive_sdp((audio + b"a=sendonly\r\n") * 2) == (audio + b"a=inactive\r\n") * 2


def test_only_changed_address_or_port_counts_as_moved():
    assert not has_media_address_changed(build_sdp(1, "0").encode(), build_sdp(1, "8").encode())
    for other in (build_sdp(2), build_sdp(1, host="192.0.2.9")):
        assert has_media_address_changed(build_sdp(1).encode(), other.encode())


@pytest.mark.parametrize("said", ["", CARRIER])
def test_target_2xx_without_sdp_gets_bye(tmp_path, said):
    office = BlindTransfer(tmp_path, said)
    office.answer(office.third)
    assert office.news(office.third) == ["ACK", "BYE"]
    assert office.news(office.carrier) == []
    assert office.second.last("NOTIFY").body == b"SIP/2.0 488 Not Acceptable Here\r\n"
    assert office.world.count("sipherd:transfers_failed") == 1


@pytest.mark.parametrize("policy", [None, ASKS])
@pytest.mark.parametrize(("status", "said"), [(200, ""), (488, ""), (488, CARRIER), (300, CARRIER)])
def test_transfer_fails_if_transferee_gives_no_offer_or_answer(tmp_path, policy, status, said):
    """The transfer target has already answered, and the transferor keeps the original call."""
    office = BlindTransfer(tmp_path, policy=policy)
    office.answer(office.third, THIRD)
    if policy:  # the offerless re-INVITE is followed by one with the target's SDP
        office.answer(office.carrier, said, status)
        assert office.news(office.carrier) == ["INVITE", "ACK", "INVITE"]
        assert media_of(office.carrier.last("INVITE").body) == media_of(THIRD)
        office.heard[office.carrier.name] -= 1
    office.answer(office.carrier, said, status)
    assert office.news(office.third) == ["ACK", "BYE"]
    told = 488 if status == 200 else status
    assert b" %d " % told in office.second.last("NOTIFY").body
    assert office.news(office.carrier) == ["INVITE", "ACK"], "a refusal makes no offer"
    assert office.news(office.second) == ["NOTIFY"]
    office.send(office.carrier, office.carrier.in_dialog("INFO"))
    assert office.news(office.second)[-1] == "INFO"


def test_unaccepted_offer_gets_same_sdp_answer_in_each_ack(tmp_path):
    office = BlindTransfer(tmp_path, "")
    third = office.third
    office.answer(third, THIRD)
    answer = third.sent_before("200")
    office.answer(office.carrier, status=488)
    office.send(third, third.reply(200, "BYE"))
    office.world.wait(28)
    office.send(third, answer), office.turn()
    acks = [each.body for each in third.received if each.method == "ACK"]
    assert acks == [inactive_sdp(THIRD.encode())] * 2


def test_update_from_target_waiting_for_ack_gets_491(tmp_path):
    office = BlindTransfer(tmp_path, "")
    office.answer(office.third, THIRD)
    office.answer(office.carrier, status=491)
    assert office.send(office.third, office.third.in_dialog("UPDATE"))[-1].status == 491


def test_update_from_target_gets_491_once_reinvite_is_retried(tmp_path):
    office = BlindTransfer(tmp_path)
    office.answer(office.third, THIRD)
    office.answer(office.carrier, status=491)
    office.turn(2)
    assert office.send(office.third, office.third.in_dialog("UPDATE"))[-1].status == 491


@pytest.mark.parametrize("status", [0, 200, 300])
def test_second_fork_of_target_gets_bye_at_any_step(tmp_path, status):
    """The INVITE carried an offer, so the ACK has no SDP."""
    office, Office.last = BlindTransfer(tmp_path), None
    third, office.second.status = office.third, 0
    office.send(third, third.reply(180, "INVITE"))
    late = third.reply(200, "INVITE", SDP, tag="late", body=THIRD)
    office.answer(third, THIRD)
    if status:
        office.answer(office.carrier, CARRIER, status)
    office.send(third, late), office.turn()
    heard = [(each.method, each.body) for each in third.received if each.to_tag == b"late"]
    assert heard == [("ACK", b""), ("BYE", b"")]


def test_redirect_not_followed_by_policy_ends_transfer(tmp_path):
    office = BlindTransfer(tmp_path, policy=ASKS)
    office.answer(office.third, status=300)
    told = office.second.last("NOTIFY")
    assert (told.body, b"terminated" in told.data) == (b"SIP/2.0 300 Answer\r\n", True)
    assert office.news(office.carrier) == []
