"""Session timers (RFC 4028) while the new party of a transfer rings for minutes."""

import pytest

from tests.scenarios import policies
from tests.unit.routing.joints.test_lamps import SDP
from tests.unit.routing.joints.test_mixtures import SAID, Mixture, elsewhere
from tests.unit.routing.media.fake_engine import Engines

TIMER = "Supported: timer|Session-Expires: 90;refresher=uas"


class Timed(Mixture):
    """The carrier knows no UPDATE, and leaves the refreshes to us; 102 sees to his own."""

    def __init__(self, folder, policy, has_engine: bool = False) -> None:
        async def standing(request) -> None:
            if request.method == "INVITE" and not request.in_dialog:
                request.stand_between()
            await policy(request)

        self.has_engine = has_engine
        super().__init__(folder, standing)
        self.react("103", 180)

    def connect(self, said: str) -> None:
        self.engines = Engines(self.world) if self.has_engine else None
        carrier, second, lines = self.carrier, self.second, f"{SDP}|{TIMER}"
        self.send(carrier, carrier.request("INVITE", second.aor, headers=lines, body=said))
        self.send(second, second.reply(200, "INVITE", headers=lines, body=SAID["102"]))
        self.send(carrier, carrier.ack(carrier.final_response()))

    def asked_after(self, seconds: float) -> list[str]:
        """What the carrier gets once so much time has passed."""
        self.news(self.carrier)
        self.hand_out(self.world.wait(seconds))
        self.sweep()
        return self.news(self.carrier)


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize(
    ("policy", "answers"),
    [
        (policies.cancels, []),
        (policies.holds, ["carrier"]),
        (policies.plays_music, ["moh", "carrier", "102"]),
        (policies.plays_music_to_an_offer, ["carrier", "moh", "102"]),
    ],
)
def test_who_knows_no_update_is_told_what_he_has_heard_last(tmp_path, policy, answers, has_engine):
    """And of the new party only when he has answered that (RFC 3261 §14.1)."""
    office = Timed(tmp_path, policy, has_engine)
    carrier = office.carrier
    for name in answers:
        office.react(name)
    heard = [each.body for each in carrier.received if each.body][-1]
    assert office.asked_after(38) == []
    assert office.asked_after(7) == ["INVITE"]
    assert carrier.last("INVITE").body == heard
    assert carrier.last("INVITE").named(b"Session-Expires") == [b"90;refresher=uac"]
    office.react("103")
    assert carrier.last("INVITE").body == heard
    office.react("carrier")
    assert carrier.last("INVITE").body != heard


@pytest.mark.parametrize(("status", "seconds"), [(200, 45), (488, 45), (491, 5), (481, 0)])
def test_the_next_refresh_comes_in_its_time(tmp_path, status, seconds):
    """The session of who has left ends nothing, and a worker may die."""
    office = Timed(tmp_path, policies.renegotiates)
    carrier = office.carrier
    office.hang_up("102")
    assert office.asked_after(45) == ["INVITE"]
    first = carrier.last("INVITE").cseq
    office.world.start_worker()
    office.sweep()
    assert office.asked_after(2) == ["INVITE"]
    assert carrier.last("INVITE").cseq == first
    office.react("103", 180)
    office.react("carrier", status)
    if not seconds:
        assert carrier.last("BYE")
        return
    assert office.asked_after(seconds - 3) == []
    assert office.asked_after(3) == ["INVITE"]
    assert carrier.last("INVITE").cseq == first + 1


def test_no_refresh_crosses_an_offer_of_the_transfer(tmp_path):
    office = Timed(tmp_path, policies.plays_music)
    office.react("moh", 180)
    assert office.asked_after(40) == []
    office.react("moh")
    offer = office.carrier.last("INVITE")
    office.asked_after(4)
    assert office.carrier.last("INVITE").data == offer.data


def test_a_media_server_waits_for_the_answer_to_a_refresh(tmp_path):
    office = Timed(tmp_path, policies.plays_music)
    office.react("moh", 180)
    assert office.asked_after(45) == ["INVITE"]
    office.react("moh")
    assert office.carrier.last("INVITE").body.decode() == SAID["102"]
    office.react("carrier")
    assert office.carrier.last("INVITE").body.decode() == SAID["moh"]


def test_the_next_worker_repeats_the_invite_whatever_was_said_since(tmp_path):
    office = Timed(tmp_path, policies.cancels)
    carrier, called = office.carrier, office.third.last("INVITE")
    lines = f"{SDP}|{TIMER}"
    office.send(carrier, carrier.in_dialog("INVITE", headers=lines, body=elsewhere("carrier")))
    office.react("102")
    office.world.start_worker()
    office.look()
    assert {one.body for one in office.third.received if one.is_request} == {called.body}
