"""Delivery of messages from stream connections to the worker that owns the call."""

from __future__ import annotations

from typing import Final

from proxy.constants import INTERNAL_LISTENER
from proxy.limits.counters import HANDED_OFF, INBOX_FULL
from proxy.shm.draining_calls import DrainingCalls
from proxy.shm.inbox import Inbox
from proxy.sip.address import Address
from proxy.sip.scanner import datagram_call_id_hash
from workers.runtime.child import ChildProcessContext
from workers.runtime.internal_messages import InternalMessage, get_draining_calls, get_worker_inbox
from workers.system.wakeups import wake_inbox_owners

RESPONSE_PREFIX: Final = b"SIP/2.0 "
UNSENT_REQUEST_MARKER: Final = bytes([InternalMessage.REQUEST_UNSENT])


class WorkerDispatcher:
    """Delivers SIP messages from TCP, TLS and WebSocket connections to the workers.

    Each message goes to the inbox of the worker that owns its call. That may be an old worker that
    is draining after a reload or an upgrade.
    """

    def __init__(self, child: ChildProcessContext) -> None:
        self.child = child
        self.worker_table = child.tables.worker_table
        self.inboxes = child.tables.inboxes
        self.shards = child.tables.shards
        self.counters = child.tables.process_table.counters(child.process_row)
        self.draining_workers: list[tuple[int, DrainingCalls]] = []
        self.inboxes_to_wake: dict[int, Inbox] = {}
        self.seen_worker_table_version = -1

    def refresh_draining_workers(self) -> None:
        """Refresh the list of draining workers if the worker table has changed."""
        version = self.worker_table.version
        if version != self.seen_worker_table_version:
            self.seen_worker_table_version = version
            self.draining_workers = [
                (n, get_draining_calls(self.child, n)) for n in self.worker_table.draining_slots()
            ]

    def dispatch(
        self, call_id_hash: int, listener: int, source: Address, received_ns: int, data: bytes
    ) -> None:
        """Put a SIP message into the inbox of the worker that owns its call, as determined by
        `call_id_hash`.
        """
        self._push_to_worker_inbox(call_id_hash, listener, source.sockaddr, received_ns, data)

    def report_unsent_request(self, data: bytes) -> None:
        """Tell the owning worker that its request could not be sent. Responses are just dropped."""
        if not data.startswith(RESPONSE_PREFIX):
            self._push_to_worker_inbox(
                datagram_call_id_hash(data), INTERNAL_LISTENER, b"", 0, UNSENT_REQUEST_MARKER + data
            )

    def _push_to_worker_inbox(
        self, call_id_hash: int, listener: int, sockaddr: bytes, received_ns: int, data: bytes
    ) -> None:
        worker_index = self._find_owning_worker(call_id_hash)
        inbox = self.inboxes[worker_index] or get_worker_inbox(self.child, worker_index)
        if inbox.push(listener, sockaddr, received_ns, data):
            self.counters.add(HANDED_OFF, 1)
            self.inboxes_to_wake[worker_index] = inbox
        else:
            self.counters.add(INBOX_FULL, 1)

    def _find_owning_worker(self, call_id_hash: int) -> int:
        for draining_calls, kept in self.draining_workers:
            if kept.contains_call(call_id_hash):
                return draining_calls
        return self.shards.owning_worker(call_id_hash)

    def wake_workers(self) -> None:
        """Wake the workers whose inboxes have received messages, if they are asleep."""
        wake_inbox_owners(self.inboxes_to_wake, self.child.inbox_eventfds)
