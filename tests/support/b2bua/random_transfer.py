"""Transfers in which phones act and workers crash at random."""

from __future__ import annotations

import random
import re
from functools import partial

from proxy.dialog.states import EndReason
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import CARRIER, THIRD, BlindTransfer, build_sdp
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls import policies
from tests.support.features.blf_harness import DeskPhone, Harness
from tests.support.features.fake_media_relay import FakeRelaySet

PORT = re.compile(r"m=audio (\d+)")
SDP_BY_PARTY = {
    "carrier": CARRIER,
    "102": build_sdp(5000),
    "103": THIRD,
    "moh": build_sdp(7000, "0"),
}
# "line" is the second line of 102
SDP_BY_PARTY |= {"line": build_sdp(5002), "101": build_sdp(4500)}
WANTED = ("INVITE", "UPDATE", "BYE", "CANCEL")
EVENTS = ["a worker dies", "time passes", "hangs up", "hangs up", "repeats itself", "moves"]
EVENTS += ["transfers", "is ended", *["answers"] * 9]


class Mixture(BlindTransfer):
    """A transfer in which phones respond or hang up at random, and workers may crash."""

    def __init__(self, directory, policy, chance: random.Random | None = None) -> None:
        self.chance = chance
        self.answered: set[tuple[bytes, str]] = set()
        self.gone: set[str] = set()
        self.byes: dict[str, bytes] = {}
        super().__init__(directory, policy=policies.with_registrar(policy))
        Harness.last = None  # no recording for the test as a whole
        self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.turn(1)

    def connect(self, said: str) -> None:
        """Set up the first call in a random direction, with a media relay now, later or never."""
        draws = [self.chance.random() if self.chance else 1 for _ in range(2)]
        make_relays = partial(FakeRelaySet, self.world, music="/music.wav")
        self.engines = make_relays() if draws[0] < 0.25 else None
        if draws[1] < 0.4:
            self.call(self.second, self.carrier, build_sdp(5000), said)
        else:
            super().connect(said)
        if 0.25 < draws[0] < 0.4:
            self.engines = make_relays()

    def call(self, caller, callee, *said: str, **options: str) -> None:
        super().call(caller, callee, *said, **options)
        self.answered.add((callee.last("INVITE").branch, "INVITE"))

    def wanted(self, name: str) -> list[str]:
        """Return the methods of the requests that phone `name` has not responded to yet."""
        messages = [each for each in self.phones[name].received if each.is_request]
        messages = [each for each in messages if (each.branch, each.method) not in self.answered]
        return [each.method for each in messages if each.method in WANTED]

    def react(self, name: str, status: int = 200, said: str | None = None) -> None:
        """Respond to the latest pending request of phone `name`."""
        phone, method = self.phones[name], self.wanted(name)[-1]
        if (method, status) != ("INVITE", 180):
            messages = [each for each in phone.received if each.method == method]
            self.answered |= {(each.branch, method) for each in messages}
        if method == "INVITE":
            status = 481 if status == 200 and name in self.gone else status
            said = SDP_BY_PARTY[name] if said is None else said
            self.answer(phone, said if status < 300 else "", status)
            return
        if method == "UPDATE":
            self.send(phone, phone.reply(200, method, headers=SDP, body=SDP_BY_PARTY[name]))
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
        NotifyingSweep(self.world.bridge_manager).process_due_dialogs()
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
            said = chance.choice((SDP_BY_PARTY[name], SDP_BY_PARTY[name], elsewhere(name), ""))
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
            self.world.bridge_manager.in_dialog_sender.end_call(
                self.world.bridge_manager.load_dialog(key), EndReason.MI_TERMINATION
            )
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
        assert (
            world.bridge_manager.transfers,
            world.bridge_manager.loopback.handlers_by_via_branch,
        ) == ({}, {})
        assert world.remaining_state() == (0, 0, 0)
        assert not [event for event in world.log.events if event[0] == "error"]

    def info_receiver(self, name: str) -> str:
        """Send an INFO from phone `name` and return the name of the phone that receives it."""
        said = self.phones[name].in_dialog("INFO")
        sent = self.world.deliver(said, self.phones[name].at)
        asked = [datagram.to for datagram in sent if datagram.message.is_request]
        return next((other for other, phone in self.phones.items() if [phone.at] == asked), "")


class Consulting(Mixture, AttendedTransfer):
    """A randomised attended transfer."""


def elsewhere(name: str) -> str:
    """Return the SDP of phone `name` with a changed media port."""
    return SDP_BY_PARTY[name].replace("000 RTP", "002 RTP")
