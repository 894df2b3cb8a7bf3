"""Every text scenario produces the output in its file and the counts in `format_statistics`.

--rewrite updates both. Workers run without garbage collection, so an ended call must leave no
reference cycles.
"""

from __future__ import annotations

import gc
import random
from pathlib import Path

import pytest

from proxy.features.b2bua.attended_transfer import Consultation
from proxy.features.b2bua.transfer import Transfer
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.limits.counters import SHM_COLUMN_BY_COUNTER_NAME
from sipherd.testing.policy_kit import PolicyKit
from tests.support.calls.flow import Flow, play
from tests.support.calls.reference_cycles import leaked_cycle_types
from tests.support.calls.world import World
from tests.support.policy_text import EVERY_REQUEST
from tests.support.recorded import recorded_row
from workers.udp.counter_publisher import TRANSACTION_COUNTERS

FILES = sorted(Path(__file__).parent.glob("*.txt"))
STATISTICS = Path(__file__).parent / "statistics"


@pytest.fixture(autouse=True)
def _disable_gc():  # type: ignore[no-untyped-def]
    gc.collect()
    gc.freeze()  # skip existing objects, so that collections are fast
    gc.disable()
    yield
    gc.enable()


def format_statistics(world: World) -> str:
    """Format all non-zero statistics, including the last worker's transaction counts."""
    layer_stats, index_by_counter = (
        world.layer.get_stats(),
        {counter: index for index, counter in TRANSACTION_COUNTERS},
    )
    counts = (
        (name, layer_stats[index_by_counter[counter]] if counter in index_by_counter else world.count(name))
        for name, counter in SHM_COLUMN_BY_COUNTER_NAME.items()
    )
    return ", ".join(f"{name} {count}" for name, count in counts if count)


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario_matches_recorded_output(path, tmp_path, request):
    flow = Flow(tmp_path)
    text = play(path, flow)
    flow.world.wait(400)  # longer than timer C plus the timeout after its CANCEL
    counts = format_statistics(flow.world)
    if request.config.getoption("--rewrite"):
        path.write_text(text)
    assert text == path.read_text()
    assert counts == recorded_row(request, STATISTICS, path.stem, counts)
    assert flow.world.transaction_and_timer_counts() == (0, 0, 0)
    if not path.stem.startswith(("policy_raises", "policy_waits")):
        assert not [event for event in flow.world.log.events if event[0] == "error"]
    if flow.world.worker.features.get(CallTracker) is not None:
        assert (
            not flow.world.bridged_calls.legs.exchanges
            | flow.world.bridged_calls.uas_for_call_parking.unacked_2xx_responses
        )
    flow.world.layer.outbox.clear()
    assert leaked_cycle_types() == []


class RandomCaller:
    """Makes random calls of every kind, with loss, retransmissions and reordering."""

    def __init__(self, flow: Flow, seed: int) -> None:
        self.flow = flow
        self.random = random.Random(seed)

    def run_command(self, *arguments: str, **options: str) -> None:
        """Run one scenario command, skipping it if it does not apply in the current state."""
        try:
            self.flow.verbs[arguments[0]](*arguments[1:], **options)
        except LookupError:
            return
        if self.random.random() < 0.2:
            self.flow.retransmit(arguments[1])
        if self.random.random() < 0.1:
            self.flow.wait(str(self.random.choice((0.5, 2, 33))))

    def call(self) -> None:
        """Send one request and a random sequence of responses and follow-ups."""
        rng = self.random
        method = rng.choice(("INVITE", "INVITE", "INVITE", "MESSAGE", "OPTIONS"))
        user = rng.choice(("bob", "dave", "nobody"))
        uri = rng.choice((f"sip:{user}@example.com", "sip:x@gw.example.net", "sip:x@no.example"))
        for phone in self.flow.phones.values():
            phone.call_id = ""
        self.run_command("request", "alice", method, uri)
        phones = rng.sample(("bob", "bob2", "bob3", "dave", "gw1", "gw2"), 6)
        for phone in phones:
            for status in rng.sample(("100", "180", "200", "302", "401", "486", "503", "603"), 2):
                self.run_command("reply", phone, status, method)
        if rng.random() < 0.4 and self.flow.phones["alice"].invite is not None:
            self.run_command("cancel", "alice")
            for phone in phones:
                self.run_command("reply", phone, "200", "CANCEL")
                self.run_command("reply", phone, "487")
        if rng.random() < 0.1:
            self.flow.crash()
        if method == "INVITE":
            self.run_command("ack", "alice")
        if rng.random() < 0.5 and self.flow.phones["alice"].call_id:
            self.run_command("bye", "alice")
            self.run_command("reply", phones[0], "200", "BYE")
        for phone in self.flow.phones.values():
            phone.received.clear()
            phone.history.clear()


@pytest.mark.parametrize(
    "policy", ["", "voicemail", "replace_failure", "retry_after_486", "record_all", "short_timeouts"]
)
def test_random_calls_leak_nothing(policy, tmp_path):
    flow = Flow(tmp_path)
    options = {"policy": policy} if policy else {}
    flow.make_world(names="gw.example.net:192.0.2.11:5060+192.0.2.12:5060", **options)
    for number, name in enumerate(("alice", "bob", "bob2", "bob3", "dave")):
        user = name.rstrip("23")
        flow.registered(name, f"192.0.2.{number + 1}:5060", user=user, q=f"0.{9 - number // 2}")
    flow.phone("gw1", "192.0.2.11:5060")
    flow.phone("gw2", "192.0.2.12:5060")
    caller = RandomCaller(flow, seed=len(policy))
    for _ in range(100):
        caller.call()
    flow.wait("400")
    assert flow.world.transaction_and_timer_counts() == (0, 0, 0)
    assert flow.world.layer.outbox == []
    assert not [event for event in flow.world.log.events if event[0] == "error"]
    assert leaked_cycle_types() == []


def test_leak_check_detects_a_cycle(tmp_path):
    world = World(tmp_path)
    world.worker.next_hop_resolver = world.worker  # create a reference cycle
    del world
    assert "proxy.core.context.WorkerContext" in leaked_cycle_types()


def test_on_reply_handler_leaks_nothing(tmp_path):
    script = tmp_path / "routing.py"
    script.write_text(
        f"{EVERY_REQUEST}"
        "    request.values['self'] = 1\n"
        "    await request.relay(request.lookup(), timeout=30)\n\n"
        "@sipherd.on_reply\ndef on_reply(request, reply):\n"
        "    reply.headers.add('X-Seen', str(request.values['self']))\n"
    )
    kit = PolicyKit(script)
    for status in (200, 486, 503, 180):
        kit.register("sip:bob@example.com", "sip:bob@192.0.2.2:5060")
        _, invite = kit.request("INVITE", "sip:bob@example.com")
        kit.answer(invite, 180)
        kit.answer(invite, status)
        kit.answer(invite, status)
        kit.advance(400)
    assert kit.world.transaction_and_timer_counts() == (0, 0, 0)
    assert kit.log == []
    assert leaked_cycle_types() == []


def test_retrieval_is_not_undone_by_a_worker_that_has_read_its_state_before_the_bridging(tmp_path, monkeypatch):
    """The retrieving call's worker can be preempted between reading its own record and that of the parked call."""
    consultations, resume, close = [], Consultation.resume, Transfer.close

    def close_and_resume_late(transfer, *reason):
        close(transfer, *reason)
        for consultation in consultations:
            resume(consultation)

    monkeypatch.setattr(Consultation, "resume", lambda self: consultations.append(self) or resume(self))
    monkeypatch.setattr(Transfer, "close", close_and_resume_late)
    path = Path(__file__).with_name("parked_by_blind_transfer.txt")
    assert play(path, Flow(tmp_path)) == path.read_text()
    assert consultations
