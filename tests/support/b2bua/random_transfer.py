"""Transfers in which phones act and workers crash at random."""

from __future__ import annotations

import random
import re
from functools import partial
from itertools import product

from proxy.dialog.states import EndReason
from proxy.sip.message import parse
from proxy.sip.patching import build_response
from tests.support.b2bua.attended_transfer import AttendedTransfer
from tests.support.b2bua.blind_transfer import CARRIER_SDP, TARGET_SDP, BlindTransfer, build_sdp
from tests.support.b2bua.dialog_sweep import NotifyingSweep
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls import policies
from tests.support.features.blf_harness import DeskPhone
from tests.support.features.fake_media_relay import FakeRelaySet

PORT = re.compile(r"m=audio (\d+)")
SDP_BY_PARTY = {"carrier": CARRIER_SDP, "102": build_sdp(5000), "103": TARGET_SDP, "moh": build_sdp(7000, "0")}
# "line" is the second line of 102
SDP_BY_PARTY |= {"line": build_sdp(5002), "101": build_sdp(4500)}
RESPONDED_METHODS = ("INVITE", "UPDATE", "BYE", "CANCEL")
EVENTS = ["a worker dies", "time passes", "hangs up", "hangs up", "repeats itself", "moves"]
EVENTS += ["transfers", "is ended", *["answers"] * 9]


class RandomTransfer(BlindTransfer):
    """A transfer in which phones respond or hang up at random, and workers may crash."""

    def __init__(self, directory, policy, rng: random.Random | None = None) -> None:
        self.rng = rng
        self.responded: set[tuple[bytes, str]] = set()
        self.hung_up: set[str] = set()
        self.byes: dict[str, bytes] = {}
        self.responses: dict[tuple[bytes, str], bytes] = {}  # the latest of each server transaction
        self.unacknowledged: dict[tuple[DeskPhone, bytes, int], bytes] = {}  # 2xx responses by Call-ID and CSeq
        self.sdps: dict[str, list[str]] = {name: [sdp] for name, sdp in SDP_BY_PARTY.items()}
        super().__init__(directory, policy=policies.with_registrar(policy))
        self.phones["moh"] = DeskPhone("moh", "192.0.2.9:5060")
        self.advance(1)

    def connect(self, carrier_sdp: str) -> None:
        """Set up the first call in a random direction, with a media relay now, later or never."""
        draws = [self.rng.random() if self.rng else 1 for _ in range(2)]
        make_relays = partial(FakeRelaySet, self.world, music="/music.wav")
        self.relays = make_relays() if draws[0] < 0.25 else None
        if draws[1] < 0.4:
            self.call(self.transferor, self.carrier, build_sdp(5000), carrier_sdp)
        else:
            super().connect(carrier_sdp)
        if 0.25 < draws[0] < 0.4:
            self.relays = make_relays()

    def call(self, caller, callee, *sdps: str, **options: str) -> None:
        super().call(caller, callee, *sdps, **options)
        self.responded.add((callee.last("INVITE").branch, "INVITE"))

    def send(self, phone, data: bytes):
        message = parse(data)
        if self.rng and not message.is_request and message.cseq_method in RESPONDED_METHODS:
            is_new = self.responses.get((message.branch, message.cseq_method)) != data
            self.responses[message.branch, message.cseq_method] = data
            if is_new and (message.cseq_method, message.status) == ("INVITE", 200):
                self.unacknowledged[phone, message.call_id, message.cseq] = data
        return super().send(phone, data)

    def deliver(self, sent) -> None:
        """Deliver datagrams, and repeat the response to each retransmitted request."""
        super().deliver(sent)
        own_address = self.world.worker.server_identity.listeners[0]
        for datagram in sent:
            if self.rng and datagram.to == own_address:  # a response to the INVITE of a crashed worker
                self.deliver(self.world.deliver(datagram.message.data, own_address))
        for datagram, phone in product(sent, self.phones.values()):
            request = datagram.message
            if not request.is_request or phone.at != datagram.to:
                continue
            if request.method == "ACK":
                self.unacknowledged.pop((phone, request.call_id, request.cseq), None)
            elif response := self.responses.get((request.branch, request.method)):
                self.send(phone, response)
            elif self.rng and request.method == "BYE" and (request.branch, "BYE") in self.responded:
                self.send(phone, build_response(request, 200, b"OK"))  # `respond` took only the latest BYE

    def with_version(self, name: str, sdp: str) -> str:
        """Return the next SDP of phone `name`, whose version rises with each change."""
        if self.rng and sdp not in ("", self.sdps[name][-1]):
            self.sdps[name].append(sdp)
        return sdp.replace("o=- 1 1 ", f"o=- 1 {len(self.sdps[name])} ")

    def pending_methods(self, name: str) -> list[str]:
        """Return the methods of the requests that phone `name` has not responded to yet."""
        messages = [message for message in self.phones[name].received if message.is_request]
        messages = [message for message in messages if (message.branch, message.method) not in self.responded]
        return [message.method for message in messages if message.method in RESPONDED_METHODS]

    def respond(self, name: str, status: int = 200, sdp: str | None = None) -> None:
        """Respond to the latest pending request of phone `name`."""
        phone, method = self.phones[name], self.pending_methods(name)[-1]
        if (method, status) != ("INVITE", 180):
            messages = [message for message in phone.received if message.method == method]
            self.responded |= {(message.branch, method) for message in messages}
        if method == "INVITE":
            status = 481 if status == 200 and name in self.hung_up else status
            sdp = SDP_BY_PARTY[name] if sdp is None else sdp
            self.answer(phone, self.with_version(name, sdp if status < 300 else ""), status)
            return
        if method == "UPDATE":
            self.send(phone, phone.reply(200, method, headers=SDP, body=self.with_version(name, SDP_BY_PARTY[name])))
            return
        self.send(phone, phone.reply(200, method))
        self.hung_up.add(name)
        if "INVITE" in self.pending_methods(name):
            self.respond(name, 487)

    def respond_to_all(self) -> None:
        """Respond until no phone has a pending request."""
        while pending := [name for name in self.phones if self.pending_methods(name)]:
            self.respond(pending[0])

    def hang_up(self, name: str) -> None:
        """Send a BYE from phone `name` if it is in a call."""
        phone = self.phones[name]
        if phone.peer and name not in self.hung_up:
            self.byes[name] = phone.in_dialog("BYE")
            self.send(phone, self.byes[name])
            self.hung_up.add(name)

    def sweep(self) -> None:
        """Run the timekeeper's sweep and deliver the resulting messages."""
        NotifyingSweep(self.world.bridged_calls).process_due_dialogs()
        self.deliver(self.world.collect_sent_messages())

    def retransmit_byes(self) -> None:
        """Send each BYE again that has no final response."""
        for name, bye in self.byes.items():
            if not any(each.cseq_method == "BYE" and each.status >= 200 for each in self.phones[name].received):
                self.send(self.phones[name], bye)

    def sweep_three_times(self) -> None:
        """Run the sweep, and the phones' retransmissions, once per second for three seconds."""
        for _ in range(3):
            self.retransmit_byes()
            for (phone, *_), answer in [*self.unacknowledged.items()]:
                self.send(phone, answer)
            self.sweep()
            self.advance(1)

    def run_random_event(self) -> str:
        """Perform a random event and return its description."""
        rng = self.rng
        name, event = rng.choice(("carrier", "102", "103")), rng.choice(EVENTS)
        phone, pending = (self.phones[name], [other for other in self.phones if self.pending_methods(other)])
        if event == "a worker dies":
            (self.relays.restart if self.relays else self.world.start_worker)()
            return event
        if event == "time passes":
            self.advance(3)
            self.sweep_three_times()
            return event
        if event == "answers" and pending:
            name, status = rng.choice(pending), rng.choice((180, 200, 200, 488, 491))
            event = f"{self.pending_methods(name)[-1]} {status}"
            sdp = rng.choice((SDP_BY_PARTY[name], SDP_BY_PARTY[name], sdp_with_new_port(name), ""))
            self.respond(name, status, sdp)
            return " ".join([name, event, *PORT.findall(sdp)])
        if not phone.peer or name in self.hung_up:
            return ""
        if event == "hangs up":
            self.hang_up(name)
        elif event == "repeats itself":
            self.send(phone, phone.history[-1])
        elif event == "moves":
            sdp = self.with_version(name, sdp_with_new_port(name))
            self.send(phone, phone.in_dialog("UPDATE", headers=SDP, body=sdp))
        elif event == "transfers":
            refer = phone.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
            self.send(phone, refer)
        elif event == "is ended":
            key, _ = self.world.dialog_table.scan(0, 9)[0][-1]
            self.world.bridged_calls.in_dialog_sender.end_call(
                self.world.bridged_calls.load_dialog(key), EndReason.MI_TERMINATION
            )
        else:
            return ""
        self.advance()
        return f"{name} {event}"

    def settle(self) -> None:
        """Respond to all pending requests and let time pass.

        Each BYE is retransmitted first, because its worker may have crashed.
        """
        self.retransmit_byes()
        for _ in range(5):
            self.respond_to_all()
            self.sweep_three_times()
            self.respond_to_all()
            self.advance(17)
            self.sweep_three_times()

    def assert_nothing_is_left(self) -> None:
        """Assert that the worker holds no transfer state and has logged no error."""
        world = self.world
        legs = world.bridged_calls.legs
        assert world.bridged_calls.transfers == legs.loopback.handlers_by_via_branch == {}
        assert legs.exchanges == legs.invitations == legs.acks == {}
        assert world.transaction_and_timer_counts() == (0, 0, 0)
        assert not [event for event in world.log.events if event[0] == "error"]

    def info_receiver(self, name: str) -> str:
        """Send an INFO from phone `name` and return the name of the phone that receives it."""
        info = self.phones[name].in_dialog("INFO")
        sent = self.world.deliver(info, self.phones[name].at)
        destinations = [datagram.to for datagram in sent if datagram.message.is_request]
        return next((other for other, phone in self.phones.items() if [phone.at] == destinations), "")


class RandomAttendedTransfer(RandomTransfer, AttendedTransfer):
    """A randomised attended transfer."""


def sdp_with_new_port(name: str) -> str:
    """Return the SDP of phone `name` with a changed media port."""
    return SDP_BY_PARTY[name].replace("000 RTP", "002 RTP")
