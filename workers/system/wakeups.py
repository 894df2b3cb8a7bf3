"""Wakes this server's processes when they are blocked waiting for work, by writing to eventfds.

A process that writes to the change ring (the shared log of table writes) wakes the ring's readers.
Other notifications use one shared eventfd, which wakes all processes that sleep for long periods.
"""

from __future__ import annotations

import os
import select

from proxy.shm.changes import ChangeLogRingBuffer
from proxy.shm.inbox import InterProcessQueue


class ChangeLogNotifier:
    """Wakes the processes that follow the change ring, the shared log of table writes.

    Each of these readers sleeps on an eventfd of its own.
    """

    def __init__(self, change_ring: ChangeLogRingBuffer, reader_eventfds: list[int]) -> None:
        self.change_ring = change_ring
        self.reader_eventfds = reader_eventfds
        self.write_position_at_last_wakeup = 0  # change ring position at the last wake-up

    def wake_readers(self) -> None:
        """Wake the processes that are waiting for new entries in the shared log of table writes (the change ring).

        Do nothing unless this process has written to the ring since the previous wake-up.
        """
        if self.change_ring.last_appended_position == self.write_position_at_last_wakeup:
            return
        self.write_position_at_last_wakeup = self.change_ring.last_appended_position
        for reader in range(len(self.reader_eventfds)):
            if self.change_ring.is_reader_sleeping(reader):
                signal_eventfd(self.reader_eventfds[reader])


class EventfdWakeupListener:
    """Lets a process wait for wake-ups on eventfds that several processes share.

    Its descriptor becomes readable once per write to any of the eventfds (edge-triggered epoll).
    The eventfds themselves are never read, so every process sees each write.
    """

    def __init__(self, *eventfds: int) -> None:
        self._poll = select.epoll()
        for fd in eventfds:
            self._poll.register(fd, select.EPOLLIN | select.EPOLLET)

    def fileno(self) -> int:
        """Return the descriptor to poll for wake-ups."""
        return self._poll.fileno()

    def clear_wakeup(self) -> None:
        """Acknowledge a wake-up, so that this listener's descriptor is not readable again until the next one."""
        self._poll.poll(0)


def wake_process_reading_inbox(inbox: InterProcessQueue, eventfd: int) -> None:
    """Wake the process that reads an inbox, if it is asleep; call this after `InterProcessQueue.push`.

    The process is woken once, however many messages arrive before it runs.
    """
    request_id = inbox.pending_wakeup_id()
    if request_id:
        signal_eventfd(eventfd)
        inbox.mark_reader_as_woken(request_id)


def wake_inbox_owners(inboxes: dict[int, InterProcessQueue], eventfds: list[int]) -> None:
    """Wake the processes to which a batch of messages has been pushed.

    `inboxes` maps the index of each such process to its inbox, and is cleared afterwards.
    """
    for index, inbox in inboxes.items():
        wake_process_reading_inbox(inbox, eventfds[index])
    inboxes.clear()


def signal_eventfd(eventfd: int) -> None:
    """Signal an eventfd to wake the process that waits on it."""
    try:  # noqa: SIM105 - a context manager costs as much as the rest of an iteration
        os.eventfd_write(eventfd, 1)
    except BlockingIOError:
        pass  # the counter is at its maximum, so a wake-up is already pending
