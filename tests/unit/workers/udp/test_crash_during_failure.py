"""The caller of a failing call gets a final response, before whichever datagram the worker crashes.

The worker is complete, but its clock and its socket are simulated.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count

import pytest

from loadtests.phones.scripted_phone import ScriptedPhone
from proxy.limits import counters as counter_ids
from proxy.shm.worker_table import WorkerCommand
from proxy.sip.address import Address
from proxy.sip.message import parse
from tests.support.workers.udp_worker import Harness
from workers.settings.sections import Config
from workers.udp.loop_io import BatchSocket, Poller
from workers.udp.process import UdpWorker
from workers.udp.request_recovery import RequestRecoveryAfterCrash

POLICY = """
import sipherd

BOB, CAROL = "sip:bob@127.0.0.3", "sip:carol@127.0.0.4"

@sipherd.on_request("INVITE")
async def call(request):
    steps = request.uri.user.split("-")
    for step in steps:
        if step == "hide":
            request.hide_topology(call_id=True)
        elif step == "bob":
            await request.relay(BOB)
        elif step == "carol":
            await request.relay(CAROL)
        elif step == "both":
            await request.relay([sipherd.Target(BOB), sipherd.Target(CAROL)])
        elif step == "timeout":
            await request.relay(BOB, timeout=1)
        elif step == "trunk":
            await request.relay_to("trunk")
        elif step == "sleep":
            await request.sleep(1)
        elif step == "reply":
            request.reply(603)
        elif step == "raise":
            raise ValueError

@sipherd.on_in_dialog
async def in_dialog(request):
    await request.relay()
    await request.sleep(1)
"""
STEP_S = 0.25
RING_S = 1.5
UNUSED_PID = 2**30


class Crash(BaseException):
    """Ends the worker in the middle of a batch, like SIGKILL."""


class Clock(Poller):
    def __init__(self) -> None:
        self.now = time.monotonic()
        self.wall_offset = time.time() - self.now

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return self.now + self.wall_offset

    def wall_ns(self) -> int:
        return int(self.time() * 1e9)

    time_ns = wall_ns


class Callee(ScriptedPhone):
    """Responds provisionally, and later with a failure, which it sends `copies` times at most."""

    def __init__(self, name: str, host: bytes, status: int, copies: int) -> None:
        super().__init__(name, Address.parse(host, 5060))
        self.status, self.copies = status, copies
        self.fails_at = 0.0

    def poll(self, now: float) -> bytes:
        """Return the response that is due, or b"" if there is none."""
        methods = {message.method for message in self.received}
        if "INVITE" not in methods or "ACK" in methods or not self.copies:
            return b""
        if not self.fails_at:
            self.fails_at = now + RING_S
            return self.reply(100 if self.status == 503 else 180, "INVITE")
        if now < self.fails_at and "CANCEL" not in methods:
            return b""
        self.copies -= 1
        return self.reply(487 if "CANCEL" in methods else self.status, "INVITE")


class Network(BatchSocket):
    """The worker's socket, with a caller and two callees behind it."""

    def __init__(self, context, clock: Clock) -> None:
        self.context, self.clock = context, clock
        self.serials = count(UNUSED_PID)
        self.workers: list[UdpWorker] = []  # a killed process runs no cleanup code
        self.sends_until_crash = -1
        self.replace_worker()

    def replace_worker(self) -> None:
        worker = self.worker = UdpWorker(self.context)
        self.workers.append(worker)
        worker.poller.close()  # the clock takes its place
        worker.loop.poller, worker.loop.sockets[:] = self.clock, [self]
        worker.stored_requests.worker_pid = next(self.serials)
        self.recovery = RequestRecoveryAfterCrash(self.context, worker.loop.proxy_core, worker.stored_requests)
        self.recovery.resume_orphaned_requests()

    def send(self, outbox, failed_entries) -> None:
        for data, address, _, _ in outbox:
            self.sends_until_crash -= 1
            if self.sends_until_crash == -1:
                raise Crash
            message = parse(data)
            (phone,) = (each for each in (self.caller, *self.callees) if each.at == address)
            phone.received.append(message)

    def deliver(self, phone: ScriptedPhone, data: bytes) -> None:
        self.worker.loop.ipc_inbox.push(0, phone.at.sockaddr, 0, data)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.clock.now += STEP_S
            for callee in self.callees:
                if response := callee.poll(self.clock.now):
                    self.deliver(callee, response)
            try:
                self.worker.loop.run_iteration()
            except Crash:
                self.replace_worker()

    def dial(self, steps: str, status: int = 486, copies: int = 10) -> None:
        """Start a call whose policy takes `steps`, and run until the callee has responded."""
        self.caller = ScriptedPhone(f"a{next(self.serials)}", Address.parse(b"127.0.0.2", 5060))
        self.callees = [
            Callee("bob", b"127.0.0.3", 503 if "trunk" in steps else status, copies),
            Callee("carol", b"127.0.0.4", status, copies),
        ]
        self.deliver(self.caller, self.caller.request("INVITE", f"sip:{steps}@example.com"))
        self.run(2 * STEP_S)

    def final_statuses(self) -> list[int]:
        return [
            response.status
            for response in self.caller.received
            if response.status >= 200 and response.branch == self.caller.invite.branch
        ]

    def first_status_by_crash_point(self, steps: str, copies: int = 10) -> list[int]:
        """Repeat a call with a crash before each datagram in turn, and lastly without a crash.

        Return the caller's first final status in each call, or 0 if it got none.
        """
        statuses: list[int] = []
        while self.sends_until_crash < 0:
            self.clock.now += 300  # nothing of the previous call is resumed
            self.replace_worker()
            self.dial(steps, copies=copies)
            self.sends_until_crash, deadline = len(statuses), self.clock.now + 10
            while not self.final_statuses() and self.clock.now < deadline:
                self.run(STEP_S)
            statuses.append([*self.final_statuses(), 0][0])
        return statuses


@pytest.fixture
def config(config: Config, tmp_path, is_tracked: bool) -> Config:
    (tmp_path / "policy.py").write_text(POLICY)
    members = {"bob": {"uri": "sip:127.0.0.3"}, "carol": {"uri": "sip:127.0.0.4"}}
    return Config.model_validate(
        {name: getattr(config, name).model_dump() for name in ("node", "location")}
        | {
            "dialog": {"enabled": is_tracked, "capacity": 100},
            "limits": {"transactions": 1_000},
            "workers": {"udp": 1},
            "routing": {"script": tmp_path / "policy.py"},
            "gateways": {"trunk": {"order": "listed", "members": members}},
        }
    )


@pytest.fixture
def network(context, monkeypatch) -> Iterator[Network]:
    clock = Clock()
    monkeypatch.setattr("workers.udp.request_recovery.time", clock)
    with ExitStack() as stack:
        harness = Harness(context, stack)
        harness.command(WorkerCommand.SERVE)
        yield Network(context, clock)
        assert harness.count(counter_ids.INTERNAL_ERRORS) == 0


@pytest.mark.parametrize("is_tracked", [False, True])
@pytest.mark.parametrize("steps", ["bob", "hide-bob", "both", "bob-carol", "trunk", "bob-reply"])
def test_failure_is_not_acknowledged_before_it_has_had_its_effect(network, steps):
    statuses = network.first_status_by_crash_point(steps)
    assert len(statuses) > 2
    assert set(statuses) <= {486, 503, 603}, statuses


@pytest.mark.parametrize("is_tracked", [True])
@pytest.mark.parametrize(
    ("steps", "status"),
    [
        *((steps, 486) for steps in ("bob", "hide-bob", "both", "trunk", "bob-sleep")),
        ("bob-reply", 603),
        ("bob-sleep-reply", 603),
        ("bob-sleep-raise", 500),
        ("timeout", 408),
    ],
)
def test_tracked_call_needs_no_retransmission_by_the_callee(network, steps, status):
    """A callee on TCP or TLS sends its failure only once."""
    assert set(network.first_status_by_crash_point(steps, copies=1)) == {status}


@pytest.mark.parametrize("is_tracked", [False])
@pytest.mark.parametrize(
    "steps", ["bob-sleep", "hide-bob-sleep", "both-sleep-reply", "trunk-sleep", "bob-sleep-carol-sleep"]
)
def test_untracked_call_whose_policy_waits_after_the_failure(network, steps):
    statuses = network.first_status_by_crash_point(steps)
    assert set(statuses) <= {486, 503, 603}, statuses


@pytest.mark.parametrize("is_tracked", [False])
@pytest.mark.parametrize(("status", "expected"), [(486, 486), (302, 500), (407, 500), (503, 500)])
def test_fallback_response_is_sent_once_and_only_after_a_crash(network, status, expected):
    network.dial("bob-sleep-carol", status)
    network.run(RING_S + STEP_S)
    network.recovery.resume_orphaned_requests()  # as after a change of a sharing tag
    network.run(STEP_S)
    assert not network.final_statuses()
    for _ in range(2):
        network.replace_worker()
        network.run(1)
    assert network.final_statuses() == [expected]


@pytest.mark.parametrize("is_tracked", [False])
@pytest.mark.parametrize("steps", ["bob-sleep", "bob-sleep-carol", "bob-sleep-raise"])
def test_fallback_response_is_removed_when_the_policy_has_acted(network, steps):
    network.dial(steps)
    network.run(RING_S + 1.5)
    before = network.final_statuses()
    network.replace_worker()
    network.run(STEP_S)
    assert network.final_statuses() == before


@pytest.mark.parametrize("is_tracked", [False, True])
def test_reinvite_whose_policy_waits_after_the_failure(network):
    network.dial("bob", 200, copies=1)
    network.run(RING_S + STEP_S)
    caller = network.caller
    network.deliver(caller, caller.ack(caller.final_response()))
    network.run(STEP_S)
    network.callees = [Callee("bob", b"127.0.0.3", 488, 1)]
    network.deliver(caller, caller.in_dialog("INVITE"))
    network.run(RING_S + 3 * STEP_S)
    assert not network.final_statuses()
    network.replace_worker()
    network.run(STEP_S)
    assert network.final_statuses() == [488]
