"""A shared-memory message ring with many senders and one reader, woken by an eventfd."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.shm.arena import Arena
from proxy.shm.inbox import InterProcessQueue
from workers.system.wakeups import wake_process_reading_inbox


def enqueue_message_and_wake_reader(inbox: InterProcessQueue, eventfd: int, message: bytes) -> bool:
    """Append a message to a shared-memory queue, and wake the queue's reader through `eventfd`.

    Return False if the queue is full.
    """
    if not inbox.push(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, message):
        return False
    wake_process_reading_inbox(inbox, eventfd)
    return True


@dataclass(frozen=True, slots=True)
class IpcMailbox:
    """A message queue between processes: a ring buffer in shared memory, and an eventfd that wakes its one reader."""

    inbox: InterProcessQueue
    eventfd: int

    @classmethod
    def open(cls, size: int) -> IpcMailbox:
        """Create an empty mailbox to share with child processes.

        `size` is its capacity in bytes and must be a power of two.
        """
        return cls(InterProcessQueue.create(None, size), os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC))

    @classmethod
    def from_inherited_fds(cls, fds: tuple[int, ...], name: str) -> IpcMailbox:
        """Open a mailbox that was inherited from the previous program version in a live upgrade.

        `fds` holds two file descriptors: the shared memory with the messages, and the eventfd.
        """
        ring, eventfd = fds
        return cls(InterProcessQueue.from_shared_memory(Arena.inherit(ring, name)), eventfd)

    @property
    def fds(self) -> tuple[int, int]:
        """The file descriptors of the shared memory and the eventfd, to pass on in a live upgrade."""
        return self.inbox.arena.descriptor, self.eventfd

    def put(self, data: bytes) -> bool:
        """Append a message and wake the reader; return False if the mailbox is full."""
        return enqueue_message_and_wake_reader(self.inbox, self.eventfd, data)

    def clear_wakeup(self) -> None:
        """Reset the eventfd after it has woken the mailbox's reader.

        Otherwise level-triggered polling would fire again. Edge-triggered polling needs no reset.
        """
        with suppress(BlockingIOError):
            os.eventfd_read(self.eventfd)

    def pop_messages(self, limit: int) -> list[bytes]:
        """Remove and return up to `limit` messages. Only the mailbox's reader may call this."""
        self.inbox.cancel_wakeup_request()
        return [data for _, _, _, data in self.inbox.pop_batch(limit)]

    def prepare_to_sleep(self) -> bool:
        """Tell the senders that the reader is about to wait on the eventfd.

        Return False if messages are pending, in which case the reader must not sleep.
        """
        return self.inbox.request_wakeup()
