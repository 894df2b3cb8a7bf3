"""Tests for music on hold during a transfer, and for calls set up by a command.

The transferee makes the SDP offer; a media server or the transfer target answers it.
"""

import pytest

from proxy.features.b2bua.attended_transfer import inactive_sdp
from proxy.limits.bounds import DIALOG_SDP_BYTES
from tests.support.b2bua.blind_transfer import (
    CARRIER,
    THIRD,
    BlindTransfer,
    assert_reconnected,
    build_sdp,
    follow,
    media_of,
)
from tests.support.b2bua.parked_call import ParkRetrieval
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import plays_music_to_an_offer, with_registrar
from tests.support.features.office import DeskPhone, Office
from workers.control.commands.b2b import B2bEntity, create_originated_call

MUSIC = build_sdp(7000, "0", host="192.0.2.9")


class MusicOnHoldTransfer(BlindTransfer):
    """A transfer during which a media server plays music on hold to the transferee."""

    def __init__(self, folder) -> None:
        super().__init__(folder, policy=with_registrar(plays_music_to_an_offer))
        self.media = self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.heard["moh"] = 0
        assert self.carrier.last("INVITE").body == b""


def test_media_server_answers_offer_of_transferee(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = office.third, office.carrier, office.media
    office.answer(carrier, CARRIER)
    assert media_of(media.last("INVITE").body) == media_of(CARRIER)
    assert office.news(carrier) == []
    office.answer(media, MUSIC)
    assert media_of(carrier.last("ACK").body) == media_of(MUSIC)
    assert (office.news(media), media.last("ACK").body) == (["INVITE", "ACK"], b"")
    office.answer(third, THIRD)
    assert media_of(carrier.last("INVITE").body) == media_of(THIRD)
    office.answer(carrier, build_sdp(4000, "0"))
    assert office.news(third) == ["INVITE", "ACK"]  # the INVITE is a retransmission of the first
    assert office.news(media) == ["BYE"]
    assert office.news(office.second)[-1] == "BYE"


def test_transferee_that_makes_no_offer_gets_media_servers_offer(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, CARRIER, status=488)  # a 488 may carry SDP (RFC 3261 §21.4.26)
    assert media.last("INVITE").body == b""
    office.answer(media, MUSIC)
    assert media_of(carrier.last("INVITE").body) == media_of(MUSIC)
    office.answer(carrier, CARRIER)
    assert media_of(media.last("ACK").body) == media_of(CARRIER)
    office.answer(office.third, THIRD)
    assert media_of(carrier.last("INVITE").body) == media_of(THIRD)


def test_offerless_reinvite_is_retried_after_491_a_limited_number_of_times(tmp_path):
    """RFC 3261 §14.1."""
    office = MusicOnHoldTransfer(tmp_path)
    carrier, media = office.carrier, office.media
    for _ in range(5):
        office.answer(carrier, status=491)
        office.turn(2)
    assert office.news(carrier) == ["ACK", "INVITE"] * 5
    assert office.news(media) == []
    office.answer(carrier, status=491)
    assert media.last("INVITE").body == b""


def test_music_ends_with_call_while_target_is_still_ringing(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=180)
    office.turn(6)
    assert office.news(office.media) == ["INVITE", "ACK"], "the limit is for an open offer"
    office.send(office.carrier, office.carrier.in_dialog("BYE"))
    assert [office.news(phone)[-1] for phone in (office.media, office.third)] == ["BYE", "CANCEL"]


def test_new_offer_while_previous_is_unanswered_gets_491(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    change = office.carrier.in_dialog("INVITE", headers=SDP, body=build_sdp(4002))
    assert office.send(office.carrier, change)[-1].status == 491


@pytest.mark.parametrize("status", [503, 180, 0, 300])
def test_transferee_is_put_on_hold_if_media_server_fails(tmp_path, status):
    office = MusicOnHoldTransfer(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, CARRIER)
    if status:
        office.answer(media, status=status)
    office.turn(5 if status < 300 else 0)
    assert media_of(carrier.last("ACK").body) == media_of(inactive_sdp(CARRIER.encode()))
    assert (
        office.news(media) == ["INVITE", "CANCEL" if status == 180 else "ACK"][: 1 + (status > 0)]
    )
    office.answer(office.third, status=486)
    assert_reconnected(office)


def test_only_media_server_fork_that_answered_gets_ack_and_bye(tmp_path):
    """The transferee has not answered the media server's offer yet, so no ACK has been sent."""
    office = MusicOnHoldTransfer(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, status=488)
    office.send(media, media.reply(180, "INVITE", tag="rings"))
    office.answer(media, MUSIC)
    office.send(carrier, carrier.in_dialog("BYE"))
    assert {(one.method, one.to_tag) for one in media.received if one.to_tag} == {
        ("ACK", b"moh"),
        ("BYE", b"moh"),
    }


def test_target_may_answer_before_media_server(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = office.third, office.carrier, office.media
    office.answer(carrier, CARRIER)
    office.answer(media, status=180)
    office.answer(third, THIRD)
    assert (office.news(carrier), media_of(carrier.last("ACK").body)) == (["ACK"], media_of(THIRD))
    assert office.news(third) == ["INVITE", "ACK"]
    assert office.news(media) == ["INVITE", "CANCEL"]
    office.send(carrier, carrier.in_dialog("INFO"))
    assert office.news(third) == ["INFO"]


def test_renegotiation_with_target_outlasts_music_timeout(tmp_path):
    """Neither the music timeout nor a rejection by the media server aborts the renegotiation."""
    office = MusicOnHoldTransfer(tmp_path)
    third, carrier = office.third, office.carrier
    office.answer(carrier, build_sdp(4000, "0 8 9"))
    office.answer(third, THIRD)
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4000, "0 8 9"))
    office.answer(office.media, status=503)
    office.turn(6)
    assert "ACK" not in office.news(carrier)
    office.answer(third, THIRD)
    assert media_of(carrier.last("ACK").body) == media_of(THIRD)
    assert office.news(office.second)[-1] == "BYE"


def test_media_server_2xx_without_sdp_gets_bye(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media)
    assert office.news(office.media) == ["INVITE", "ACK", "BYE"]
    office.send(office.media, office.media.sent_before("200")), office.turn()
    assert office.news(office.media) == ["ACK"], "it was lost"
    assert media_of(office.carrier.last("ACK").body) == media_of(inactive_sdp(CARRIER.encode()))


def test_late_2xx_from_media_server_does_not_delay_transfer(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, status=180)
    office.turn(5)
    office.answer(office.media, MUSIC)
    assert office.news(office.media) == ["INVITE", "CANCEL", "ACK", "BYE"]
    office.answer(office.third, THIRD)
    assert media_of(office.carrier.last("INVITE").body) == media_of(THIRD)


@pytest.mark.parametrize("offer", [CARRIER, ""])
@pytest.mark.parametrize("first", [MUSIC, ""])
def test_second_media_server_fork_gets_ack_and_bye(tmp_path, offer, first):
    """This applies whether or not the first fork plays.

    An offer is answered (RFC 3261 §13.2.2.4).
    """
    office = MusicOnHoldTransfer(tmp_path)
    media = office.media
    office.answer(office.carrier, offer, 200 if offer else 488)
    office.send(media, media.reply(180, "INVITE"))
    answers = [
        media.reply(200, "INVITE", headers=SDP, body=said, tag=tag)
        for said, tag in ((first, "moh"), (MUSIC, "late"))
    ]
    for answer in (*answers, answers[1]):
        office.send(media, answer)
        office.turn()
    late = [(each.method, each.body) for each in media.received if each.to_tag == b"late"]
    ack = ("ACK", b"" if offer else inactive_sdp(MUSIC.encode()))
    assert late == [ack, ("BYE", b""), ack]


def test_media_server_answering_after_target_gets_bye(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, status=488)
    office.answer(office.third, THIRD)
    office.answer(office.media, MUSIC)
    assert office.news(office.media)[-2:] == ["ACK", "BYE"]
    assert media_of(office.carrier.last("INVITE").body) == media_of(THIRD)


def test_ack_goes_once_to_new_contact_of_transferee(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    carrier, there = office.carrier, "sip:elsewhere@198.51.100.7:5060"
    office.answer(carrier, status=491)
    office.turn(2)
    office.send(carrier, carrier.reply(200, "INVITE", SDP, contact=there, body=CARRIER))
    office.answer(office.media, MUSIC)
    acks = [
        (one.request_uri, media_of(one.body)) for one in carrier.received if one.method == "ACK"
    ]
    assert acks[1:] == [(there.encode(), media_of(MUSIC))]


def test_transferee_hangup_ends_all_legs(tmp_path):
    """Both the media server and a transfer target that is still renegotiating get a BYE."""
    office = MusicOnHoldTransfer(tmp_path)
    carrier = office.carrier
    office.answer(carrier, build_sdp(4000, "0 8 9"))
    office.answer(office.media, MUSIC)
    office.answer(office.third, THIRD)
    office.answer(carrier, build_sdp(4002))
    assert office.news(office.third)[-1] == "INVITE"
    office.send(carrier, carrier.in_dialog("BYE"))
    assert [office.news(phone)[-1] for phone in (office.media, office.third)] == ["BYE"] * 2


def test_media_server_gets_sdp_answer_when_transferee_rejects_offer(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, status=488)
    office.answer(office.media, MUSIC)
    office.answer(office.carrier, status=488)
    assert office.news(office.media) == ["INVITE", "ACK", "BYE"]
    assert media_of(office.media.last("ACK").body) == media_of(inactive_sdp(MUSIC.encode()))


@pytest.mark.parametrize("is_taken", [False, True])
def test_transferor_is_not_put_on_hold_after_bye_or_target_answer(tmp_path, is_taken):
    office = MusicOnHoldTransfer(tmp_path)
    second, media = office.second, office.media
    office.answer(office.carrier, CARRIER)
    office.send(media, media.reply(200, "INVITE", headers=SDP, body=MUSIC))
    if is_taken:
        office.answer(office.third, THIRD)
    else:
        office.send(second, second.in_dialog("BYE"))
    office.turn(2)
    assert "INVITE" not in office.news(second)


def test_transferor_is_put_on_hold_if_transferee_rejects_reconnect(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=486)
    office.answer(office.second, build_sdp(5000))
    office.answer(office.carrier, status=488)
    assert media_of(office.second.last("ACK").body) == media_of(
        inactive_sdp(build_sdp(5000).encode())
    )


def test_transferor_that_rejects_offerless_reinvite_gets_offer(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=486)
    office.answer(office.second, status=488)
    office.answer(office.second, build_sdp(5000))
    assert media_of(office.carrier.last("INVITE").body) == media_of(build_sdp(5000))
    office.answer(office.carrier, CARRIER)
    assert (office.news(office.carrier)[-1], office.news(office.media)[-1]) == ("ACK", "BYE")


def test_call_ends_if_transferor_rejects_reconnect(tmp_path):
    office = MusicOnHoldTransfer(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=486)
    assert office.second.last("INVITE").body == b""
    office.answer(office.second, status=488)
    assert media_of(office.second.last("INVITE").body) == media_of(CARRIER)
    office.answer(office.second, status=488)
    for phone in (office.carrier, office.media):
        assert office.news(phone)[-1] == "BYE"


@pytest.mark.parametrize("is_late", [False, True])
def test_target_may_reject_before_media_server_answers(tmp_path, is_late):
    office = MusicOnHoldTransfer(tmp_path)
    carrier = office.carrier
    if is_late:
        office.answer(carrier, CARRIER)
    office.answer(office.third, status=486)
    if not is_late:
        office.answer(carrier, CARRIER)
    assert media_of(carrier.last("ACK").body) == media_of(inactive_sdp(CARRIER.encode()))
    assert_reconnected(office)


@pytest.mark.parametrize("step", ["asked", "called", "heard", "moved"])
def test_replacement_worker_resumes_music_on_hold_at_any_step(tmp_path, step):
    """Pending requests are retransmitted."""
    office = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = office.third, office.carrier, office.media
    if step == "asked":
        follow(office, carrier)
    office.answer(carrier, CARRIER)
    if step == "called":
        called = media.last("INVITE")
        follow(office, carrier)
        office.answer(carrier, CARRIER)
        assert media.last("INVITE").data == called.data
    office.answer(media, MUSIC)
    if step == "heard":
        office.news(carrier)
        office.world.start_worker()
        office.world.joints.sender.run_due_actions(transferred_call_key(office))
        office.turn(1)
        assert office.news(carrier) == ["ACK"]
    assert media_of(carrier.last("ACK").body) == media_of(MUSIC)
    office.answer(third, THIRD)
    if step == "moved":
        follow(office, carrier)
    office.answer(carrier, CARRIER)
    assert office.news(office.second)[-1] == "BYE"
    assert office.news(media)[-1] == "BYE"


class ClickToDial(Office):
    """A click-to-dial call: a command connects 101 with 102, which answers 101's SDP offer."""

    def __init__(self, folder, own: str = CARRIER, asks: bool = True) -> None:
        super().__init__(folder, "101", "102")
        self.first, self.second = self.phones.values()
        both = [
            B2bEntity(b"sip:%b@example.com" % name, b"For " + name) for name in (b"101", b"102")
        ]
        tracker = self.world.joints.tracker
        dialog = create_originated_call(tracker, *both, {}, (b"one", b"two"), renegotiate=asks)
        self.world.joints.sender.run_due_actions(dialog.key)
        self.turn()
        self.answer(self.first, own)

    answer, asked = BlindTransfer.answer, ParkRetrieval.asked


def test_second_party_answers_offer_of_first_party(tmp_path):
    office = ClickToDial(tmp_path)
    first, second = office.first, office.second
    assert media_of(second.last("INVITE").body) == media_of(CARRIER)
    names = [phone.last("INVITE").from_addr.display for phone in (first, second)]
    assert names == [b"For 101", b"For 102"]
    office.send(first, first.sent_before("200"))  # the ACK must wait for the SDP answer
    office.turn()
    assert office.asked(first) == ["INVITE"]
    office.answer(second, THIRD)
    assert (office.asked(first), media_of(first.last("ACK").body)) == (
        ["INVITE", "ACK"],
        media_of(THIRD),
    )
    assert (office.asked(second), second.last("ACK").body) == (["INVITE", "ACK"], b"")
    office.send(first, first.sent_before("200"))
    office.turn()
    assert [each.method for each in first.received[-2:]] == ["ACK", "ACK"]  # the first ACK was lost
    office.send(first, first.in_dialog("INFO"))
    assert office.asked(second)[-1] == "INFO"


@pytest.mark.parametrize("own", [CARRIER, build_sdp(4000, more="a=crypto:1")])
def test_first_party_is_put_on_hold_if_second_is_slow(tmp_path, own):
    """An offer that cannot be passed to the second party leads to hold immediately."""
    office = ClickToDial(tmp_path, own)
    first, second = office.first, office.second
    office.turn(5 if own == CARRIER else 0)
    assert media_of(first.last("ACK").body) == media_of(inactive_sdp(own.encode()))
    office.answer(second, THIRD)
    assert media_of(first.last("INVITE").body) == media_of(THIRD)
    office.answer(first, CARRIER)
    assert office.asked(first) == ["INVITE", "ACK", "INVITE", "ACK"]


def test_first_party_gets_ack_for_each_retransmitted_2xx(tmp_path):
    office = ClickToDial(tmp_path, asks=False)
    first = office.first
    assert office.asked(first) == ["INVITE", "ACK"]
    acknowledged = first.received[-1].data
    for _ in range(2):
        office.send(first, first.sent_before("200"))
        office.turn()
    assert [each.data for each in first.received[-3:]] == [acknowledged] * 3


def test_second_fork_of_first_party_gets_ack_and_bye(tmp_path):
    office = ClickToDial(tmp_path)
    first = office.first
    office.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER, tag="late"))
    office.turn(1)
    late = {each.data: each.method for each in first.received if each.to_tag == b"late"}
    assert [*late.values()] == ["ACK", "BYE"]
    assert office.asked(office.second) == ["INVITE"]


def test_first_party_gets_ack_before_bye(tmp_path):
    office = ClickToDial(tmp_path)
    office.answer(office.second, status=486)
    assert office.asked(office.first) == ["INVITE", "ACK", "BYE"]
    office.send(office.first, office.first.reply(200, "BYE"))
    office.turn(100)
    assert not office.world.joints.loopback.handlers


def test_replacement_worker_accepts_answer_of_second_party(tmp_path):
    office = ClickToDial(tmp_path)
    first, second = office.first, office.second
    office.world.start_worker()
    office.world.joints.sender.run_due_actions(transferred_call_key(office))
    office.turn()
    office.answer(second, THIRD)
    assert (office.asked(first), media_of(first.last("ACK").body)) == (
        ["INVITE", "ACK"],
        media_of(THIRD),
    )


def test_bye_from_second_fork_of_first_party_does_not_end_call(tmp_path):
    office = ClickToDial(tmp_path)
    first, second = office.first, office.second
    office.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER, tag="late"))
    office.turn()
    assert office.send(first, first.in_dialog("BYE"))[-1].status == 200
    office.answer(second, THIRD)
    assert (first.last("ACK").to_tag, media_of(first.last("ACK").body)) == (b"101", media_of(THIRD))


def test_media_server_call_inherits_topology_hiding(tmp_path):
    async def hiding(request) -> None:
        if request.method == "INVITE" and not request.in_dialog:
            request.hide(user=True)
        await plays_music_to_an_offer(request)

    office = BlindTransfer(tmp_path, policy=with_registrar(hiding))
    media = office.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
    office.answer(office.carrier, CARRIER)
    (contact,) = media.last("INVITE").named(b"Contact")
    assert contact.startswith(b"<sip:49301234567@192.0.2.100")


def test_first_party_with_oversized_offer_is_put_on_hold_immediately(tmp_path):
    own = build_sdp(4000, more="a=" + "x" * DIALOG_SDP_BYTES)
    office = ClickToDial(tmp_path, own)
    assert media_of(office.first.last("ACK").body) == media_of(inactive_sdp(own.encode()))
    assert office.second.last("INVITE").body == b""
