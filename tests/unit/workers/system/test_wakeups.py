"""Tests for waking sleeping processes, and for skipping idle tables."""

from __future__ import annotations

import os

import pytest

from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.inbox import InterProcessQueue
from tests.support.workers.child_fixtures import is_readable
from workers.runtime.child import ChildProcessContext
from workers.runtime.mailbox import IpcMailbox
from workers.runtime.periodic_loop import run_periodic_loop
from workers.system.wakeups import ChangeLogNotifier, EventfdWakeupListener, signal_eventfd, wake_inbox_owners
from workers.timekeeper.sweep_schedule import ExpirySweepSchedule

NOW = 1_700_000_000


def test_each_listener_gets_shared_wakeup_once():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    eventfds = [EventfdWakeupListener(eventfd), EventfdWakeupListener(eventfd)]
    assert not any(is_readable(fd.fileno()) for fd in eventfds)
    signal_eventfd(eventfd)
    for fd in eventfds:
        assert is_readable(fd.fileno())
        fd.clear_wakeup()
        assert not is_readable(fd.fileno())
    signal_eventfd(eventfd)
    assert all(is_readable(fd.fileno()) for fd in eventfds)


def test_signalling_saturated_eventfd_is_harmless():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    os.eventfd_write(eventfd, 2**64 - 2)
    signal_eventfd(eventfd)
    assert os.eventfd_read(eventfd) == 2**64 - 2
    os.close(eventfd)


def test_change_in_any_table_wakes_sleeping_readers():
    ring = ChangeLogRingBuffer.create(None, 64)
    eventfds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(3)]
    readers = ChangeLogNotifier(ring, eventfds)
    assert ring.request_reader_wakeup(1, ring.head_position)
    assert ring.request_reader_wakeup(2, ring.head_position)
    readers.wake_readers()
    assert not is_readable(eventfds[1])
    ring.append_change(6, b"key")
    readers.wake_readers()
    assert [is_readable(eventfd) for eventfd in eventfds] == [False, True, True]
    os.eventfd_read(eventfds[1])
    readers.wake_readers()
    assert not is_readable(eventfds[1])


def test_table_is_skipped_until_it_changes_or_a_record_is_due(context):
    table = context.tables.location
    rest = ExpirySweepSchedule(context, table)
    assert rest.is_sweep_needed(NOW)
    assert not rest.is_sweep_needed(NOW)
    binding = Binding(b"sip:a@192.0.2.1")
    binding.expires_at = NOW + 60
    commit_bindings(table, b"a@x", 0, [binding])
    assert rest.is_sweep_needed(NOW)
    assert not rest.is_sweep_needed(NOW + 59)
    assert rest.is_sweep_needed(NOW + 60)
    assert rest.is_sweep_needed(NOW + 61)


def test_wakeup_causes_one_iteration_which_wakes_change_readers(context):
    def iteration(now: float, wall_ms: int) -> int:
        iterations.append(now)
        if len(iterations) == 1:
            assert ring.request_reader_wakeup(0, ring.head_position)
            ring.append_change(6, b"key"), signal_eventfd(wakeup_fd)
        elif len(iterations) == 3:
            # a pending wakeup does not delay the exit
            signal_eventfd(context.supervisor_liveness_fd), signal_eventfd(wakeup_fd)
        return 20

    iterations, ring = [], context.tables.change_ring
    context.stop_fd, context.supervisor_liveness_fd, wakeup_fd, reader = fds = [os.eventfd(0) for _ in range(4)]
    context.waker_for_table_change_readers.reader_eventfds.append(reader)
    assert run_periodic_loop(context, iteration, wakeup_fd) == 0
    assert (len(iterations), iterations[2] - iterations[1] > 0.015) == (3, True)
    assert (context.is_ready, is_readable(reader)) == (True, True)
    for fd in fds:
        os.close(fd)


@pytest.mark.parametrize("has_complete_feed", [True, False])
def test_sleep_ends_on_wakeup_or_in_time_for_heartbeat(context, has_complete_feed, monkeypatch):
    def iteration(now: float, wall_ms: int) -> int:
        if iterations:
            signal_eventfd(context.stop_fd)
        elif has_complete_feed:
            signal_eventfd(wakeup_fd)
        iterations.append(now)
        return 3_600_000

    iterations = []
    monkeypatch.setattr(ChildProcessContext, "max_idle_between_heartbeats_s", 3_600 if has_complete_feed else 0.03)
    context.stop_fd, context.supervisor_liveness_fd, wakeup_fd = fds = [os.eventfd(0) for _ in range(3)]
    assert (run_periodic_loop(context, iteration, wakeup_fd), len(iterations)) == (0, 2)
    assert has_complete_feed or iterations[1] - iterations[0] > 0.025
    for fd in fds:
        os.close(fd)


def test_an_owner_is_woken_once_for_each_sleep():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    mailbox = IpcMailbox(InterProcessQueue.create(None, 4_096), eventfd)
    other = InterProcessQueue.create(None, 4_096)
    assert (mailbox.prepare_to_sleep(), other.request_wakeup()) == (True, True)
    wake_inbox_owners(sleepers := {1: mailbox.inbox, 2: other}, [-1, eventfd, eventfd])
    assert (os.eventfd_read(eventfd), sleepers) == (2, {})
    wake_inbox_owners({1: mailbox.inbox, 2: other}, [-1, eventfd, eventfd])
    assert (mailbox.prepare_to_sleep(), mailbox.pop_messages(9), mailbox.put(b"x")) == (True, [], True)
    assert not is_readable(eventfd), "reading the mailbox clears the wakeup"
    assert (mailbox.put(b"y"), mailbox.pop_messages(1), mailbox.prepare_to_sleep()) == (True, [b"x"], False)
    os.close(eventfd)
