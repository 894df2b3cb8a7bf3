"""Messages that other processes of a node send to a worker through its inbox.

A message is a type byte followed by a payload. A full inbox drops messages, as it drops datagrams,
so the sender must tolerate the loss or retry. Every loss is logged and counted.
"""

from __future__ import annotations

import enum
import marshal
import threading
import time
from collections import deque
from typing import Final

from proxy.constants import BRIDGED_LEG_ACTION_DUE_IPC_TYPE, CALL_PICKUP_IPC_TYPE, LISTENER_ID_FOR_IPC_MESSAGES
from proxy.features.recording.messages import STEP_DUE_IPC_TYPE
from proxy.limits.counters import IPC_MESSAGES_LOST_TO_FULL_INBOX
from proxy.shm.draining_calls import CallIdsOfDrainingWorker
from proxy.shm.inbox import InterProcessQueue
from proxy.shm.policy_events import POLICY_EVENT_MESSAGE_TYPE
from proxy.sip.scanner import hash_call_id
from workers.runtime.child import ChildProcessContext
from workers.runtime.mailbox import enqueue_message_and_wake_reader
from workers.system.wakeups import wake_inbox_owners
from workers.tables.shared_files import draining_calls_file_name, inbox_file_name

CLUSTERER_PSEUDO_WORKER_INDEX: Final = 0xFFFF  # pseudo worker index that addresses the clusterer
MAX_MESSAGES_AWAITING_RETRY: Final = 10_000
_MESSAGE_RETRY_TIMEOUT_S: Final = 2.0  # after this, the message is no longer awaited


@enum.unique
class InternalMessage(enum.IntEnum):
    """The type of a message between the processes of one node.

    The recipient is a worker or the process that communicates with other nodes (the clusterer). A
    worker uses the type to look up the handler in `WorkerContext.internal_message_handlers`.

    Every type must be listed here, so that a number that is used twice fails at import.
    """

    HTTP_RESULT = 8  # result of a policy's HTTP lookup
    # the database has all changes up to the storage process's position in the change ring
    DATABASE_WRITES_COMMITTED = 1
    STORAGE_RESULT = 2  # part of a storage query result
    CREDENTIALS_RESULT = 3  # result of a credentials query: a state and the query key
    RELOAD_CACHED_TABLE = 4  # reload a list from the database; payload: its number
    CLUSTER_COMMAND = 6  # operator command for the clusterer, as JSON
    PEER_COMMAND = 61  # a management command for the other nodes (workers/runtime/peer_commands.py)
    CDR_COPY = 80  # from the archiver, for one node or all (workers/archiver/exchange.py)
    REQUEST_SEND_FAILED = 9  # a request whose connection was closed or never established
    PROBE_GATEWAY = 10  # send an OPTIONS ping to a gateway: a Call-ID and its name
    REGISTER_TRUNK = 13  # register with a carrier, as JSON (11 was this without credentials)
    NAT_PING_RESPONSES = 12  # numbers of NAT keepalive responses that another worker received
    PROVISIONED_ROWS = 20  # provisioned rows from the storage process, for one node or all
    SEND_DIALOG_NOTIFY = 14  # send a dialog event NOTIFY to a subscriber
    # names of subscribers that have reached their limit of watched users
    WATCHERS_AT_SUBSCRIPTION_LIMIT = 30
    HISTORY_EVENT = 21  # for the history of other nodes (proxy/shm/history.py)
    HISTORY_EVENT_BATCH = 22  # several of those, each after its u16 length
    ANYCAST_DATAGRAM = 23  # a datagram for the anycast node that has its transaction
    ANYCAST_BROADCAST = 24  # a copy of a SIP message for, or from, the other anycast nodes
    # cached credentials that other nodes must drop (workers/runtime/user_cache.py)
    INVALIDATE_CREDENTIALS = 26
    # apply the latest lists now, and confirm it (workers/runtime/worker_sync.py)
    APPLY_AND_CONFIRM_CACHED_TABLES = 40
    APPLY_AND_CONFIRM_GATEWAYS = 41  # apply the latest gateways and routes now, and confirm it
    DROP_STIR_CERTIFICATE = 42  # remove the certificate with this URL from the cache; all if it is empty
    CREDENTIALS_REJECTED = 43  # the address and port of a sender that has failed authentication
    TRACES_CHANGED = 25  # tracing was started or stopped: reread the tracer's shared page
    POLICY_EVENT = POLICY_EVENT_MESSAGE_TYPE  # for an `on_event` handler, in the webhook's JSON
    DIALOG_TIMER_EXPIRED = 5  # a timer is due in the dialog with this key
    ROUTINE_DIALOGS_DUE = 70  # the same for pings and media releases, which may wait: the result of `encode_keys`
    CALL_PICKUP = CALL_PICKUP_IPC_TYPE  # call pickup: add a branch to a ringing call
    # like DIALOG_TIMER_EXPIRED, but sent by another worker for bridged legs
    BRIDGED_LEG_WORK_DUE = BRIDGED_LEG_ACTION_DUE_IPC_TYPE
    CALLS_ADOPTED = 50  # the storage process has loaded another node's calls
    CHECK_MEDIA = 57  # ask the media relay of a call, and move the call if necessary
    RECORDING_STEP = STEP_DUE_IPC_TYPE  # bring the recording of a call up to date
    PING_DIALOG = 15  # ping both legs of the dialog with this key


def encode_keys(keys: list[bytes]) -> bytes:
    """Return the payload of a message about several records. Its format is the same in every version of Python."""
    return marshal.dumps(keys, 2)


def decode_keys(payload: bytes) -> list[bytes]:
    """Return the keys that `encode_keys` was given."""
    keys: list[bytes] = marshal.loads(payload)
    return keys


def send_internal_message(process_context: ChildProcessContext, worker: int, message: int, data: bytes) -> bool:
    """Send a message to another process of this node. Return False if it could not be queued.

    Args:
        worker: The index of a SIP worker, or `CLUSTERER_PSEUDO_WORKER_INDEX` for the process that
            communicates with other cluster nodes.
        message: The message type, an `InternalMessage` value.
        data: The payload.
    """
    if worker == CLUSTERER_PSEUDO_WORKER_INDEX and process_context.clusterer_mailbox is None:
        return False
    is_queued = _push_message(process_context, worker, message, data)
    if not is_queued:
        count_lost_message(process_context)
    return is_queued


def _push_message(process_context: ChildProcessContext, worker: int, message: int, data: bytes) -> bool:
    data = message.to_bytes(1, "little") + data
    if worker == CLUSTERER_PSEUDO_WORKER_INDEX:
        return process_context.clusterer_mailbox is not None and process_context.clusterer_mailbox.put(data)
    return enqueue_message_and_wake_reader(
        get_worker_inbox(process_context, worker), process_context.inbox_eventfds[worker], data
    )


def count_lost_message(process_context: ChildProcessContext) -> None:
    """Count an inter-process message that was dropped because its recipient's inbox was full.

    The process that runs the periodic maintenance (the timekeeper) logs this counter.
    """
    process_context.tables.process_table.counters(process_context.process_table_row).add(
        IPC_MESSAGES_LOST_TO_FULL_INBOX, 1
    )


def get_worker_inbox(process_context: ChildProcessContext, worker_index: int) -> InterProcessQueue:
    """Return the shared-memory inbox of the worker with index `worker_index`.

    If that worker was started after this process, the inbox file is mapped on first use.
    """
    inboxes = process_context.tables.inboxes
    inbox = inboxes[worker_index]
    if inbox is None:
        directory = process_context.config.node.runtime_dir
        inbox = inboxes[worker_index] = InterProcessQueue.open_as_sender(str(directory / inbox_file_name(worker_index)))
    return inbox


def get_call_ids_of_draining_worker(process_context: ChildProcessContext, worker_index: int) -> CallIdsOfDrainingWorker:
    """Return the shared-memory set of calls that a draining worker still owns. The file is mapped on first use."""
    calls = process_context.tables.calls_of_draining_workers[worker_index]
    if calls is None:
        path = process_context.config.node.runtime_dir / draining_calls_file_name(worker_index)
        calls = process_context.tables.calls_of_draining_workers[worker_index] = CallIdsOfDrainingWorker.open_shared(
            str(path)
        )
    return calls


def worker_index_for_call(process_context: ChildProcessContext, call_id_hash: int) -> int:
    """Return the index of the worker that handles the call with this Call-ID hash.

    If a draining worker still owns the call, that worker takes precedence.
    """
    return _select_worker(process_context, call_id_hash, process_context.tables.worker_table.draining_slots())


def _select_worker(process_context: ChildProcessContext, call_id_hash: int, draining_slots: list[int]) -> int:
    for slot in draining_slots:
        if get_call_ids_of_draining_worker(process_context, slot).contains_call(call_id_hash):
            return slot
    return process_context.tables.worker_by_call_id_shard.owning_worker(call_id_hash)


def send_to_worker_owning_call(
    process_context: ChildProcessContext, call_id: bytes, message_type: int, payload: bytes
) -> bool:
    """Send an internal message to the worker that owns a Call-ID; False if its inbox is full."""
    return send_internal_message(
        process_context, worker_index_for_call(process_context, hash_call_id(call_id)), message_type, payload
    )


def broadcast_to_workers(process_context: ChildProcessContext, message: int, data: bytes) -> None:
    """Send an internal message to every worker that handles calls."""
    for slot in process_context.tables.worker_table.active_slots():
        send_internal_message(process_context, slot, message, data)


class WorkerMessageBatch:
    """Sends many internal messages of one type, and wakes each worker only once for them."""

    def __init__(self, process_context: ChildProcessContext, message_type: int) -> None:
        self._process_context = process_context
        self._prefix = message_type.to_bytes(1, "little")
        self._inboxes_to_wake: dict[int, InterProcessQueue] = {}
        self._draining_slots: list[int] | None = None  # read once per batch

    def add(self, call_id: bytes, payload: bytes) -> None:
        """Queue a message for the worker that owns a Call-ID."""
        if self._draining_slots is None:
            self._draining_slots = self._process_context.tables.worker_table.draining_slots()
        worker = _select_worker(self._process_context, hash_call_id(call_id), self._draining_slots)
        self.add_for_worker(worker, payload)

    def add_for_worker(self, worker: int, payload: bytes) -> None:
        """Queue a message for the worker with this index."""
        inbox = self._inboxes_to_wake[worker] = get_worker_inbox(self._process_context, worker)
        if not inbox.push(LISTENER_ID_FOR_IPC_MESSAGES, b"", 0, self._prefix + payload):
            count_lost_message(self._process_context)

    def wake_workers(self) -> None:
        """Wake the workers for which messages have been queued."""
        self._draining_slots = None
        wake_inbox_owners(self._inboxes_to_wake, self._process_context.inbox_eventfds)


class RetryingInboxSender:
    """Sends internal messages, retrying for a while if a worker's inbox is full.

    Several threads may use one sender.
    """

    def __init__(self, process_context: ChildProcessContext) -> None:
        self.process_context = process_context
        self.pending_messages: deque[tuple[float, int, int, bytes]] = deque()
        self._lock = threading.Lock()

    def send(self, worker: int, message_type: int, data: bytes) -> None:
        """Send a message to a worker, or queue it if that fails or older messages are queued."""
        with self._lock:
            if self.pending_messages or not _push_message(self.process_context, worker, message_type, data):
                self.pending_messages.append((time.monotonic() + _MESSAGE_RETRY_TIMEOUT_S, worker, message_type, data))
                if len(self.pending_messages) > MAX_MESSAGES_AWAITING_RETRY:
                    self.pending_messages.popleft()
                    count_lost_message(self.process_context)

    def retry_pending(self, now: float) -> None:
        """Retry the queued messages, preserving the order per worker."""
        blocked_workers: set[int] = set()
        with self._lock:
            for _ in range(len(self.pending_messages)):
                deadline, worker, message, data = self.pending_messages.popleft()
                if deadline <= now:
                    count_lost_message(self.process_context)
                elif worker in blocked_workers or not _push_message(self.process_context, worker, message, data):
                    blocked_workers.add(worker)
                    self.pending_messages.append((deadline, worker, message, data))
