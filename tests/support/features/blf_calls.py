"""Call and subscription steps for BLF tests."""

from __future__ import annotations

from workers.testing.policy_kit import credentials


def ring(office, caller, callee, seconds=1.0):
    caller, callee = office.phones[caller], office.phones[callee]
    office.send(caller, caller.request("INVITE", f"sip:{callee.name}@example.com"))
    office.send(callee, callee.reply(180, "INVITE"))
    office.turn(seconds)


def answer(office, caller, callee):
    caller, callee = office.phones[caller], office.phones[callee]
    office.send(callee, callee.reply(200, "INVITE"))
    office.send(caller, caller.ack(caller.final_response()))
    office.turn(1)


def subscribe_with_password(office, user, watcher="101"):
    uri = f"sip:{user}@example.com"
    challenge = office.subscribe(watcher, user)
    assert challenge.status == 407
    line = credentials(challenge, "SUBSCRIBE", uri, watcher, "secret")
    return office.subscribe(watcher, user, headers=line).status
