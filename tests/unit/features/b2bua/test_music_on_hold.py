"""Tests for music on hold during a transfer, and for calls set up by a command.

The transferee makes the SDP offer; a media server or the transfer target answers it.
"""

import pytest

from proxy.limits.bounds import MAX_DIALOG_SDP_BYTES
from tests.support.b2bua.blind_transfer import (
    CARRIER_SDP,
    TARGET_SDP,
    BlindTransfer,
    assert_reconnected,
    assert_resumed_after_crash,
    build_sdp,
    hold_sdp_for,
    media_of,
)
from tests.support.b2bua.parked_call import ParkRetrieval
from tests.support.b2bua.transferor_phone import SDP
from tests.support.b2bua.transferred_dialog import transferred_call_key
from tests.support.calls.policies import transfer_music_renegotiate, with_registrar
from tests.support.features.blf_harness import DeskPhone, Harness
from workers.control.commands.b2b import ClickToDialParty, create_click_to_dial_dialog

MUSIC = build_sdp(7000, "0", host="192.0.2.9")


class MusicOnHoldTransfer(BlindTransfer):
    """A transfer during which a media server plays music on hold to the transferee."""

    def __init__(self, directory) -> None:
        super().__init__(directory, policy=with_registrar(transfer_music_renegotiate))
        self.media = self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.received_counts["moh"] = 0
        assert self.carrier.last("INVITE").body == b""


def test_media_server_answers_offer_of_transferee(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = harness.target, harness.carrier, harness.media
    harness.answer(carrier, CARRIER_SDP)
    assert media_of(media.last("INVITE").body) == media_of(CARRIER_SDP)
    assert harness.new_methods(carrier) == []
    harness.answer(media, MUSIC)
    assert media_of(carrier.last("ACK").body) == media_of(MUSIC)
    assert (harness.new_methods(media), media.last("ACK").body) == (["INVITE", "ACK"], b"")
    harness.answer(third, TARGET_SDP)
    assert media_of(carrier.last("INVITE").body) == media_of(TARGET_SDP)
    harness.answer(carrier, build_sdp(4000, "0"))
    # the INVITE is a retransmission of the first
    assert harness.new_methods(third) == ["INVITE", "ACK"]
    assert harness.new_methods(media) == ["BYE"]
    assert harness.new_methods(harness.transferor)[-1] == "BYE"


def test_transferee_that_makes_no_offer_gets_media_servers_offer(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    carrier, media = harness.carrier, harness.media
    harness.answer(carrier, CARRIER_SDP, status=488)  # a 488 may carry SDP (RFC 3261 §21.4.26)
    assert media.last("INVITE").body == b""
    harness.answer(media, MUSIC)
    assert media_of(carrier.last("INVITE").body) == media_of(MUSIC)
    harness.answer(carrier, CARRIER_SDP)
    assert media_of(media.last("ACK").body) == media_of(CARRIER_SDP)
    harness.answer(harness.target, TARGET_SDP)
    assert media_of(carrier.last("INVITE").body) == media_of(TARGET_SDP)


def test_offerless_reinvite_is_retried_after_491_a_limited_number_of_times(tmp_path):
    """RFC 3261 §14.1."""
    harness = MusicOnHoldTransfer(tmp_path)
    carrier, media = harness.carrier, harness.media
    for _ in range(5):
        harness.answer(carrier, status=491)
        harness.advance(2)
    assert harness.new_methods(carrier) == ["ACK", "INVITE"] * 5
    assert harness.new_methods(media) == []
    harness.answer(carrier, status=491)
    assert media.last("INVITE").body == b""


def test_music_ends_with_call_while_target_is_still_ringing(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.target, status=180)
    harness.advance(6)
    assert harness.new_methods(harness.media) == ["INVITE", "ACK"], "the timeout applies only to a pending offer"
    harness.send(harness.carrier, harness.carrier.in_dialog("BYE"))
    assert [harness.new_methods(phone)[-1] for phone in (harness.media, harness.target)] == ["BYE", "CANCEL"]


def test_new_offer_while_previous_is_unanswered_gets_491(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    change = harness.carrier.in_dialog("INVITE", headers=SDP, body=build_sdp(4002))
    assert harness.send(harness.carrier, change)[-1].status == 491


@pytest.mark.parametrize("status", [503, 180, 0, 300])
def test_transferee_is_put_on_hold_if_media_server_fails(tmp_path, status):
    harness = MusicOnHoldTransfer(tmp_path)
    carrier, media = harness.carrier, harness.media
    harness.answer(carrier, CARRIER_SDP)
    if status:
        harness.answer(media, status=status)
    harness.advance(5 if status < 300 else 0)
    assert media_of(carrier.last("ACK").body) == media_of(hold_sdp_for(CARRIER_SDP))
    assert harness.new_methods(media) == ["INVITE", "CANCEL" if status == 180 else "ACK"][: 1 + (status > 0)]
    harness.answer(harness.target, status=486)
    assert_reconnected(harness)


def test_only_media_server_fork_that_answered_gets_ack_and_bye(tmp_path):
    """The transferee has not answered the media server's offer yet, so no ACK has been sent."""
    harness = MusicOnHoldTransfer(tmp_path)
    carrier, media = harness.carrier, harness.media
    harness.answer(carrier, status=488)
    harness.send(media, media.reply(180, "INVITE", tag="rings"))
    harness.answer(media, MUSIC)
    harness.send(carrier, carrier.in_dialog("BYE"))
    assert {(message.method, message.to_tag) for message in media.received if message.to_tag} == {
        ("ACK", b"moh"),
        ("BYE", b"moh"),
    }


def test_target_may_answer_before_media_server(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = harness.target, harness.carrier, harness.media
    harness.answer(carrier, CARRIER_SDP)
    harness.answer(media, status=180)
    harness.answer(third, TARGET_SDP)
    assert (harness.new_methods(carrier), media_of(carrier.last("ACK").body)) == (["ACK"], media_of(TARGET_SDP))
    assert harness.new_methods(third) == ["INVITE", "ACK"]
    assert harness.new_methods(media) == ["INVITE", "CANCEL"]
    harness.send(carrier, carrier.in_dialog("INFO"))
    assert harness.new_methods(third) == ["INFO"]


def test_renegotiation_with_target_outlasts_music_timeout(tmp_path):
    """Neither the music timeout nor a rejection by the media server aborts the renegotiation."""
    harness = MusicOnHoldTransfer(tmp_path)
    third, carrier = harness.target, harness.carrier
    harness.answer(carrier, build_sdp(4000, "0 8 9"))
    harness.answer(third, TARGET_SDP)
    assert media_of(third.last("INVITE").body) == media_of(build_sdp(4000, "0 8 9"))
    harness.answer(harness.media, status=503)
    harness.advance(6)
    assert "ACK" not in harness.new_methods(carrier)
    harness.answer(third, TARGET_SDP)
    assert media_of(carrier.last("ACK").body) == media_of(TARGET_SDP)
    assert harness.new_methods(harness.transferor)[-1] == "BYE"


def test_media_server_2xx_without_sdp_gets_bye(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media)
    assert harness.new_methods(harness.media) == ["INVITE", "ACK", "BYE"]
    harness.send(harness.media, harness.media.last_sent("200")), harness.advance()
    assert harness.new_methods(harness.media) == ["ACK"], "the first ACK was lost"
    assert media_of(harness.carrier.last("ACK").body) == media_of(hold_sdp_for(CARRIER_SDP))


def test_late_2xx_from_media_server_does_not_delay_transfer(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media, status=180)
    harness.advance(5)
    harness.answer(harness.media, MUSIC)
    assert harness.new_methods(harness.media) == ["INVITE", "CANCEL", "ACK", "BYE"]
    harness.answer(harness.target, TARGET_SDP)
    assert media_of(harness.carrier.last("INVITE").body) == media_of(TARGET_SDP)


@pytest.mark.parametrize("offer", [CARRIER_SDP, ""])
@pytest.mark.parametrize("first", [MUSIC, ""])
def test_second_media_server_fork_gets_ack_and_bye(tmp_path, offer, first):
    """This applies whether or not the first fork plays.

    An offer is answered (RFC 3261 §13.2.2.4).
    """
    harness = MusicOnHoldTransfer(tmp_path)
    media = harness.media
    harness.answer(harness.carrier, offer, 200 if offer else 488)
    harness.send(media, media.reply(180, "INVITE"))
    answers = [
        media.reply(200, "INVITE", headers=SDP, body=sdp, tag=tag) for sdp, tag in ((first, "moh"), (MUSIC, "late"))
    ]
    for answer in (*answers, answers[1]):
        harness.send(media, answer)
        harness.advance()
    late = [(message.method, message.body) for message in media.received if message.to_tag == b"late"]
    ack = ("ACK", b"" if offer else hold_sdp_for(MUSIC))
    assert late == [ack, ("BYE", b""), ack]


def test_media_server_answering_after_target_gets_bye(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, status=488)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(harness.media, MUSIC)
    assert harness.new_methods(harness.media)[-2:] == ["ACK", "BYE"]
    assert media_of(harness.carrier.last("INVITE").body) == media_of(TARGET_SDP)


def test_ack_goes_once_to_new_contact_of_transferee(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    carrier, new_contact = harness.carrier, "sip:elsewhere@198.51.100.7:5060"
    harness.answer(carrier, status=491)
    harness.advance(2)
    harness.send(carrier, carrier.reply(200, "INVITE", SDP, contact=new_contact, body=CARRIER_SDP))
    harness.answer(harness.media, MUSIC)
    acks = [(message.request_uri, media_of(message.body)) for message in carrier.received if message.method == "ACK"]
    assert acks[1:] == [(new_contact.encode(), media_of(MUSIC))]


def test_transferee_hangup_ends_all_legs(tmp_path):
    """Both the media server and a transfer target that is still renegotiating get a BYE."""
    harness = MusicOnHoldTransfer(tmp_path)
    carrier = harness.carrier
    harness.answer(carrier, build_sdp(4000, "0 8 9"))
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.target, TARGET_SDP)
    harness.answer(carrier, build_sdp(4002))
    assert harness.new_methods(harness.target)[-1] == "INVITE"
    harness.send(carrier, carrier.in_dialog("BYE"))
    assert [harness.new_methods(phone)[-1] for phone in (harness.media, harness.target)] == ["BYE"] * 2


def test_media_server_gets_sdp_answer_when_transferee_rejects_offer(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, status=488)
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.carrier, status=488)
    assert harness.new_methods(harness.media) == ["INVITE", "ACK", "BYE"]
    assert media_of(harness.media.last("ACK").body) == media_of(hold_sdp_for(MUSIC))


@pytest.mark.parametrize("is_taken", [False, True])
def test_transferor_is_not_put_on_hold_after_bye_or_target_answer(tmp_path, is_taken):
    harness = MusicOnHoldTransfer(tmp_path)
    second, media = harness.transferor, harness.media
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.send(media, media.reply(200, "INVITE", headers=SDP, body=MUSIC))
    if is_taken:
        harness.answer(harness.target, TARGET_SDP)
    else:
        harness.send(second, second.in_dialog("BYE"))
    harness.advance(2)
    assert "INVITE" not in harness.new_methods(second)


def test_transferor_is_put_on_hold_if_transferee_rejects_reconnect(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.target, status=486)
    harness.answer(harness.transferor, build_sdp(5000, more="a=inactive"))  # the next offer has waited for the hold
    harness.answer(harness.transferor, build_sdp(5000))
    harness.answer(harness.carrier, status=488)
    assert media_of(harness.transferor.last("ACK").body) == media_of(hold_sdp_for(build_sdp(5000)))


def test_transferor_that_rejects_offerless_reinvite_gets_offer(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.target, status=486)
    harness.answer(harness.transferor, status=488)
    harness.answer(harness.transferor, build_sdp(5000))
    assert media_of(harness.carrier.last("INVITE").body) == media_of(build_sdp(5000))
    harness.answer(harness.carrier, CARRIER_SDP)
    assert (harness.new_methods(harness.carrier)[-1], harness.new_methods(harness.media)[-1]) == ("ACK", "BYE")


def test_call_ends_if_transferor_rejects_reconnect(tmp_path):
    harness = MusicOnHoldTransfer(tmp_path)
    harness.answer(harness.carrier, CARRIER_SDP)
    harness.answer(harness.media, MUSIC)
    harness.answer(harness.target, status=486)
    harness.answer(harness.transferor, build_sdp(5000, more="a=inactive"))  # the next offer has waited for the hold
    assert harness.transferor.last("INVITE").body == b""
    harness.answer(harness.transferor, status=488)
    assert media_of(harness.transferor.last("INVITE").body) == media_of(CARRIER_SDP)
    harness.answer(harness.transferor, status=488)
    for phone in (harness.carrier, harness.media):
        assert harness.new_methods(phone)[-1] == "BYE"


@pytest.mark.parametrize("is_late", [False, True])
def test_target_may_reject_before_media_server_answers(tmp_path, is_late):
    harness = MusicOnHoldTransfer(tmp_path)
    carrier = harness.carrier
    if is_late:
        harness.answer(carrier, CARRIER_SDP)
    harness.answer(harness.target, status=486)
    if not is_late:
        assert "ACK" not in harness.new_methods(carrier), "its re-INVITE has no final response yet"
        harness.answer(carrier, CARRIER_SDP)
    assert media_of(carrier.last("ACK").body) == media_of(hold_sdp_for(CARRIER_SDP))
    assert_reconnected(harness)


@pytest.mark.parametrize("step", ["asked", "called", "heard", "moved"])
def test_replacement_worker_resumes_music_on_hold_at_any_step(tmp_path, step):
    """Pending requests are retransmitted."""
    harness = MusicOnHoldTransfer(tmp_path)
    third, carrier, media = harness.target, harness.carrier, harness.media
    if step == "asked":
        assert_resumed_after_crash(harness, carrier)
    harness.answer(carrier, CARRIER_SDP)
    if step == "called":
        invite = media.last("INVITE")
        assert_resumed_after_crash(harness, carrier)
        harness.answer(carrier, CARRIER_SDP)
        assert media.last("INVITE").data == invite.data
    harness.answer(media, MUSIC)
    if step == "heard":
        harness.new_methods(carrier)
        harness.world.start_worker()
        harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
        harness.advance(1)
        assert harness.new_methods(carrier) == ["ACK"]
    assert media_of(carrier.last("ACK").body) == media_of(MUSIC)
    harness.answer(third, TARGET_SDP)
    if step == "moved":
        assert_resumed_after_crash(harness, carrier)
    harness.answer(carrier, CARRIER_SDP)
    assert harness.new_methods(harness.transferor)[-1] == "BYE"
    assert harness.new_methods(media)[-1] == "BYE"


class ClickToDial(Harness):
    """A click-to-dial call: a command connects 101 with 102, which answers 101's SDP offer."""

    def __init__(self, directory, own: str = CARRIER_SDP, renegotiates: bool = True) -> None:
        super().__init__(directory, "101", "102")
        self.first, self.second = self.phones.values()
        both = [ClickToDialParty(b"sip:%b@example.com" % name, b"For " + name) for name in (b"101", b"102")]
        tracker = self.world.bridged_calls.dialog_tracker
        dialog = create_click_to_dial_dialog(tracker, *both, {}, (b"one", b"two"), renegotiate=renegotiates)
        self.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(dialog.key)
        self.advance()
        self.answer(self.first, own)

    answer, received_methods = BlindTransfer.answer, ParkRetrieval.received_methods


def test_second_party_answers_offer_of_first_party(tmp_path):
    harness = ClickToDial(tmp_path)
    first, second = harness.first, harness.second
    assert media_of(second.last("INVITE").body) == media_of(CARRIER_SDP)
    names = [phone.last("INVITE").from_addr.display for phone in (first, second)]
    assert names == [b"For 101", b"For 102"]
    harness.send(first, first.last_sent("200"))  # the ACK must wait for the SDP answer
    harness.advance()
    assert harness.received_methods(first) == ["INVITE"]
    harness.answer(second, TARGET_SDP)
    assert (harness.received_methods(first), media_of(first.last("ACK").body)) == (
        ["INVITE", "ACK"],
        media_of(TARGET_SDP),
    )
    assert (harness.received_methods(second), second.last("ACK").body) == (["INVITE", "ACK"], b"")
    harness.send(first, first.last_sent("200"))
    harness.advance()
    # the first ACK was lost
    assert [message.method for message in first.received[-2:]] == ["ACK", "ACK"]
    harness.send(first, first.in_dialog("INFO"))
    assert harness.received_methods(second)[-1] == "INFO"


@pytest.mark.parametrize("own", [CARRIER_SDP, build_sdp(4000, more="a=crypto:1")])
def test_first_party_is_put_on_hold_if_second_is_slow(tmp_path, own):
    """An offer that cannot be passed to the second party leads to hold immediately."""
    harness = ClickToDial(tmp_path, own)
    first, second = harness.first, harness.second
    harness.advance(5 if own == CARRIER_SDP else 0)
    assert media_of(first.last("ACK").body) == media_of(hold_sdp_for(own))
    harness.answer(second, TARGET_SDP)
    assert media_of(first.last("INVITE").body) == media_of(TARGET_SDP)
    harness.answer(first, CARRIER_SDP)
    assert harness.received_methods(first) == ["INVITE", "ACK", "INVITE", "ACK"]


def test_first_party_gets_ack_for_each_retransmitted_2xx(tmp_path):
    harness = ClickToDial(tmp_path, renegotiates=False)
    first = harness.first
    assert harness.received_methods(first) == ["INVITE", "ACK"]
    acknowledged = first.received[-1].data
    for _ in range(2):
        harness.send(first, first.last_sent("200"))
        harness.advance()
    assert [message.data for message in first.received[-3:]] == [acknowledged] * 3


def test_second_fork_of_first_party_gets_ack_and_bye(tmp_path):
    harness = ClickToDial(tmp_path)
    first = harness.first
    harness.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER_SDP, tag="late"))
    harness.advance(1)
    late = {message.data: message.method for message in first.received if message.to_tag == b"late"}
    assert [*late.values()] == ["ACK", "BYE"]
    assert harness.received_methods(harness.second) == ["INVITE"]


def test_first_party_gets_ack_before_bye(tmp_path):
    harness = ClickToDial(tmp_path)
    harness.answer(harness.second, status=486)
    assert harness.received_methods(harness.first) == ["INVITE", "ACK", "BYE"]
    harness.send(harness.first, harness.first.reply(200, "BYE"))
    harness.advance(100)
    assert not harness.world.bridged_calls.legs.loopback.handlers_by_via_branch


def test_replacement_worker_accepts_answer_of_second_party(tmp_path):
    harness = ClickToDial(tmp_path)
    first, second = harness.first, harness.second
    harness.world.start_worker()
    harness.world.bridged_calls.in_dialog_sender.send_due_requests_for_dialog(transferred_call_key(harness))
    harness.advance()
    harness.answer(second, TARGET_SDP)
    assert (harness.received_methods(first), media_of(first.last("ACK").body)) == (
        ["INVITE", "ACK"],
        media_of(TARGET_SDP),
    )


def test_bye_from_second_fork_of_first_party_does_not_end_call(tmp_path):
    harness = ClickToDial(tmp_path)
    first, second = harness.first, harness.second
    harness.send(first, first.reply(200, "INVITE", headers=SDP, body=CARRIER_SDP, tag="late"))
    harness.advance()
    assert harness.send(first, first.in_dialog("BYE"))[-1].status == 200
    harness.answer(second, TARGET_SDP)
    assert (first.last("ACK").to_tag, media_of(first.last("ACK").body)) == (b"101", media_of(TARGET_SDP))


def test_media_server_call_inherits_topology_hiding(tmp_path):
    async def hiding(request) -> None:
        if request.method == "INVITE" and not request.in_dialog:
            request.hide_topology(keep_user=True)
        await transfer_music_renegotiate(request)

    harness = BlindTransfer(tmp_path, policy=with_registrar(hiding))
    media = harness.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
    harness.answer(harness.carrier, CARRIER_SDP)
    (contact,) = media.last("INVITE").named(b"Contact")
    assert contact.startswith(b"<sip:49301234567@192.0.2.100")


def test_first_party_with_oversized_offer_is_put_on_hold_immediately(tmp_path):
    own = build_sdp(4000, more="a=" + "x" * MAX_DIALOG_SDP_BYTES)
    harness = ClickToDial(tmp_path, own)
    assert media_of(harness.first.last("ACK").body) == media_of(hold_sdp_for(own))
    assert harness.second.last("INVITE").body == b""
