"""Tests for the choice of a worker's scheduling policy."""

from __future__ import annotations

import os

from proxy.limits import counters as counter_ids
from proxy.shm.process_table import ProcessTable
from workers.udp.process import tune_process_for_throughput
from workers.udp.scheduling import CpuSchedulerTuner


def test_worker_uses_sched_batch_only_while_its_batches_are_large():
    counters = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0)
    counters.add(counter_ids.RECEIVED_DATAGRAMS, 1_000)  # by the worker that this one replaces
    switch, is_batch = CpuSchedulerTuner(counters, tune_process_for_throughput), []
    for received, handed_in, iterations in (
        (60, 0, 10),
        (51, 10, 10),
        (51, 0, 10),
        (50, 0, 10),
        (0, 640, 10),
        (0, 0, 0),
    ):
        counters.add(counter_ids.RECEIVED_DATAGRAMS, received)
        counters.add(counter_ids.DATAGRAMS_FROM_OTHER_WORKERS, handed_in)
        counters.add(counter_ids.EVENT_LOOP_ITERATIONS, iterations)
        switch.adapt_to_load()
        is_batch.append(os.sched_getscheduler(0) == os.SCHED_BATCH)
    assert is_batch == [False, True, True, False, True, False]


def test_responses_to_nat_keepalives_are_not_high_load():
    counters, switches = ProcessTable.create(None, 1, counter_ids.COUNTER_COUNT).counters(0), []
    tuner = CpuSchedulerTuner(counters, switches.append)
    for pings, received, expected in ((700, 300, []), (0, 400, []), (0, 400, [True])):
        counters.add(counter_ids.NAT_PINGS, pings)
        counters.add(counter_ids.RECEIVED_DATAGRAMS, received)
        counters.add(counter_ids.EVENT_LOOP_ITERATIONS, 10)
        tuner.adapt_to_load()
        assert switches == expected
