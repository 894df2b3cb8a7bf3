"""Who sleeps until there is news, and what wakes them.

Readers of the change ring are woken by whoever has noted something there. For all else there is one
bell: who has news that no ring tells rings it, and every process that sleeps for long looks around.
"""

from __future__ import annotations

import os
import select

from proxy.shm.changes import ChangeRing
from proxy.shm.inbox import Inbox


class Readers:
    """Who follows the change ring, and the descriptors that wake them."""

    def __init__(self, changes: ChangeRing, eventfds: list[int]) -> None:
        self.changes = changes
        self.eventfds = eventfds
        self.told = 0  # up to this note of ours

    def wake(self) -> None:
        """Wake those who have asked for it, if this process has noted anything since."""
        if self.changes.noted == self.told:
            return
        self.told = self.changes.noted
        for reader in range(len(self.eventfds)):
            if self.changes.sleeps(reader):
                add_to(self.eventfds[reader])


class Bell:
    """One process's ear for an eventfd that all share: readable once, whenever that is written to.

    Nobody reads the eventfd itself, so that each hears it.
    """

    def __init__(self, *eventfds: int) -> None:
        self._poll = select.epoll()
        for fd in eventfds:
            self._poll.register(fd, select.EPOLLIN | select.EPOLLET)

    def fileno(self) -> int:
        """What to wait for."""
        return self._poll.fileno()

    def hear(self) -> None:
        """Be silent until it is rung again."""
        self._poll.poll(0)


def wake_owners(sleepers: dict[int, Inbox], eventfds: list[int]) -> None:
    """Wake those, by their places, who were asleep when something was put into their inbox."""
    for place, inbox in sleepers.items():
        sleep = inbox.sleep()
        if sleep:
            add_to(eventfds[place])
            inbox.woken(sleep)
    sleepers.clear()


def add_to(eventfd: int) -> None:
    """Wake whoever waits for this descriptor."""
    try:  # noqa: SIM105 - a context manager costs as much as the rest of a turn
        os.eventfd_write(eventfd, 1)
    except BlockingIOError:
        pass  # its count is at the maximum: it has been told often enough
