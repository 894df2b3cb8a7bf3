"""Randomised office simulation: every BLF key always shows the state of its phone."""

from __future__ import annotations

import random

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.sip.message import Message
from tests.support.features.blf_harness import DeskPhone, Harness

NAMES = ("yealink", "snom", "polycom", "grandstream", "cisco")


class Line(ScriptedPhone):
    """One line of a phone, which sees only the messages of its own call."""

    def __init__(self, phone: DeskPhone, call: bytes = b"") -> None:
        super().__init__(phone.name, phone.at)
        self.phone, self.call, self.received = phone, call, phone.received

    def next_serial(self) -> int:
        return self.phone.next_serial()

    def of_call(self) -> list[Message]:
        return [message for message in reversed(self.received) if message.call_id == self.call]

    def last(self, method: str) -> Message:
        return next(message for message in self.of_call() if message.is_request and message.method == method)

    def final_response(self, tag: str = "") -> Message:
        return next(
            message
            for message in self.of_call()
            if message.status >= 200 and message.cseq_method == "INVITE" and tag in message.to_tag.decode()
        )


class RandomCall:
    """A call between two phones, which starts in the ringing state."""

    def __init__(self, harness: Harness, caller: str, callee: str) -> None:
        self.harness, self.names = harness, (caller, callee)
        self.caller = Line(harness.phones[caller])
        invite = self.caller.request("INVITE", f"sip:{callee}@example.com")
        assert self.caller.invite is not None
        self.caller.call = self.caller.invite.call_id
        self.callee = Line(harness.phones[callee], self.caller.call)
        self.send(self.caller, invite)
        self.send(self.callee, self.callee.reply(180, "INVITE"))
        self.rings = True

    def send(self, line: Line, data: bytes) -> None:
        self.harness.send(line.phone, data)

    def sides(self, rng: random.Random) -> list[Line]:
        return rng.sample([self.caller, self.callee], 2)

    # -- User actions; each returns True if the call is over --

    def answer(self, rng: random.Random) -> bool:
        self.send(self.callee, self.callee.reply(200, "INVITE"))
        self.send(self.caller, self.caller.ack(self.caller.final_response()))
        self.rings = False
        return False

    def decline(self, rng: random.Random) -> bool:
        self.send(self.callee, self.callee.reply(486, "INVITE"))
        self.send(self.caller, self.caller.ack(self.caller.final_response()))
        return True

    def cancel(self, rng: random.Random) -> bool:
        self.send(self.caller, self.caller.cancel())
        self.send(self.callee, self.callee.reply(200, "CANCEL"))
        self.send(self.callee, self.callee.reply(487, "INVITE"))
        return True

    def hold(self, rng: random.Random) -> bool:
        line, other = self.sides(rng)
        self.send(line, line.in_dialog("INVITE"))
        self.send(other, other.reply(200, "INVITE"))
        self.send(line, line.ack(line.final_response()))
        return False

    def hang_up(self, rng: random.Random) -> bool:
        line, other = self.sides(rng)
        self.send(line, line.in_dialog("BYE"))
        self.send(other, other.reply(200, "BYE"))
        return True

    def refer(self, rng: random.Random, to: str) -> str:
        """Send a REFER and a BYE from one party; return the name of the transferee."""
        line, other = self.sides(rng)
        self.send(line, line.in_dialog("REFER", headers=f"Refer-To: <sip:{to}@example.com>"))
        self.send(other, other.reply(202, "REFER"))
        self.send(line, line.in_dialog("BYE"))
        self.send(other, other.reply(200, "BYE"))
        return other.name


def expected_states(calls: list[RandomCall]) -> dict[str, str]:
    """Return the expected BLF states: ringing takes precedence, and a caller is busy."""
    blf_states = dict.fromkeys(NAMES, "terminated")
    for call in sorted(calls, key=lambda call: call.rings):
        caller, callee = call.names
        if blf_states[caller] != "early":
            blf_states[caller] = "confirmed"
        blf_states[callee] = "early" if call.rings else "confirmed"
    return blf_states


@pytest.mark.parametrize("seed", range(3))
def test_blf_always_matches_call_state(tmp_path, seed):
    rng, harness, calls = random.Random(seed), Harness(tmp_path, *NAMES), []
    harness.world.worker.features[CallTracker].forks.stores_sdp = False  # so that REFER is relayed
    for watcher in NAMES:
        for user in NAMES:
            assert watcher == user or harness.subscribe(watcher, user).status == 200
    harness.advance(1)
    for _ in range(40):
        is_late = harness.phones["cisco"].status == 0
        # it leaves some NOTIFYs without a response
        harness.phones["cisco"].status = rng.choice([200, 200, 0])
        free = [name for name in NAMES if sum(name in call.names for call in calls) < 2]
        if len(free) > 1 and (not calls or rng.random() < 0.4):
            calls.append(RandomCall(harness, *rng.sample(free, 2)))
        else:
            call = calls.pop(rng.randrange(len(calls)))
            if call.rings:
                is_over = rng.choice([call.answer, call.answer, call.decline, call.cancel])
            else:
                is_over = rng.choice([call.hold, call.hang_up, call.hang_up])
            others = [name for name in free if name not in call.names]
            if not call.rings and others and rng.random() < 0.3:
                to = rng.choice(others)
                calls.append(RandomCall(harness, call.refer(rng, to), to))
            elif not is_over(rng):
                calls.append(call)
        harness.advance(5 if is_late else 1.1)
        for name, phone in harness.phones.items():
            if phone.status == 0:  # it gets the remaining updates once it responds
                continue
            expected = expected_states(calls)
            del expected[name]
            assert phone.blf_states == expected, [(call.names, call.rings) for call in calls]
