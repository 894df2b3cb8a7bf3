"""Call and subscription steps for BLF tests."""

from __future__ import annotations

from sipherd.testing.policy_kit import credentials


def ring(harness, caller, callee, seconds=1.0):
    caller, callee = harness.phones[caller], harness.phones[callee]
    harness.send(caller, caller.request("INVITE", f"sip:{callee.name}@example.com"))
    harness.send(callee, callee.reply(180, "INVITE"))
    harness.advance(seconds)


def answer(harness, caller, callee):
    caller, callee = harness.phones[caller], harness.phones[callee]
    harness.send(callee, callee.reply(200, "INVITE"))
    harness.send(caller, caller.ack(caller.final_response()))
    harness.advance(1)


def subscribe_with_password(harness, user, watcher="101"):
    uri = f"sip:{user}@example.com"
    challenge = harness.subscribe(watcher, user)
    assert challenge.status == 407
    line = credentials(challenge, "SUBSCRIBE", uri, watcher, "secret")
    return harness.subscribe(watcher, user, headers=line).status
