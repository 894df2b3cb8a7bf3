"""Passes each datagram to the inbox of the worker that owns its Call-ID.

A request that can probably be handled statelessly stays with the worker that received it, which
saves a hand-off and a wake-up. If it turns out to need state,
`pass_stateful_request_to_owner_worker` passes it on later. When the receiving worker has a backlog,
these requests also go to their owner, to spread the load.

After new workers have taken over, calls that were already in progress stay with the old, draining
worker.
"""

from __future__ import annotations

from proxy import constants
from proxy.limits import counters as counter_ids
from proxy.registrar.ping_counts import PingResponses
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.process_table import Counters
from proxy.shm.shards import CallIdToWorkerMap
from proxy.sip.scanner import datagram_call_id_hash, hash_call_id
from workers.system.wakeups import wake_inbox_owners

_PASSED_TO_OTHER_WORKER_COUNTER_ID = counter_ids.DATAGRAMS_TO_OTHER_WORKERS
_INBOX_FULL_COUNTER_ID = counter_ids.IPC_MESSAGES_LOST_TO_FULL_INBOX
FIRST_STREAM_LISTENER_ID = constants.FIRST_STREAM_LISTENER_ID


class DrainingWorker:
    """A new worker's view of an old worker that is still finishing its calls.

    It holds the Call-ID hashes of those calls, and the inbox through which their messages are
    passed to the old worker.

    The two workers may number their listeners differently. `old_listener_id_by_current_id`
    translates the numbers, and has -1 for a listener that the old worker lacks.
    """

    def __init__(
        self,
        worker_index: int,
        call_id_hashes: CallIdsOfDrainingWorker,
        inbox: InterProcessQueue,
        old_listener_id_by_current_id: tuple[int, ...],
    ) -> None:
        self.worker_index = worker_index
        self.call_id_hashes = call_id_hashes
        self.inbox = inbox
        self.old_listener_id_by_current_id = old_listener_id_by_current_id


class CallToWorkerDispatcher:
    """Passes each datagram to the inbox of the worker that owns its Call-ID, and wakes that worker."""

    def __init__(
        self,
        worker_index: int,
        call_id_shard_table: CallIdToWorkerMap,
        inboxes: list[InterProcessQueue | None],
        worker_wakeup_fds: list[int],
        counters: Counters,
    ) -> None:
        self.worker_index = worker_index
        self.call_id_shard_table = call_id_shard_table
        self.inboxes = inboxes
        self.worker_wakeup_fds = worker_wakeup_fds
        self.counters = counters
        self.workers_to_wake: dict[int, InterProcessQueue] = {}
        self.draining_workers: list[DrainingWorker] | None = None
        # NAT keepalive responses; None if they are not collected
        self.received_keepalive_responses: PingResponses | None = None

    def owns_call_id(self, call_id: bytes) -> bool:
        """Return True if a new call with this Call-ID would be assigned to this worker.

        Calls are distributed among the workers by the hash of their Call-ID.
        """
        return self.call_id_shard_table.owning_worker(hash_call_id(call_id)) == self.worker_index

    def set_draining_workers(self, draining_workers: list[DrainingWorker]) -> None:
        """Set the old workers that are still finishing calls, so that the messages of those calls
        are passed to them.
        """
        self.draining_workers = draining_workers or None

    def pass_stateful_request_to_owner_worker(self, listener: int, sockaddr: bytes, data: bytes) -> bool:
        """Pass a request to the worker that owns its Call-ID, because this worker has found that it
        cannot be handled statelessly.

        That worker is woken. Return False if the current worker is the owner.
        """
        if not self.pass_to_owner_worker(listener, sockaddr, 0, data):
            return False
        self.wake_sleeping_workers()
        return True

    def pass_to_owner_worker(self, listener: int, sockaddr: bytes, received_ns: int, data: bytes) -> bool:
        """Pass a datagram to the worker that owns its call; return False if that is this worker."""
        call_id_hash = datagram_call_id_hash(data)
        if self.draining_workers is not None and self.pass_to_draining_worker(
            call_id_hash, listener, sockaddr, received_ns, data
        ):
            return True
        owner = self.call_id_shard_table.owning_worker(call_id_hash)
        if owner == self.worker_index or owner >= len(self.inboxes):
            return False
        inbox = self.inboxes[owner]
        if inbox is None:
            return False
        self._push_to_inbox(owner, inbox, listener, sockaddr, received_ns, data)
        return True

    def pass_to_draining_worker(
        self, call_id_hash: int, listener: int, sockaddr: bytes, received_ns: int, data: bytes
    ) -> bool:
        """Pass a datagram to the draining worker that has its call; return False if none has."""
        for draining in self.draining_workers or ():
            if draining.call_id_hashes.contains_call(call_id_hash):
                old_listener = (
                    listener
                    if listener >= FIRST_STREAM_LISTENER_ID
                    else draining.old_listener_id_by_current_id[listener]
                )
                if old_listener >= 0:
                    self._push_to_inbox(
                        draining.worker_index, draining.inbox, old_listener, sockaddr, received_ns, data
                    )
                    return True
        return False

    def _push_to_inbox(
        self, worker_index: int, inbox: InterProcessQueue, listener: int, sockaddr: bytes, received_ns: int, data: bytes
    ) -> None:
        """Put a datagram into another worker's inbox; drop and count it if the inbox is full."""
        if inbox.push(listener, sockaddr, received_ns, data):
            self.counters.add(_PASSED_TO_OTHER_WORKER_COUNTER_ID, 1)
            self.workers_to_wake[worker_index] = inbox
        else:
            self.counters.add(_INBOX_FULL_COUNTER_ID, 1)

    def wake_sleeping_workers(self) -> None:
        """Wake the workers whose inboxes have received datagrams, if they are asleep."""
        wake_inbox_owners(self.workers_to_wake, self.worker_wakeup_fds)
