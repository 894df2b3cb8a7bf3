"""Shared storage that lets waiting requests survive a worker crash.

These requests wait for a phone to ring, answer or wake up. A caller stops retransmitting after any
response. Without the stored copy, nothing would restart the policy after a crash, and its no-answer
handling would be lost.

The worker or node that takes over processes the stored requests as if it had just received them. It
computes the same branches (rule R4 in ARCHITECTURE.md).

While a policy waits after all branches have failed, a fallback response is stored instead of the
request, because running the policy again would call the callees a second time (rule R27).
"""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

from proxy.constants import LISTENER_ID_FOR_OWN_REQUESTS
from proxy.core.hooks import Feature
from proxy.core.request import ServerRequest
from proxy.errors import ShmError
from proxy.features.dialog_tracking.failover.setup_state import has_pending_invite_state
from proxy.registrar.binding import Binding, decode_bindings
from proxy.registrar.commit import commit_bindings
from proxy.registrar.expire import BindingExpiryCutoffs, expire_bindings
from proxy.registrar.record import binding_count
from proxy.shm.batch_scan import iter_batches
from proxy.shm.location_table import LocationTable
from proxy.sip.address import address_from_sockaddr
from proxy.sip.message import Message, parse
from proxy.transaction.timers import TimerOwner

if TYPE_CHECKING:
    from proxy.core.context import WorkerContext
    from proxy.core.fork import Fork
    from proxy.core.forwarding import ForwardingState
    from proxy.dialog.dialog import Dialog

_DUMMY_CONTACT_FOR_STORED_REQUESTS: Final = b"waiting"  # dummy contact of every row
ROWS_PER_SCAN_BATCH: Final = 500  # rows per scan step
# Like a 3xx, these are invalid without a header that only the callee's own response has.
_STATUSES_WITH_REQUIRED_HEADERS: Final = (401, 405, 407, 415, 420, 421, 422, 423)
_NEXT_ITERATION_DELAY_S: Final = 0.001  # a timer of 0 s would fire before the outbox is sent
_MAX_WRITE_ATTEMPTS = 3  # compaction may move a record between the read and the write


class StoredRequest(NamedTuple):
    """A copy of a pending request in shared memory, from which another worker can run the policy again after a crash.

    It is encoded like a registrar binding, so that the same code replicates it.
    """

    expires_at: int  # wall-clock seconds
    owner_node: int  # ID of the owning node
    owner_pid: int  # PID of the owning worker
    listener: int
    source_sockaddr: bytes
    raw_message: bytes
    is_fallback_response: bool = False  # `raw_message` is a response for `source_sockaddr`

    def encode_in_location_table_format(self) -> Binding:
        """Encode the request as a `Binding`, because the table of stored requests uses the location table's format."""
        binding = Binding(_DUMMY_CONTACT_FOR_STORED_REQUESTS)
        binding.expires_at, binding.origin_node = self.expires_at, self.owner_node
        binding.optional_fields = {
            b"by": b"%d %d" % (self.owner_pid, self.listener),
            # Earlier versions ignore a row without "data".
            b"response" if self.is_fallback_response else b"data": self.raw_message,
            b"from": self.source_sockaddr,
        }
        return binding


def _decode_stored_request(payload: bytes | None) -> StoredRequest | None:
    """Decode a request that was stored for crash recovery; return None if the record is absent or
    the request was removed.
    """
    if payload is None or binding_count(payload) < 1:
        return None
    binding = decode_bindings(payload)[0]
    extensions = binding.optional_fields
    message = extensions.get(b"data", extensions.get(b"response"))
    if message is None:
        return None
    process, listener = map(int, extensions[b"by"].split())
    return StoredRequest(
        binding.expires_at,
        binding.origin_node,
        process,
        listener,
        extensions[b"from"],
        message,
        b"response" in extensions,
    )


class RequestStore(Feature):
    """One worker's access to the shared table that keeps ringing requests for crash recovery.

    If this worker crashes, another one runs the policy again for the stored requests. `worker_pid`
    is stored with each request to identify its owner.
    """

    def __init__(self, worker: WorkerContext, shared_request_table: LocationTable, worker_pid: int) -> None:
        self.worker = worker
        self.shared_request_table = shared_request_table
        self.worker_pid = worker_pid

    def on_invite_still_ringing(self, forwarding_state: ForwardingState, deadline: int) -> bytes:
        """Store a ringing INVITE until `deadline`, so that another worker can run its policy again
        after a crash (rule R22 in ARCHITECTURE.md).

        Return the key under which it is stored, or empty bytes if it was not stored.
        """
        if forwarding_state.dialog is not None and _is_resumed_from_record(forwarding_state.dialog):
            return b""
        message = forwarding_state.message
        if message.to_tag:  # `remove_reinvite` has only the identifiers from before topology hiding is undone
            message = parse(self._datagram_as_received(message))
        key = make_stored_request_key(message)
        return key if self.store(key, forwarding_state, deadline) else b""

    def remove_reinvite(self, request: Message) -> None:
        """Remove a stored request that is being resumed, if it is a re-INVITE. A slow one is stored again."""
        if request.to_tag:
            self.remove(make_stored_request_key(request))

    def on_ringing_ended(self, invite_key: bytes) -> None:
        """Remove a stored INVITE once the policy is no longer waiting for its branches."""
        self.remove(invite_key)

    def on_policy_suspended_after_failure(self, fork: Fork) -> bytes:
        """Store the response that the caller gets if this worker crashes while the policy waits.

        Return the key under which it is stored, or empty bytes if it was not stored.
        """
        worker, server, status = self.worker, fork.server_transaction, fork.best_failure_status()
        if server.listener == LISTENER_ID_FOR_OWN_REQUESTS:
            return b""
        if status < 400 or status in _STATUSES_WITH_REQUIRED_HEADERS:
            status = 500
        row = StoredRequest(
            worker.wall + int(worker.timer_c_s),
            worker.registrar.rules.node,
            self.worker_pid,
            server.listener,
            server.address.sockaddr,
            fork.build_failure_response(status),
            is_fallback_response=True,
        )
        key = _fallback_response_key(row)
        return key if self._write(key, row.encode_in_location_table_format()) else b""

    def on_policy_resumed_after_failure(self, invite_key: bytes) -> None:
        """Remove a fallback response or a re-INVITE once the messages that replace it have been sent."""
        self.worker.transaction_layer.timers.start(
            self.worker.now, _NEXT_ITERATION_DELAY_S, _StoredRequestRemovalTimer(self, invite_key), 0
        )

    def send_stored_failure_response(self, row: StoredRequest) -> None:
        """Send a stored fallback response and remove it, unless this worker has stored it."""
        worker = self.worker
        is_own = (row.owner_node, row.owner_pid) == (worker.registrar.rules.node, self.worker_pid)
        if not is_own and row.listener < len(worker.server_identity.listeners):
            worker.transaction_layer.send_stateless(
                row.raw_message, address_from_sockaddr(row.source_sockaddr), row.listener
            )
            self.on_policy_resumed_after_failure(_fallback_response_key(row))

    def stored_request_expiry(self, key: bytes) -> int:
        """Return the expiry time of an already stored request, or 0 if it is not stored."""
        row = _decode_stored_request(self.shared_request_table.read_with_cas_token(key)[0])
        return row.expires_at if row is not None else 0

    def store(self, key: bytes, forwarding_state: ForwardingState, expires_at: int) -> bool:
        """Store a request until the wall-clock second `expires_at`; return False if that fails."""
        origin, source = self.worker.registrar.rules.node, forwarding_state.source
        data = self._datagram_as_received(forwarding_state.message)
        row = StoredRequest(expires_at, origin, self.worker_pid, forwarding_state.listener, source.sockaddr, data)
        return self._write(key, row.encode_in_location_table_format())

    def _datagram_as_received(self, message: Message) -> bytes:
        """Return a request with its original body. A media relay that got its own SDP would send RTP to itself."""
        server = self.worker.transaction_layer.get_server_transaction(message)
        request = None if server is None else server.transaction_user
        return request.datagram if isinstance(request, ServerRequest) else message.data

    def remove(self, key: bytes) -> None:
        """Expire a stored request now, so that its removal is replicated to other nodes."""
        if self.shared_request_table.read_with_cas_token(key)[0] is not None:
            tombstone = Binding(_DUMMY_CONTACT_FOR_STORED_REQUESTS)
            tombstone.expires_at, tombstone.origin_node = (self.worker.wall, self.worker.registrar.rules.node)
            self._write(key, tombstone)

    def _write(self, key: bytes, binding: Binding) -> bool:
        """Write a stored request, encoded as `binding`, to the shared table; return False on failure."""
        binding.replication_version = self.worker.record_version_clock.next_version(self.worker.wall_ms, 0)
        try:
            for _ in range(_MAX_WRITE_ATTEMPTS):
                cas_token = self.shared_request_table.read_with_cas_token(key)[1]
                if commit_bindings(self.shared_request_table, key, cas_token, [binding]):
                    return True
        except ShmError:
            return False
        return False

    def delete_expired_requests(self, expiry_cutoffs: BindingExpiryCutoffs) -> None:
        """Delete the requests that were stored for crash recovery and have expired."""
        for keys in iter_batches(
            partial(self.shared_request_table.scan_expired, expiry_cutoffs.now), ROWS_PER_SCAN_BATCH
        ):
            for key in keys:
                try:
                    expire_bindings(self.shared_request_table, key, expiry_cutoffs)
                except ShmError:
                    continue

    def list_stored_requests(self) -> list[StoredRequest]:
        """Return the unexpired stored requests of all nodes."""
        rows: list[StoredRequest] = []
        for batch in iter_batches(self.shared_request_table.scan, ROWS_PER_SCAN_BATCH):
            requests = [_decode_stored_request(payload) for _, payload in batch]
            rows += [row for row in requests if row is not None and row.expires_at > self.worker.wall]
        return rows


class _StoredRequestRemovalTimer(TimerOwner):
    """A timer that removes a row of a `RequestStore`, unless the row has been written again."""

    def __init__(self, store: RequestStore, key: bytes) -> None:
        self.store, self.key = store, key
        self.row = store.shared_request_table.read_with_cas_token(key)

    def on_timer(self, timer: int, now: float) -> None:
        """Remove the row if it is unchanged."""
        if self.store.shared_request_table.read_with_cas_token(self.key) == self.row:
            self.store.remove(self.key)


def _is_resumed_from_record(dialog: Dialog) -> bool:
    """Return True if each worker that may take a ringing call over finds its INVITE in the dialog record."""
    store = dialog.store
    return (store.cluster is None or store.rules.replicated) and has_pending_invite_state(dialog)


def _fallback_response_key(row: StoredRequest) -> bytes:
    return make_stored_request_key(parse(row.raw_message), b"response")


def make_stored_request_key(request: Message, awaited_phone_id: bytes = b"") -> bytes:
    """Return the key under which a request is stored for crash recovery. `awaited_phone_id`
    identifies the phone that the request is waiting for, if any. All workers compute the same key.
    """
    key_parts = (request.branch, request.call_id, request.from_tag, awaited_phone_id)
    return blake2b(b"\0".join(key_parts), digest_size=16).digest()
