"""What other processes of a node tell a worker, by way of the worker's inbox.

A message is a byte that says which it is, and what that one needs. A full inbox loses it, as it
loses datagrams, so whoever sends one must be able to do without or to repeat it.
"""

from __future__ import annotations

import enum
import time
from collections import deque
from typing import Final

from proxy.constants import LOOK_MESSAGE, RING_TOO_MESSAGE
from proxy.shm.draining_calls import DrainingCalls
from proxy.shm.inbox import Inbox
from proxy.sip.scanner import hash_call_id
from workers.runtime.child import Child
from workers.runtime.mailbox import Mailbox
from workers.tables.shared_files import inbox_file, kept_file

CLUSTERER: Final = 0xFFFF  # in a worker's place
KEPT: Final = 10_000
KEPT_SECONDS: Final = 2.0  # by then nobody waits for it


class InternalMessage(enum.IntEnum):
    """Which message it is: the key into `WorkerContext.internal_messages`."""

    HTTP_ANSWER = 8  # to a look-up of a policy (proxy/features/lookups/http_lookup.py)
    DURABLE = 1  # the database has what was committed up to ring.done(READER_STORAGE)
    ANSWER = 2  # a part of what the storage process was asked for (proxy/storage/queries.py)
    CREDENTIALS = 3  # what the database has said: a state and the key of the question
    RELOAD_LIST = 4  # read a list of the database anew: its number
    ORDER = 6  # of an operator to the clusterer: JSON
    UNSENT = 9  # a request whose connection is gone, or never came about
    PROBE = 10  # ask a gateway whether it is alive: a Call-ID and its name
    REGISTER = 13  # register at a carrier: JSON (11 was the same without a login)
    PONGS = 12  # answers to NAT pings that came to another worker: their numbers
    ROWS = 20  # for a node, or all: what the storage process says of provisioned rows
    NOTIFY = 14  # tell somebody what has become of the calls he watches (subscriptions/notice.py)
    GREEDY = 30  # who watches too many users to be given another: their names
    EVENT = 21  # for the history of other nodes (proxy/shm/history.py)
    AUTH_DROP = 24  # cached credentials that other nodes must drop (workers/runtime/user_cache.py)
    TRACES = 25  # somebody has begun to trace, or has ended it: look at the tracer's page
    DIALOG = 5  # look at the dialog of this key: something is due in it
    RING_TOO = RING_TOO_MESSAGE  # a phone takes a call (proxy/features/pickup/call_pickup.py)
    LOOK = LOOK_MESSAGE  # as DIALOG, from a worker (proxy/features/b2bua)
    ASK = 15  # ask both sides of the dialog of this key whether there is still a call


def send_internal(child: Child, worker: int, message: int, data: bytes) -> bool:
    """Tell the worker in a place, or the CLUSTERER; False when its inbox is full."""
    if worker == CLUSTERER:
        mailbox = child.clusterer
        if mailbox is None:
            return False
    else:
        mailbox = Mailbox(inbox_of(child, worker), child.inbox_eventfds[worker])
    return mailbox.put(message.to_bytes(1, "little") + data)


def inbox_of(child: Child, place: int) -> Inbox:
    """The inbox of a place; its file is mapped when it has come after this process."""
    inboxes = child.tables.inboxes
    inbox = inboxes[place]
    if inbox is None:
        folder = child.config.node.runtime_dir
        inbox = inboxes[place] = Inbox.join(str(folder / inbox_file(place)))
    return inbox


def kept_of(child: Child, place: int) -> DrainingCalls:
    """The calls that the worker in a place keeps; mapped as its inbox is."""
    kept = child.tables.kept[place]
    if kept is None:
        path = child.config.node.runtime_dir / kept_file(place)
        kept = child.tables.kept[place] = DrainingCalls.join(str(path))
    return kept


def owner_of(child: Child, call: int) -> int:
    """The place of the worker that a Call-ID's hash belongs to: who keeps it, or who owns it."""
    tables = child.tables
    for place in tables.places.draining():
        if kept_of(child, place).has(call):
            return place
    return tables.shards.owner(call)


def send_to_owner(child: Child, call_id: bytes, message: int, data: bytes) -> bool:
    """Tell the worker that a Call-ID belongs to."""
    return send_internal(child, owner_of(child, hash_call_id(call_id)), message, data)


def tell_workers(child: Child, message: int, data: bytes) -> None:
    """Tell every worker that serves calls."""
    for place in child.tables.places.at_work():
        send_internal(child, place, message, data)


class Deliveries:
    """Messages of a process that may be late: sent again while a worker's inbox is full or busy.

    An inbox is busy when whoever holds its lock is not given the processor; on a machine with
    too much to do that takes longer than a push may wait.
    """

    def __init__(self, child: Child) -> None:
        self.child = child
        self.kept: deque[tuple[float, int, int, bytes]] = deque(maxlen=KEPT)

    def send(self, worker: int, message: int, data: bytes) -> None:
        """Tell a worker, after what has been kept."""
        if self.kept or not send_internal(self.child, worker, message, data):
            self.kept.append((time.monotonic() + KEPT_SECONDS, worker, message, data))

    def repeat(self, now: float) -> None:
        """Try again what could not be sent, each worker's in its order."""
        stuck: set[int] = set()
        for _ in range(len(self.kept)):
            until, worker, message, data = self.kept.popleft()
            if until <= now:
                continue
            if worker in stuck or not send_internal(self.child, worker, message, data):
                stuck.add(worker)
                self.kept.append((until, worker, message, data))
