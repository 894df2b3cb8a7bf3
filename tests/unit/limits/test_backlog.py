"""Overload control on a simulated clock, with senders that retransmit and a queue that can overflow."""

from __future__ import annotations

import heapq
import random
from collections import Counter, deque

import pytest

from proxy.limits.backlog import BacklogMonitor
from proxy.limits.overload import (
    REQUEST_KIND_NEW_INVITE,
    REQUEST_KIND_REGISTER_REFRESH,
    VERDICT_ADMIT,
    VERDICT_REJECT,
    LoadShedder,
    OverloadRules,
)

CAPACITY = 500  # operations per second of CPU time
BATCH = 8
RETRANSMISSION_TIMES = (0.5, 1.5, 3.5, 7.5, 15.5)
CHEAP = 0.02  # the cost of absorbing or shedding a request, in operations
# The cost of each message, and the messages that its forwarding causes.
CALL = {"request": (0.4, ("180", "200")), "180": (0.1, ()), "200": (0.2, ("BYE",)), "BYE": (0.3, ())}
REGISTRATION = {"request": (1.0, ())}  # stateless, so a retransmission costs as much as the original
# The CPU time that the worker gets at once, and its wait for the next turn.
SCHEDULERS = {"alone": (1.0, 0.0), "busy neighbour": (0.02, 0.02), "quota": (0.03, 0.07)}


class Worker:
    def __init__(self, flow, scheduler="alone", queue_limit=10_000):
        self.flow, self.queue_limit = flow, queue_limit
        self.slice_s, self.wait_s = SCHEDULERS[scheduler]
        self.capacity = CAPACITY * self.slice_s / (self.slice_s + self.wait_s)
        self.shedder = LoadShedder(OverloadRules())
        self.monitor = BacklogMonitor(self.shedder, lambda: len(self.queue) / queue_limit)
        self.queue, self.network, self.rng = deque(), [], random.Random(1)
        self.now, self.offered_until, self.used_s, self.is_watching = 1.0, 1.0, 0.0, False
        self.outcomes, self.counts = {}, Counter()

    def offer(self, load, seconds):
        at, self.offered_until = self.offered_until, self.offered_until + seconds
        while (at := at + self.rng.expovariate(load * self.capacity)) < self.offered_until:
            number = self.rng.getrandbits(32)
            self.outcomes[number] = None
            for delay in (0.0, *RETRANSMISSION_TIMES):
                heapq.heappush(self.network, (at + delay, "request", number))

    def run(self, until=float("inf")):
        while self.now < until and (self.network or self.queue):
            while self.network and self.network[0][0] <= self.now:
                _, name, number = message = heapq.heappop(self.network)
                if len(self.queue) >= self.queue_limit:
                    self.counts["lost in calls"] += name != "request"
                elif name != "request" or self.outcomes[number] is None:
                    self.queue.append(message)
            if self.queue:
                self.run_iteration()
            elif self.network:
                self.now = self.network[0][0]
        return Counter(self.outcomes.values())

    def run_iteration(self):
        batch = [self.queue.popleft() for _ in range(min(BATCH, len(self.queue)))]
        delay_s = self.now - batch[0][0] if len(batch) == BATCH else 0.0
        if self.is_watching or delay_s > self.shedder.target_queue_delay_s:
            self.is_watching = self.monitor.observe(delay_s, self.now, int(self.now * 1e9))
        cpu_s = sum(self.handle(*message) for message in batch) / CAPACITY
        turns, self.used_s = divmod(self.used_s + cpu_s, self.slice_s)
        self.now += cpu_s + turns * self.wait_s

    def handle(self, received_at, name, number):
        if name == "request":
            if self.flow is CALL and self.outcomes[number] == "served":
                return CHEAP
            self.shedder.flag_message_if_queued_too_long(int(received_at * 1e9))
            kind = REQUEST_KIND_NEW_INVITE if self.flow is CALL else REQUEST_KIND_REGISTER_REFRESH
            verdict = self.shedder.decide_admission(kind, number) if self.shedder.is_shedding else VERDICT_ADMIT
            outcome = {VERDICT_ADMIT: "served", VERDICT_REJECT: "rejected"}.get(verdict)
            self.outcomes[number] = self.outcomes[number] or outcome
            self.counts["dropped"] += outcome is None
            if verdict != VERDICT_ADMIT:
                return CHEAP
        cost, following = self.flow[name]
        for each in following:
            heapq.heappush(self.network, (self.now + 0.001, each, number))
        return cost


flows = pytest.mark.parametrize("flow", [CALL, REGISTRATION], ids=["calls", "registrations"])
schedulers = pytest.mark.parametrize("scheduler", SCHEDULERS)
queue_limits = pytest.mark.parametrize("queue_limit", [200, 10_000])


@flows
@schedulers
@queue_limits
@pytest.mark.parametrize("pause_s", [0.3, 1.2, 2.0])
def test_pause_at_half_capacity_fails_nothing(flow, scheduler, queue_limit, pause_s):
    worker = Worker(flow, scheduler, queue_limit)
    worker.offer(0.5, 12)
    worker.run(until=2)
    worker.now += pause_s
    assert worker.run().keys() == {"served"}
    assert not worker.counts["lost in calls"]


@flows
@pytest.mark.parametrize("wait_s", [0.1, 0.15, 0.3, 1.0])
@pytest.mark.parametrize("starved_s", [2, 5])
def test_seconds_of_starvation_fail_nothing(flow, wait_s, starved_s):
    worker = Worker(flow)
    worker.offer(0.3, 12)
    worker.slice_s, worker.wait_s = 0.01, wait_s
    worker.run(until=worker.now + starved_s)
    worker.wait_s = 0.0
    assert worker.run().keys() == {"served"}


@flows
@schedulers
def test_load_just_below_capacity_is_served_without_drops(flow, scheduler):
    worker = Worker(flow, scheduler)
    worker.offer(0.9, 10)
    assert (worker.run().keys(), worker.counts["dropped"]) == ({"served"}, 0)


@flows
def test_backlog_of_a_lightly_loaded_worker_needs_no_retransmission(flow):
    worker = Worker(flow)
    worker.offer(0.1, 3)
    worker.now += 1.2
    assert (worker.run().keys(), worker.counts["dropped"]) == ({"served"}, 0)


@flows
@pytest.mark.parametrize("burst_s", [0.01, 0.2, 0.5])
def test_burst_of_a_second_of_work_fails_nothing(flow, burst_s):
    worker = Worker(flow)
    worker.offer(1 / burst_s, burst_s)
    worker.offer(0.3, 5)
    assert worker.run().keys() == {"served"}


@pytest.mark.slow
@flows
@schedulers
@queue_limits
@pytest.mark.parametrize("load", [2, 5])
def test_sustained_overload_is_rejected_and_then_ends(flow, scheduler, queue_limit, load):
    worker = Worker(flow, scheduler, queue_limit)
    worker.offer(load, 6)
    worker.offer(0.3, 6)
    assert worker.run(until=4)["rejected"]
    assert worker.run(until=7)["served"] > 0.8 * 6 * worker.capacity
    assert worker.run(until=11)["rejected"] == worker.run()["rejected"]
    assert not worker.shedder.is_shedding


@pytest.mark.parametrize(("lull_s", "rejects_at_once"), [(5, True), (12, False)])
def test_overload_resumes_quickly_after_a_short_lull(lull_s, rejects_at_once):
    worker = Worker(CALL)
    worker.offer(2, 3)
    worker.offer(0.1, lull_s)
    before = worker.run(until=worker.offered_until - 0.5)["rejected"]
    worker.offer(5, 2)
    assert (worker.run(until=worker.offered_until - 1)["rejected"] > before) == rejects_at_once


def test_endless_pauses_count_as_overload():
    shedder = LoadShedder(OverloadRules())
    monitor = BacklogMonitor(shedder, lambda: 0.0)
    for second in range(1, 13):
        monitor.observe(1.0, second, second * 10**9)
    assert shedder.shed_fraction > 0
