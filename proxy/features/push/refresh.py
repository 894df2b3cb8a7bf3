"""Refresh pushes (RFC 8599 §5.5): wake a suspended app, so that it registers again before its binding expires.

The workers read the whole location table once per round, each second a part of it. A binding gets a push if one of
its push times falls into the next round. So no state is stored, and another worker or node continues the schedule.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from proxy.features.push.wake_up import start_push
from proxy.limits.counters import PUSH_NOTIFICATIONS_FAILED, REFRESH_PUSHES_SENT
from proxy.registrar.binding import Binding
from proxy.registrar.devices import list_bindings
from proxy.registrar.layout import PUSH_TOKEN_FIELD
from proxy.registrar.push import PUSH_CONTACT_URI_SUFFIX, PushRecipient

if TYPE_CHECKING:
    from proxy.core.async_operations import AsyncOperation
    from proxy.core.context import WorkerContext
    from proxy.shm.shared_cluster_state import SharedClusterState

_ROUND_S: Final = 30
# Apple and Google drop or delay background pushes, so there are several: when these parts of the expiry are left.
_EXPIRY_DIVISORS: Final = (4, 8, 16)
_LAST_PUSH_BEFORE_EXPIRY_S: Final = 120  # RFC 8599 §5.5
_MAX_LAG_S: Final = 300  # pushes that a slow push service has delayed for longer are skipped
_TYPICAL_RECORD_BYTES: Final = 384
_NO_CALL: Final = {"call_id": "", "caller": "", "name": ""}  # a push gateway finds the same fields in every event


class RefreshPushScheduler:
    """One worker's part of the refresh pushes. `cluster` is None on a single node."""

    def __init__(self, worker: WorkerContext, cluster: SharedClusterState | None) -> None:
        self._worker = worker
        self._cluster = cluster
        self._second = 0  # the Unix time whose part of the table is being read
        self._buckets_read = 0  # of that part
        self._pending_count = 0

    def send_due_pushes(self, worker_index: int, worker_count: int, max_pending: int) -> bool:
        """Read a few buckets and send their pushes; return True if more can be read at once.

        Reading pauses while `max_pending` pushes have no response, which leaves room for those of calls.
        """
        table, now = self._worker.registrar.location_table, self._worker.wall
        if not -1 <= now - self._second <= _MAX_LAG_S or not table.approximate_count:
            self._second, self._buckets_read = now, 0
        if self._second > now or self._pending_count >= max_pending or not table.approximate_count:
            return False
        part, part_count = self._second % _ROUND_S * worker_count + worker_index, _ROUND_S * worker_count
        first = (table.bucket_mask + 1) * part // part_count + self._buckets_read
        end = (table.bucket_mask + 1) * (part + 1) // part_count
        if first >= end:
            self._second, self._buckets_read = self._second + 1, 0
            return True
        heads = memoryview(table.prefetch_buckets(first, end, _TYPICAL_RECORD_BYTES)).cast("I")
        self._buckets_read += len(heads)
        for bucket, head in enumerate(heads, first):
            for aor, record in table.scan_bucket(bucket) if head else ():
                if PUSH_CONTACT_URI_SUFFIX in record:
                    self._push_due_bindings(aor, record)
        return True

    def resume(self, operation: AsyncOperation) -> None:
        """Count the response to a push. A rejected token is kept, because the app's token for calls may be valid."""
        self._pending_count -= 1
        if not operation.outcome().ok:
            self._worker.counters.add(PUSH_NOTIFICATIONS_FAILED, 1)

    def _push_due_bindings(self, aor: bytes, record: bytes) -> None:
        for binding in list_bindings(record):
            token = binding.optional_fields.get(PUSH_TOKEN_FIELD)
            if token and binding.is_live(self._worker.wall) and self._is_due(binding) and self._is_ours(binding):
                self._push(PushRecipient(aor, token, b""), binding.expires_at - self._worker.wall)

    def _is_due(self, binding: Binding) -> bool:
        """Return True if one of a binding's push times falls into the round that begins now."""
        granted_s, left_s = binding.expires_at - binding.modified_at, binding.expires_at - self._second
        # With a very short expiry, a whole round must still fit before the last push.
        last_s = min(_LAST_PUSH_BEFORE_EXPIRY_S, (granted_s - _ROUND_S // 2) // 2)
        times_before_expiry = (last_s, *(max(granted_s // divisor, last_s) for divisor in _EXPIRY_DIVISORS))
        return any(0 < left_s - before_s <= _ROUND_S for before_s in times_before_expiry)

    def _is_ours(self, binding: Binding) -> bool:
        tag = binding.sharing_tag or self._worker.registrar.rules.tag
        return self._cluster is None or self._cluster.is_this_node_responsible_for_record(tag, binding.origin_node)

    def _push(self, app: PushRecipient, left_s: int) -> None:
        address = app.push_parameters("refresh")
        if address["provider"].startswith("apns") and address["param"].endswith(".voip"):
            return  # iOS terminates an app that reports no call after a VoIP push
        self._worker.counters.add(REFRESH_PUSHES_SENT, 1)
        self._pending_count += 1
        lookup = start_push(self._worker, {"event": "refresh", **address, **_NO_CALL, "expires_in": left_s})
        if lookup.is_done:
            self.resume(lookup)
        else:
            lookup.waiter = self
