"""The history explains six different kinds of failure under the shipped policies."""

from __future__ import annotations

from proxy.dialog.billing.ended_call import build_call_history_entry
from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.registrar.expire import expire_bindings, expiry_cutoffs_without_cluster
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.history import CallAndRegistrationHistory
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.transcript import EXAMPLES
from workers.control.commands.history import describe_history_event
from workers.timekeeper.history import build_events_for_expired_bindings

ALICE, BOB = "sip:alice@example.com", "sip:bob@example.com"
CARRIERS = {"carriers": {"members": {"south": {"uri": "sip:192.0.2.51"}}}}
KEY = b"bob@example.com"


def kit_of(script: str, **more: object) -> PolicyKit:
    return PolicyKit(EXAMPLES / f"{script}.py", **{"profiles": [], **more})


def history_texts(kit: PolicyKit, subject: bytes) -> list[str]:
    """Return the history texts about a user, newest first."""
    history = CallAndRegistrationHistory.create(None, MIN_FILE_BYTES)
    for event in kit.world.log.history_events:
        history.add(event)
    for key, payload in kit.world.worker.dialog_tracker.store.table.scan(0, 100)[0]:
        history.add(build_call_history_entry(decode_dialog_record(key, payload)))
    return [describe_history_event(history, event, subject) for event in history.search(subject, 9)]


def wrong_password() -> str:
    kit = kit_of("two_carriers", users={"bob": "new"}, gateways=CARRIERS)
    contact = {"Contact": "<sip:bob@192.0.2.2>"}
    for _ in range(3):
        kit.request("REGISTER", "sip:example.com", caller=BOB, to=BOB, headers=contact, password="old")
    (explanation,) = history_texts(kit, KEY)
    assert ", 3 times since" in explanation
    return explanation


def registration_expired() -> str:
    kit = kit_of("two_carriers", users={"bob": "new", "alice": "pw"}, gateways=CARRIERS)
    contact = {"Contact": "<sip:bob@192.168.1.2>;expires=60", "User-Agent": "Snom"}
    register = ("REGISTER", "sip:example.com")
    kit.request(*register, caller=BOB, to=BOB, headers=contact, password="new", source="203.0.113.8:9")
    kit.advance(90)
    world = kit.world
    world.log.history_events += build_events_for_expired_bindings(
        KEY, world.location.read(KEY), expiry_cutoffs_without_cluster(1, world.worker.wall)
    )
    assert expire_bindings(world.location, KEY, expiry_cutoffs_without_cluster(1, world.worker.wall)) == 1
    kit.request("INVITE", BOB, password="pw")
    call, ran_out, registered = history_texts(kit, KEY)
    assert ran_out == "registration expired, last at 203.0.113.8:9 (Snom)"
    assert registered == "registered from 203.0.113.8:9 (Snom)"
    return call


def carrier_rejects() -> str:
    kit = kit_of("two_carriers", users={"alice": "pw"}, gateways=CARRIERS)
    invite = kit.request("INVITE", "sip:4911555@example.com", password="pw")[-1]
    kit.answer(invite, 403, "Destination not allowed")
    return history_texts(kit, b"alice")[0]


def callee_is_busy() -> str:
    kit = kit_of("two_carriers", users={"alice": "pw"}, gateways=CARRIERS)
    kit.register(BOB, "sip:bob@192.0.2.2:5060")
    kit.answer(kit.request("INVITE", BOB, password="pw")[-1], 486, "Busy Here")
    return history_texts(kit, b"alice")[0]


def over_the_limit() -> str:
    kit = kit_of("trunking", users={}, profiles=["trunk"], gateways=CARRIERS)
    kit.add_trunk("alice@example.com", addresses=["192.0.2.1"])
    kit.users.settings["alice@example.com"] = {"channels": 1}
    for _ in range(2):
        kit.request("INVITE", "sip:+4940123456@example.com")
    return history_texts(kit, b"alice")[0]


def unknown_callee() -> str:
    kit = kit_of("two_carriers", users={"alice": "pw"}, gateways=CARRIERS)
    kit.request("INVITE", "sip:nobody@example.com", password="pw")
    return history_texts(kit, b"nobody")[0]


def test_six_failures_have_six_distinct_explanations():
    explanations = {
        "rejected locally: wrong password": wrong_password(),
        "no phone is registered since": registration_expired(),
        'rejected by gateway south: 403 "Destination not allowed"': carrier_rejects(),
        'the callee responded 486 "Busy Here"': callee_is_busy(),
        'the limit "trunk" was reached': over_the_limit(),
        "no phone is registered, and none was recently": unknown_callee(),
    }
    for expected, explanation in explanations.items():
        assert expected in explanation
    assert len(set(explanations.values())) == 6
