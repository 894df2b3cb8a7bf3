"""Who is moved makes an offer first, and a media server or the new party answers it."""

import pytest

from proxy.features.b2bua.attended_transfer import on_hold
from proxy.limits.bounds import DIALOG_SDP_BYTES
from tests.scenarios.policies import plays_music_to_an_offer, with_registrar
from tests.unit.routing.joints.test_deaths import carried
from tests.unit.routing.joints.test_fetching import Fetching
from tests.unit.routing.joints.test_lamps import SDP
from tests.unit.routing.joints.test_offering import (
    CARRIER,
    THIRD,
    Moving,
    assert_given_back,
    described,
    follow,
)
from tests.unit.subscriptions.office import DeskPhone, Office
from workers.control.commands.b2b import Party, begin_call

MUSIC = described(7000, "0", host="192.0.2.9")


class Waiting(Moving):
    """Somebody who is transferred waits at a media server."""

    def __init__(self, folder) -> None:
        super().__init__(folder, policy=with_registrar(plays_music_to_an_offer))
        self.media = self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.heard["moh"] = 0
        assert self.carrier.last("INVITE").body == b""


def test_the_media_server_answers_his_offer(tmp_path):
    office = Waiting(tmp_path)
    third, carrier, media = office.third, office.carrier, office.media
    office.answer(carrier, CARRIER)
    assert media.last("INVITE").body.decode() == CARRIER
    assert office.news(carrier) == []
    office.answer(media, MUSIC)
    assert carrier.last("ACK").body.decode() == MUSIC
    assert (office.news(media), media.last("ACK").body) == (["INVITE", "ACK"], b"")
    office.answer(third, THIRD)
    assert carrier.last("INVITE").body.decode() == THIRD
    office.answer(carrier, described(4000, "0"))
    assert office.news(third) == ["INVITE", "ACK"]  # the first one, repeated
    assert office.news(media) == ["BYE"]
    assert office.news(office.second)[-1] == "BYE"


def test_who_makes_no_offer_gets_one(tmp_path):
    office = Waiting(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, CARRIER, status=488)  # as RFC 3261 §21.4.26 has it
    assert media.last("INVITE").body == b""
    office.answer(media, MUSIC)
    assert carrier.last("INVITE").body.decode() == MUSIC
    office.answer(carrier, CARRIER)
    assert media.last("ACK").body.decode() == CARRIER
    office.answer(office.third, THIRD)
    assert carrier.last("INVITE").body.decode() == THIRD


def test_an_offer_that_has_crossed_another_is_asked_for_again_but_not_for_ever(tmp_path):
    """RFC 3261 §14.1."""
    office = Waiting(tmp_path)
    carrier, media = office.carrier, office.media
    for _ in range(5):
        office.answer(carrier, status=491)
        office.turn(2)
    assert office.news(carrier) == ["ACK", "INVITE"] * 5
    assert office.news(media) == []
    office.answer(carrier, status=491)
    assert media.last("INVITE").body == b""


def test_music_ends_with_the_call_though_the_new_party_is_silent(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=180)
    office.turn(6)
    assert office.news(office.media) == ["INVITE", "ACK"], "the limit is for an open offer"
    office.send(office.carrier, office.carrier.in_dialog("BYE"))
    assert [office.news(phone)[-1] for phone in (office.media, office.third)] == ["BYE", "CANCEL"]


def test_who_waits_for_an_answer_makes_no_other_offer(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    change = office.carrier.in_dialog("INVITE", headers=SDP, body=described(4002))
    assert office.send(office.carrier, change)[-1].status == 491


@pytest.mark.parametrize("status", [503, 180, 0, 300])
def test_without_music_he_is_on_hold(tmp_path, status):
    office = Waiting(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, CARRIER)
    if status:
        office.answer(media, status=status)
    office.turn(5 if status < 300 else 0)
    assert carrier.last("ACK").body == on_hold(CARRIER.encode())
    assert (
        office.news(media) == ["INVITE", "CANCEL" if status == 180 else "ACK"][: 1 + (status > 0)]
    )
    office.answer(office.third, status=486)
    assert_given_back(office)


def test_of_two_media_servers_the_one_that_has_answered_is_let_go_with_the_call(tmp_path):
    """He has yet to take its offer, so it has had no ACK."""
    office = Waiting(tmp_path)
    carrier, media = office.carrier, office.media
    office.answer(carrier, status=488)
    office.send(media, media.reply(180, "INVITE", tag="rings"))
    office.answer(media, MUSIC)
    office.send(carrier, carrier.in_dialog("BYE"))
    assert {(one.method, one.to_tag) for one in media.received if one.to_tag} == {
        ("ACK", b"moh"),
        ("BYE", b"moh"),
    }


def test_the_new_party_may_answer_first(tmp_path):
    office = Waiting(tmp_path)
    third, carrier, media = office.third, office.carrier, office.media
    office.answer(carrier, CARRIER)
    office.answer(media, status=180)
    office.answer(third, THIRD)
    assert (office.news(carrier), carrier.last("ACK").body.decode()) == (["ACK"], THIRD)
    assert office.news(third) == ["INVITE", "ACK"]
    assert office.news(media) == ["INVITE", "CANCEL"]
    office.send(carrier, carrier.in_dialog("INFO"))
    assert office.news(third) == ["INFO"]


def test_the_new_party_has_all_time_to_agree(tmp_path):
    """Neither the limit nor a media server that refuses ends what both agree on."""
    office = Waiting(tmp_path)
    third, carrier = office.third, office.carrier
    office.answer(carrier, described(4000, "0 8 9"))
    office.answer(third, THIRD)
    assert third.last("INVITE").body.decode() == described(4000, "0 8 9")
    office.answer(office.media, status=503)
    office.turn(6)
    assert "ACK" not in office.news(carrier)
    office.answer(third, THIRD)
    assert carrier.last("ACK").body.decode() == THIRD
    assert office.news(office.second)[-1] == "BYE"


def test_a_media_server_without_media_plays_nothing(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media)
    assert office.news(office.media) == ["INVITE", "ACK", "BYE"]
    office.send(office.media, office.media.sent_before("200")), office.turn()
    assert office.news(office.media) == ["ACK"], "it was lost"
    assert office.carrier.last("ACK").body == on_hold(CARRIER.encode())


def test_a_media_server_that_answers_too_late_holds_nothing_up(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, status=180)
    office.turn(5)
    office.answer(office.media, MUSIC)
    assert office.news(office.media) == ["INVITE", "CANCEL", "ACK", "BYE"]
    office.answer(office.third, THIRD)
    assert office.carrier.last("INVITE").body.decode() == THIRD


@pytest.mark.parametrize("offer", [CARRIER, ""])
@pytest.mark.parametrize("first", [MUSIC, ""])
def test_of_two_media_servers_the_second_is_let_go(tmp_path, offer, first):
    """Whether the first one plays or not. An offer has an answer (RFC 3261 §13.2.2.4)."""
    office = Waiting(tmp_path)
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
    ack = ("ACK", b"" if offer else on_hold(MUSIC.encode()))
    assert late == [ack, ("BYE", b""), ack]


def test_a_media_server_is_let_go_that_answers_while_he_is_moved(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, status=488)
    office.answer(office.third, THIRD)
    office.answer(office.media, MUSIC)
    assert office.news(office.media)[-2:] == ["ACK", "BYE"]
    assert office.carrier.last("INVITE").body.decode() == THIRD


def test_who_moves_in_his_offer_gets_one_ack_there(tmp_path):
    office = Waiting(tmp_path)
    carrier, there = office.carrier, "sip:elsewhere@198.51.100.7:5060"
    office.answer(carrier, status=491)
    office.turn(2)
    office.send(carrier, carrier.reply(200, "INVITE", SDP, contact=there, body=CARRIER))
    office.answer(office.media, MUSIC)
    acks = [(one.request_uri, one.body) for one in carrier.received if one.method == "ACK"]
    assert acks[1:] == [(there.encode(), MUSIC.encode())]


def test_who_hangs_up_leaves_nobody_waiting(tmp_path):
    """Neither the media server nor a new party that has yet to agree."""
    office = Waiting(tmp_path)
    carrier = office.carrier
    office.answer(carrier, described(4000, "0 8 9"))
    office.answer(office.media, MUSIC)
    office.answer(office.third, THIRD)
    office.answer(carrier, described(4002))
    assert office.news(office.third)[-1] == "INVITE"
    office.send(carrier, carrier.in_dialog("BYE"))
    assert [office.news(phone)[-1] for phone in (office.media, office.third)] == ["BYE"] * 2


def test_a_media_server_whose_offer_he_refuses_has_an_answer(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, status=488)
    office.answer(office.media, MUSIC)
    office.answer(office.carrier, status=488)
    assert office.news(office.media) == ["INVITE", "ACK", "BYE"]
    assert office.media.last("ACK").body == on_hold(MUSIC.encode())


@pytest.mark.parametrize("is_taken", [False, True])
def test_nobody_is_put_on_hold_who_has_hung_up_or_is_about_to_be_left(tmp_path, is_taken):
    office = Waiting(tmp_path)
    second, media = office.second, office.media
    office.answer(office.carrier, CARRIER)
    office.send(media, media.reply(200, "INVITE", headers=SDP, body=MUSIC))
    if is_taken:
        office.answer(office.third, THIRD)
    else:
        office.send(second, second.in_dialog("BYE"))
    office.turn(2)
    assert "INVITE" not in office.news(second)


def test_who_is_given_back_and_does_not_want_to_be_is_on_hold(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=486)
    office.answer(office.second, described(5000))
    office.answer(office.carrier, status=488)
    assert office.second.last("ACK").body == on_hold(described(5000).encode())


def test_his_call_ends_if_nobody_takes_him_back(tmp_path):
    office = Waiting(tmp_path)
    office.answer(office.carrier, CARRIER)
    office.answer(office.media, MUSIC)
    office.answer(office.third, status=486)
    assert office.second.last("INVITE").body == b""
    office.answer(office.second, status=488)
    for phone in (office.carrier, office.media):
        assert office.news(phone)[-1] == "BYE"


@pytest.mark.parametrize("is_late", [False, True])
def test_the_new_party_may_refuse_first(tmp_path, is_late):
    office = Waiting(tmp_path)
    carrier = office.carrier
    if is_late:
        office.answer(carrier, CARRIER)
    office.answer(office.third, status=486)
    if not is_late:
        office.answer(carrier, CARRIER)
    assert carrier.last("ACK").body == on_hold(CARRIER.encode())
    assert_given_back(office)


@pytest.mark.parametrize("step", ["asked", "called", "heard", "moved"])
def test_the_next_worker_goes_on(tmp_path, step):
    """What was sent is sent again."""
    office = Waiting(tmp_path)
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
        office.world.joints.own.look(carried(office))
        office.turn(1)
        assert office.news(carrier) == ["ACK"]
    assert carrier.last("ACK").body.decode() == MUSIC
    office.answer(third, THIRD)
    if step == "moved":
        follow(office, carrier)
    office.answer(carrier, CARRIER)
    assert office.news(office.second)[-1] == "BYE"
    assert office.news(media)[-1] == "BYE"


class Connecting(Office):
    """A command connects 101 with 102, who answers what 101 offers."""

    def __init__(self, folder, own: str = CARRIER, asks: bool = True) -> None:
        super().__init__(folder, "101", "102")
        self.first, self.second = self.phones.values()
        both = [Party(b"sip:%b@example.com" % name, b"For " + name) for name in (b"101", b"102")]
        tracker = self.world.joints.tracker
        dialog = begin_call(tracker, *both, {}, (b"one", b"two"), asks=asks)
        self.world.joints.own.look(dialog.key)
        self.turn()
        self.answer(self.first, own)

    answer, asked = Moving.answer, Fetching.asked


def test_the_second_party_answers_the_first(tmp_path):
    office = Connecting(tmp_path)
    first, second = office.first, office.second
    assert second.last("INVITE").body.decode() == CARRIER
    names = [phone.last("INVITE").from_addr.display for phone in (first, second)]
    assert names == [b"For 101", b"For 102"]
    office.send(first, first.sent_before("200"))  # whose ACK has to wait for an answer
    office.turn()
    assert office.asked(first) == ["INVITE"]
    office.answer(second, THIRD)
    assert (office.asked(first), first.last("ACK").body.decode()) == (["INVITE", "ACK"], THIRD)
    assert (office.asked(second), second.last("ACK").body) == (["INVITE", "ACK"], b"")
    office.send(first, first.sent_before("200"))
    office.turn()
    assert [each.method for each in first.received[-2:]] == ["ACK", "ACK"]  # it was lost
    office.send(first, first.in_dialog("INFO"))
    assert office.asked(second)[-1] == "INFO"


@pytest.mark.parametrize("own", [CARRIER, described(4000, more="a=crypto:1")])
def test_the_first_party_does_not_wait_for_ever(tmp_path, own):
    """Nor for somebody who cannot be told what it offers."""
    office = Connecting(tmp_path, own)
    first, second = office.first, office.second
    office.turn(5 if own == CARRIER else 0)
    assert first.last("ACK").body == on_hold(own.encode())
    office.answer(second, THIRD)
    assert first.last("INVITE").body.decode() == THIRD
    office.answer(first, CARRIER)
    assert office.asked(first) == ["INVITE", "ACK", "INVITE", "ACK"]


def test_who_is_called_first_gets_its_ack_as_often_as_it_answers(tmp_path):
    office = Connecting(tmp_path, asks=False)
    first = office.first
    assert office.asked(first) == ["INVITE", "ACK"]
    acknowledged = first.received[-1].data
    for _ in range(2):
        office.send(first, first.sent_before("200"))
        office.turn()
    assert [each.data for each in first.received[-3:]] == [acknowledged] * 3


def test_of_two_phones_of_the_first_party_the_second_is_let_go(tmp_path):
    office = Connecting(tmp_path)
    first = office.first
    office.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER, tag="late"))
    office.turn(1)
    late = {each.data: each.method for each in first.received if each.to_tag == b"late"}
    assert [*late.values()] == ["ACK", "BYE"]
    assert office.asked(office.second) == ["INVITE"]


def test_the_first_party_gets_an_ack_before_its_bye(tmp_path):
    office = Connecting(tmp_path)
    office.answer(office.second, status=486)
    assert office.asked(office.first) == ["INVITE", "ACK", "BYE"]
    office.send(office.first, office.first.reply(200, "BYE"))
    office.turn(100)
    assert not office.world.joints.home.hearers


def test_the_next_worker_lets_the_second_party_answer(tmp_path):
    office = Connecting(tmp_path)
    first, second = office.first, office.second
    office.world.start_worker()
    office.world.joints.own.look(carried(office))
    office.turn()
    office.answer(second, THIRD)
    assert (office.asked(first), first.last("ACK").body.decode()) == (["INVITE", "ACK"], THIRD)


def test_the_second_phone_of_the_first_party_hangs_up_for_itself_alone(tmp_path):
    office = Connecting(tmp_path)
    first, second = office.first, office.second
    office.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER, tag="late"))
    office.turn()
    assert office.send(first, first.in_dialog("BYE"))[-1].status == 200
    office.answer(second, THIRD)
    assert (first.last("ACK").to_tag, first.last("ACK").body.decode()) == (b"101", THIRD)


def test_a_media_server_sees_as_much_of_who_waits_as_his_callee(tmp_path):
    async def hiding(request) -> None:
        if request.method == "INVITE" and not request.in_dialog:
            request.hide(user=True)
        await plays_music_to_an_offer(request)

    office = Moving(tmp_path, policy=with_registrar(hiding))
    media = office.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
    office.answer(office.carrier, CARRIER)
    (contact,) = media.last("INVITE").named(b"Contact")
    assert contact.startswith(b"<sip:49301234567@192.0.2.100")


def test_a_first_party_whose_offer_is_too_long_to_be_kept_is_on_hold_at_once(tmp_path):
    own = described(4000, more="a=" + "x" * DIALOG_SDP_BYTES)
    office = Connecting(tmp_path, own)
    assert office.first.last("ACK").body == on_hold(own.encode())
    assert office.second.last("INVITE").body == b""
