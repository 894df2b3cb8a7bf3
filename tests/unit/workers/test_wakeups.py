"""What ends a long sleep, and when there is no need to look."""

from __future__ import annotations

import os

import pytest

from proxy.registrar.binding import Binding
from proxy.registrar.commit import commit_bindings
from proxy.shm.changes import ChangeRing
from proxy.shm.inbox import Inbox
from tests.unit.workers.conftest import is_readable
from workers.runtime.child import Child
from workers.runtime.mailbox import Mailbox
from workers.runtime.periodic_loop import take_turns
from workers.system.wakeups import Bell, Readers, add_to, wake_owners
from workers.timekeeper.sweep_schedule import Rest

NOW = 1_700_000_000


def test_everybody_hears_the_bell_once():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    bells = [Bell(eventfd), Bell(eventfd)]
    assert not any(is_readable(bell.fileno()) for bell in bells)
    add_to(eventfd)
    for bell in bells:
        assert is_readable(bell.fileno())
        bell.hear()
        assert not is_readable(bell.fileno())
    add_to(eventfd)
    assert all(is_readable(bell.fileno()) for bell in bells)


def test_a_bell_that_counts_no_further_is_rung_without_a_mistake():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    os.eventfd_write(eventfd, 2**64 - 2)
    add_to(eventfd)
    assert os.eventfd_read(eventfd) == 2**64 - 2
    os.close(eventfd)


def test_a_note_of_any_table_wakes_readers_that_sleep():
    ring = ChangeRing.create(None, 64)
    eventfds = [os.eventfd(0, os.EFD_NONBLOCK) for _ in range(3)]
    readers = Readers(ring, eventfds)
    assert ring.announce_sleep(1, ring.head)
    assert ring.announce_sleep(2, ring.head)
    readers.wake()
    assert not is_readable(eventfds[1])
    ring.note(6, b"key")
    readers.wake()
    assert [is_readable(each) for each in eventfds] == [False, True, True]
    os.eventfd_read(eventfds[1])
    readers.wake()
    assert not is_readable(eventfds[1])


def test_a_table_rests_until_it_changes_or_something_is_due(child):
    table = child.tables.location
    rest = Rest(child, table)
    assert rest.is_over(NOW)
    assert not rest.is_over(NOW)
    binding = Binding(b"sip:a@192.0.2.1")
    binding.expires = NOW + 60
    commit_bindings(table, b"a@x", 0, [binding])
    assert rest.is_over(NOW)
    assert not rest.is_over(NOW + 59)
    assert rest.is_over(NOW + 60)
    assert rest.is_over(NOW + 61)


def test_a_turn_comes_for_news_once_and_wakes_who_follows_its_changes(child):
    def turn(now: float, wall_ms: int) -> int:
        turns.append(now)
        if len(turns) == 1:
            assert ring.announce_sleep(0, ring.head)
            ring.note(6, b"key"), add_to(news)
        elif len(turns) == 3:
            add_to(child.parent_fd), add_to(news)  # which does not keep it
        return 20

    turns, ring = [], child.tables.changes
    child.stop_fd, child.parent_fd, news, reader = fds = [os.eventfd(0) for _ in range(4)]
    child.readers.eventfds.append(reader)
    assert take_turns(child, turn, news) == 0
    assert (len(turns), turns[2] - turns[1] > 0.015) == (3, True)
    assert (child.up, is_readable(reader)) == (True, True)
    for fd in fds:
        os.close(fd)


@pytest.mark.parametrize("has_news", [True, False])
def test_a_sleep_ends_by_news_or_in_time_for_a_sign_of_life(child, has_news, monkeypatch):
    def turn(now: float, wall_ms: int) -> int:
        if turns:
            add_to(child.stop_fd)
        elif has_news:
            add_to(news)
        turns.append(now)
        return 3_600_000

    turns = []
    monkeypatch.setattr(Child, "rest_s", 3_600 if has_news else 0.03)
    child.stop_fd, child.parent_fd, news = fds = [os.eventfd(0) for _ in range(3)]
    assert (take_turns(child, turn, news), len(turns)) == (0, 2)
    assert has_news or turns[1] - turns[0] > 0.025
    for fd in fds:
        os.close(fd)


def test_an_owner_is_woken_once_for_each_sleep():
    eventfd = os.eventfd(0, os.EFD_NONBLOCK)
    mailbox = Mailbox(Inbox.create(None, 4_096), eventfd)
    other = Inbox.create(None, 4_096)
    assert (mailbox.may_sleep(), other.announce_sleep()) == (True, True)
    wake_owners(sleepers := {1: mailbox.inbox, 2: other}, [-1, eventfd, eventfd])
    assert (os.eventfd_read(eventfd), sleepers) == (2, {})
    wake_owners({1: mailbox.inbox, 2: other}, [-1, eventfd, eventfd])
    assert (mailbox.may_sleep(), mailbox.take(9), mailbox.put(b"x")) == (True, [], True)
    assert not is_readable(eventfd), "who takes is awake"
    assert (mailbox.put(b"y"), mailbox.take(1), mailbox.may_sleep()) == (True, [b"x"], False)
    os.close(eventfd)
