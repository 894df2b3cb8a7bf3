"""Who owns a call, and the way to each owner's inbox.

What most likely needs no state stays where it was received, and is spared the way and a wake-up; if
it does need some, `hand_over` sends it after all. Under a backlog it goes to its owner as well, so
that the work spreads. Calls that were under way when other workers came stay with who has them.
"""

from __future__ import annotations

from proxy import constants
from proxy.limits import counters as ids
from proxy.shm import inbox as rings
from proxy.shm.draining_calls import DrainingCalls
from proxy.shm.inbox import Inbox
from proxy.shm.process_table import Counters
from proxy.shm.shards import Shards
from proxy.sip.scanner import call_id_hash, hash_call_id
from workers.system.wakeups import wake_owners

HANDED_OFF = ids.HANDED_OFF
INBOX_FULL = ids.INBOX_FULL
FULL = rings.FULL
STREAM_LISTENERS = constants.STREAM_LISTENERS
WAKE = rings.WAKE


class Predecessor:
    """A worker that has handed over: the calls that it keeps, and the way to it.

    `listeners` holds its number of each of our listeners, -1 for one that it does not know.
    """

    def __init__(
        self,
        place: int,
        kept: DrainingCalls,
        inbox: Inbox,
        listeners: tuple[int, ...],
    ) -> None:
        self.place = place
        self.kept = kept
        self.inbox = inbox
        self.listeners = listeners


class Dispatch:
    """Takes this worker's place, the shard table, the inbox and the eventfd of every place, and
    the worker's counters."""

    def __init__(
        self,
        index: int,
        shards: Shards,
        inboxes: list[Inbox | None],
        eventfds: list[int],
        counters: Counters,
    ) -> None:
        self.index = index
        self.shards = shards
        self.inboxes = inboxes
        self.eventfds = eventfds
        self.counters = counters
        self.sleepers: dict[int, Inbox] = {}
        self.predecessors: list[Predecessor] | None = None
        self.pongs: list[int] | None = None  # answers to NAT pings, while there are any

    def owns(self, call_id: bytes) -> bool:
        """Whether what comes for a new call with this Call-ID is for this worker."""
        return self.shards.owner(hash_call_id(call_id)) == self.index

    def precede(self, predecessors: list[Predecessor]) -> None:
        """These workers have handed over: the calls that they keep are theirs."""
        self.predecessors = predecessors or None

    def hand_over(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        """As pass_on, for a request that turns out to need state; wakes the owner at once."""
        if not self.pass_on(listener, sockaddr, 0, data):
            return False
        self.wake()
        return True

    def pass_on(self, listener: int, sockaddr: bytes, received_ns: int, data: bytes) -> bool:
        """True if the datagram belongs to another worker and is no longer ours."""
        call = call_id_hash(data)
        if self.predecessors is not None and self.pass_back(
            call, listener, sockaddr, received_ns, data
        ):
            return True
        owner = self.shards.owner(call)
        if owner == self.index or owner >= len(self.inboxes):
            return False
        inbox = self.inboxes[owner]
        if inbox is None:
            return False
        self.put(owner, inbox, listener, sockaddr, received_ns, data)
        return True

    def pass_back(
        self, call: int, listener: int, sockaddr: bytes, received_ns: int, data: bytes
    ) -> bool:
        """True if a worker that has handed over keeps this call, and got the datagram."""
        for each in self.predecessors or ():
            if each.kept.has(call):
                number = listener if listener >= STREAM_LISTENERS else each.listeners[listener]
                if number >= 0:
                    self.put(each.place, each.inbox, number, sockaddr, received_ns, data)
                    return True
        return False

    def put(
        self,
        place: int,
        inbox: Inbox,
        listener: int,
        sockaddr: bytes,
        received_ns: int,
        data: bytes,
    ) -> None:
        """Leave a datagram in another worker's inbox, or lose it as a full socket does."""
        outcome = inbox.push(listener, sockaddr, received_ns, data)
        if outcome == FULL:
            self.counters.add(INBOX_FULL, 1)
            return
        self.counters.add(HANDED_OFF, 1)
        if outcome == WAKE:
            self.sleepers[place] = inbox

    def wake(self) -> None:
        """Wake the owners that were asleep when something was put into their inbox."""
        wake_owners(self.sleepers, self.eventfds)
