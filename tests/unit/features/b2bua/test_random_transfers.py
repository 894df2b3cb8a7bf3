"""Randomised transfer tests: in any order of events, no party is left without a peer.

The file "mixtures" has one snapshot row per seed, with the events and their outcome in the same
format as the file "heard".
"""

from __future__ import annotations

import random
import re
from functools import partial
from pathlib import Path

import pytest

from proxy.dialog.bridge import read_transfer_state
from proxy.dialog.states import DialogEvent, EndReason
from tests.recorded import recorded_row
from tests.scenarios import policies
from tests.unit.features.b2bua.conftest import row_of
from tests.unit.features.b2bua.test_blf import SDP
from tests.unit.features.b2bua.test_offer_answer import CARRIER, THIRD, BlindTransfer, build_sdp
from tests.unit.features.b2bua.test_resume import NotifyingSweep
from tests.unit.features.b2bua.test_transfer_races import AttendedTransfer
from tests.unit.features.b2bua.test_worker_crashes import transferred_call_key
from tests.unit.features.blf.office import DeskPhone, Office
from tests.unit.features.media.fake_engine import Engines

ROWS = Path(__file__).parent / "mixtures"
PORT = re.compile(r"m=audio (\d+)")
POLICIES = [
    *(policies.renegotiates, policies.holds, policies.plays_music, policies.cancels),
    *(policies.plays_music_to_an_offer, policies.plays_music_and_dismisses, policies.dismisses),
]
SAID = {"carrier": CARRIER, "102": build_sdp(5000), "103": THIRD, "moh": build_sdp(7000, "0")}
SAID |= {"line": build_sdp(5002), "101": build_sdp(4500)}  # "line" is the second line of 102
WANTED = ("INVITE", "UPDATE", "BYE", "CANCEL")
EVENTS = ["a worker dies", "time passes", "hangs up", "hangs up", "repeats itself", "moves"]
EVENTS += ["transfers", "is ended", *["answers"] * 9]
SEEDS = [165, 107, 182, 264, 13, 232, 58, 61, 96, 163, 155, 218, 259, 196, 184, 109, 28, 190, 120]
# chosen from 300 seeds for full coverage
SEEDS += [256, 35, 127, 274, 12, 23, 262, 289, 60, 82, 112]


class Mixture(BlindTransfer):
    """A transfer in which phones respond or hang up at random, and workers may crash."""

    def __init__(self, folder, policy, chance: random.Random | None = None) -> None:
        self.chance = chance
        self.answered: set[tuple[bytes, str]] = set()
        self.gone: set[str] = set()
        self.byes: dict[str, bytes] = {}
        super().__init__(folder, policy=policies.with_registrar(policy))
        Office.last = None  # no snapshot row in the file "heard"
        self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.turn(1)

    def connect(self, said: str) -> None:
        """Set up the first call in a random direction, with a media relay now, later or never."""
        draws = [self.chance.random() if self.chance else 1 for _ in range(2)]
        make_engines = partial(Engines, self.world, music="/music.wav")
        self.engines = make_engines() if draws[0] < 0.25 else None
        if draws[1] < 0.4:
            self.call(self.second, self.carrier, build_sdp(5000), said)
        else:
            super().connect(said)
        if 0.25 < draws[0] < 0.4:
            self.engines = make_engines()

    def call(self, caller, callee, *said: str, **options: str) -> None:
        super().call(caller, callee, *said, **options)
        self.answered.add((callee.last("INVITE").branch, "INVITE"))

    def wanted(self, name: str) -> list[str]:
        """Return the methods of the requests that phone `name` has not responded to yet."""
        heard = [each for each in self.phones[name].received if each.is_request]
        heard = [each for each in heard if (each.branch, each.method) not in self.answered]
        return [each.method for each in heard if each.method in WANTED]

    def react(self, name: str, status: int = 200, said: str | None = None) -> None:
        """Respond to the latest pending request of phone `name`."""
        phone, method = self.phones[name], self.wanted(name)[-1]
        if (method, status) != ("INVITE", 180):
            asked = [each for each in phone.received if each.method == method]
            self.answered |= {(each.branch, method) for each in asked}
        if method == "INVITE":
            status = 481 if status == 200 and name in self.gone else status
            said = SAID[name] if said is None else said
            self.answer(phone, said if status < 300 else "", status)
            return
        if method == "UPDATE":
            self.send(phone, phone.reply(200, method, headers=SDP, body=SAID[name]))
            return
        self.send(phone, phone.reply(200, method))
        self.gone.add(name)
        if "INVITE" in self.wanted(name):
            self.react(name, 487)

    def hang_up(self, name: str) -> None:
        """Send a BYE from phone `name` if it is in a call."""
        phone = self.phones[name]
        if phone.peer and name not in self.gone:
            self.byes[name] = phone.in_dialog("BYE")
            self.send(phone, self.byes[name])
            self.gone.add(name)

    def sweep(self) -> None:
        """Run the timekeeper's sweep and deliver the resulting messages."""
        NotifyingSweep(self.world.joints).sweep()
        self.hand_out(self.world.collect())

    def look(self) -> None:
        """Run the sweep once per second for three seconds."""
        for _ in range(3):
            self.sweep()
            self.turn(1)

    def happen(self) -> str:
        """Perform a random event and return its description."""
        chance = self.chance
        name, what = chance.choice(("carrier", "102", "103")), chance.choice(EVENTS)
        phone, able = self.phones[name], [each for each in self.phones if self.wanted(each)]
        if what == "a worker dies":
            (self.engines.restart if self.engines else self.world.start_worker)()
            return what
        if what == "time passes":
            self.turn(3)
            self.look()
            return what
        if what == "answers" and able:
            name, status = chance.choice(able), chance.choice((180, 200, 200, 488, 491))
            what = f"{self.wanted(name)[-1]} {status}"
            said = chance.choice((SAID[name], SAID[name], elsewhere(name), ""))
            self.react(name, status, said)
            return " ".join([name, what, *PORT.findall(said)])
        if not phone.peer or name in self.gone:
            return ""
        if what == "hangs up":
            self.hang_up(name)
        elif what == "repeats itself":
            self.send(phone, phone.history[-1])
        elif what == "moves":
            self.send(phone, phone.in_dialog("UPDATE", headers=SDP, body=elsewhere(name)))
        elif what == "transfers":
            refer = phone.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
            self.send(phone, refer)
        elif what == "is ended":
            key, _ = self.world.dialog_table.scan(0, 9)[0][-1]
            self.world.joints.sender.end_call(self.world.joints.open(key), EndReason.MI_TERMINATION)
        else:
            return ""
        self.turn()
        return f"{name} {what}"

    def settle(self) -> None:
        """Respond to all pending requests and let time pass.

        Each BYE is retransmitted first, because its worker may have crashed.
        """
        for name, bye in self.byes.items():
            self.send(self.phones[name], bye)
        for _ in range(5):
            while able := [name for name in self.phones if self.wanted(name)]:
                self.react(able[0])
            self.turn(20)
            self.look()

    def assert_nothing_is_left(self) -> None:
        """Assert that the worker holds no transfer state and has logged no error."""
        world = self.world
        assert (world.joints.transfers, world.joints.loopback.handlers) == ({}, {})
        assert world.remaining_state() == (0, 0, 0)
        assert not [event for event in world.log.events if event[0] == "error"]

    def hearer(self, name: str) -> str:
        """Send an INFO from phone `name` and return the name of the phone that receives it."""
        said = self.phones[name].in_dialog("INFO")
        sent = self.world.deliver(said, self.phones[name].at)
        asked = [each.to for each in sent if each.message.is_request]
        return next((other for other, phone in self.phones.items() if [phone.at] == asked), "")


class Consulting(Mixture, AttendedTransfer):
    """A randomised attended transfer."""


def test_target_hangup_during_bridging_ends_call_of_transferee(tmp_path):
    """The target's BYE is still on its way to the transferor."""
    office = Consulting(tmp_path, policies.cancels)
    office.react("103")
    office.hang_up("103")
    answer = office.second.reply(200, "BYE")
    office.react("carrier")
    office.send(office.second, answer)
    office.turn(1)
    assert "BYE" in office.wanted("carrier")


@pytest.mark.parametrize(
    ("policy", "leaver", "before", "late"),
    [
        (policies.holds, "carrier", [("carrier", 200)], ("103", 200)),
        (policies.cancels, "102", [], ("103", 200)),
        (policies.renegotiates, "carrier", [], ("103", 200)),
        (policies.plays_music, "carrier", [], ("moh", 200)),
        (policies.plays_music, "carrier", [("moh", 200), ("carrier", 200)], ("103", 487)),
        (policies.cancels, "carrier", [("103", 200), ("carrier", 491)], None),
    ],
)
def test_no_reinvite_is_sent_while_bye_is_pending(tmp_path, policy, leaver, before, late):
    """A 2xx has crossed the CANCEL, or a re-INVITE was still scheduled (RFC 3261 §15.1.1)."""
    office = Mixture(tmp_path, policy)
    for name, status in before:
        phone = office.phones[name]
        office.send(phone, phone.reply(status, "INVITE", headers=SDP, body=SAID[name]))
        office.turn()
    for phone in (office.carrier, office.second):
        office.news(phone)
    office.hang_up(leaver)
    if late:
        office.answer(office.phones[late[0]], SAID[late[0]], late[1])
    office.turn(3)
    assert "INVITE" not in office.news(office.carrier) + office.news(office.second)
    if late != ("103", 487):
        assert office.phones[late[0] if late else "103"].last("BYE")


@pytest.mark.parametrize(
    ("reason", "code", "told"),
    [
        (EndReason.SETUP_TIMEOUT, 408, b"487 Request Terminated"),
        (EndReason.FAILED, 0, b"487 Request Terminated"),  # the policy has dropped it
        (EndReason.FAILED, 300, b"300 Multiple Choices"),
    ],
)
def test_transferor_is_notified_of_failure_missed_by_its_worker(tmp_path, reason, code, told):
    """The call to the transfer target ends while the worker crashes."""
    office = Mixture(tmp_path, policies.renegotiates)
    joints = office.world.joints
    plan = read_transfer_state(joints.open(transferred_call_key(office)).payload)
    assert joints.open(plan.target_call_key).end(DialogEvent.TERMINATE, reason, code)
    office.world.start_worker()
    office.look()
    assert office.second.last("NOTIFY").body == b"SIP/2.0 %b\r\n" % told


def test_request_in_ended_call_gets_481(tmp_path):
    """The sender may have missed the BYE."""
    office = Mixture(tmp_path, policies.plays_music)
    office.react("moh")
    office.react("carrier")
    office.hang_up("carrier")
    for method in ("INFO", "OPTIONS"):
        answers = office.send(office.phones["moh"], office.phones["moh"].in_dialog(method))
        assert [each.status for each in answers if not each.is_request] == [481]


def test_transferee_hears_music_while_consulted_target_is_reinvited(tmp_path):
    """The transferor has hung up. The seed gives the call a media relay."""
    office = Consulting(tmp_path, policies.renegotiates, random.Random(1))
    told = office.engines.engine.told
    before = len(told)
    office.hang_up("102"), office.turn()
    assert [each.split()[0] for each in told[before:]] == ["play"]


def elsewhere(name: str) -> str:
    """Return the SDP of phone `name` with a changed media port."""
    return SAID[name].replace("000 RTP", "002 RTP")


@pytest.mark.parametrize("seed", SEEDS)
def test_every_remaining_party_has_a_peer(tmp_path, request, seed):
    chance, policy = random.Random(seed), POLICIES[seed % len(POLICIES)]
    office = (Mixture, Consulting)[seed % 2](tmp_path, policy, chance)
    happened = [office.happen() for _ in range(chance.randrange(3, 9))]
    office.settle()
    left = [each for each in ("carrier", "101", "103") if office.phones[each].peer]
    talks = {name: office.hearer(name) for name in left if name not in office.gone}
    assert all(talks.values())
    assert not office.world.joints.offer_requests, "nothing is kept of what was asked"
    assert all(talks.get(other, name) == name for name, other in talks.items())
    steps = [type(office).__name__, policy.__name__, *filter(None, happened)]
    engine = office.engines and office.engines.engine
    told = zip(engine.told, engine.commands, strict=True) if engine else ()
    told = [what + " exactly" * (b"endpoint-learning" in command) for what, command in told]
    row = " | ".join([", ".join(steps), row_of(office), ", ".join(told)])
    assert row == recorded_row(request, ROWS, f"{seed:03}", row)
    for _ in range(5):  # from here on no phone sends anything
        office.world.wait(50)
        NotifyingSweep(office.world.joints).sweep()
    office.world.wait(100)
    office.assert_nothing_is_left()
