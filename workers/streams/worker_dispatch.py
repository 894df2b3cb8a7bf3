"""Delivery of messages from stream connections to the worker that owns the call."""

from __future__ import annotations

from typing import Final

from proxy.constants import LISTENER_ID_FOR_IPC_MESSAGES
from proxy.limits.counters import DATAGRAMS_TO_OTHER_WORKERS, IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.inbox import InterProcessQueue
from proxy.sip.address import Address
from proxy.sip.scanner import datagram_call_id_hash
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, get_call_ids_of_draining_worker, get_worker_inbox
from workers.system.wakeups import wake_inbox_owners

SIP_STATUS_LINE_PREFIX: Final = b"SIP/2.0 "
_PREFIX_OF_SEND_FAILURE_REPORT: Final = bytes([InternalMessage.REQUEST_SEND_FAILED])


class WorkerDispatcher:
    """Delivers SIP messages from TCP, TLS and WebSocket connections to the workers.

    Each message goes to the inbox of the worker that owns its call. That may be an old worker that
    is draining after a reload or an upgrade.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self.process_context = process_context
        self.worker_table = process_context.tables.worker_table
        self.inboxes = process_context.tables.inboxes
        self.call_id_shard_table = process_context.tables.worker_by_call_id_shard
        self.counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.draining_workers: list[tuple[int, CallIdsOfDrainingWorker]] = []
        self._serving_workers: set[int] = set()  # as of the same version of the worker table
        self.inboxes_to_wake: dict[int, InterProcessQueue] = {}
        self.seen_worker_table_version = -1

    def refresh_draining_workers(self) -> None:
        """Refresh the list of draining workers if the worker table has changed."""
        version = self.worker_table.latest_command_number
        if version != self.seen_worker_table_version:
            self.seen_worker_table_version = version
            self._serving_workers = set(self.worker_table.serving_slots())
            self.draining_workers = [
                (n, get_call_ids_of_draining_worker(self.process_context, n))
                for n in self.worker_table.draining_slots()
            ]

    def dispatch(self, call_id_hash: int, listener: int, source: Address, received_ns: int, data: bytes) -> None:
        """Put a SIP message into the inbox of the worker that owns its call, as determined by `call_id_hash`."""
        self._push_to_worker_inbox(call_id_hash, listener, source.sockaddr, received_ns, data)

    def notify_worker_of_send_failure(self, raw_message: bytes) -> None:
        """Tell the owning worker that its request could not be sent. Responses are just dropped."""
        if not raw_message.startswith(SIP_STATUS_LINE_PREFIX):
            self._push_to_worker_inbox(
                datagram_call_id_hash(raw_message),
                LISTENER_ID_FOR_IPC_MESSAGES,
                b"",
                0,
                _PREFIX_OF_SEND_FAILURE_REPORT + raw_message,
            )

    def _push_to_worker_inbox(
        self, call_id_hash: int, listener: int, sockaddr: bytes, received_ns: int, data: bytes
    ) -> None:
        worker_index = self._find_owning_worker(call_id_hash)
        inbox = self.inboxes[worker_index] or get_worker_inbox(self.process_context, worker_index)
        if inbox.push(listener, sockaddr, received_ns, data):
            self.counters.add(DATAGRAMS_TO_OTHER_WORKERS, 1)
            self.inboxes_to_wake[worker_index] = inbox
        else:
            self.counters.add(IPC_MESSAGES_LOST_TO_FULL_INBOX, 1)

    def _find_owning_worker(self, call_id_hash: int) -> int:
        shard_owner = self.call_id_shard_table.owning_worker(call_id_hash)
        if shard_owner not in self._serving_workers:  # it has just replaced a worker, which may still have this call
            self.refresh_draining_workers()
        for worker_index, draining_calls in self.draining_workers:
            if draining_calls.contains_call(call_id_hash):
                return worker_index
        return shard_owner

    def wake_workers(self) -> None:
        """Wake the workers whose inboxes have received messages, if they are asleep."""
        if self.inboxes_to_wake:
            wake_inbox_owners(self.inboxes_to_wake, self.process_context.inbox_eventfds)
