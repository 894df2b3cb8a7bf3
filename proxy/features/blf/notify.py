"""Sending of dialog event NOTIFYs (RFC 6665 §4.2.2) on behalf of the `notifier` process."""

from __future__ import annotations

from functools import partial

from proxy.core.client_request import STATUS_TIMEOUT, UacRequest
from proxy.core.context import WorkerContext
from proxy.core.next_hop.leg_route import LegRoute
from proxy.dialog.feature_state.trunk import Trunk
from proxy.errors import BadMessage, ShmError
from proxy.limits.counters import LOCK_TIMEOUTS, NOTIFY_REQUESTS_SENT
from proxy.shm.named_values import decode_pairs
from proxy.subscriptions.notification import Notification
from proxy.subscriptions.subscriptions import TRUNK_FIELD, TRUNK_HOST_FIELD, WATCHER_URI_FIELD, Subscriptions

_SUBSCRIPTION_ENDING_STATUSES = (408, 481)  # these end the subscription; any other response keeps it
MAX_CSEQ_WITH_SHORT_TIMEOUT = 30  # highest CSeq within a subscription's first three seconds
# initial NOTIFYs are retransmitted only this long, because the subscriber may not exist
_INITIAL_NOTIFY_TIMEOUT_S = 10.0


class NotifySender:
    """One worker's sender of BLF and presence NOTIFY requests.

    It removes a subscription whose NOTIFY fails with 408 or 481. Each subscription has at most one
    NOTIFY in flight; of those that follow meanwhile, only the newest is queued.
    """

    def __init__(self, worker: WorkerContext, subscriptions: Subscriptions) -> None:
        self.worker = worker
        self.subscriptions = subscriptions
        self.in_flight_notifies: dict[bytes, UacRequest] = {}  # by subscription instance
        self.queued_notifies: dict[bytes, Notification] = {}

    def set_watchers_at_subscription_limit(self, encoded_watchers: bytes) -> None:
        """Update this worker's list of the BLF subscribers that already watch the maximum number of users.

        `encoded_watchers` is the encoded list.
        """
        self.subscriptions.watchers_at_subscription_limit = frozenset(
            name for _, name in decode_pairs(encoded_watchers)
        )

    def send_or_queue_notify(self, data: bytes) -> None:
        """Send a NOTIFY, or queue it until the subscription's previous NOTIFY completes.

        `data` is the encoded `Notification`. It replaces any NOTIFY that is already queued for the
        subscription.
        """
        notification = Notification.decode(data)
        if notification.watcher.instance in self.in_flight_notifies:
            self.queued_notifies[notification.watcher.instance] = notification
        else:
            self._send_now(notification)

    def _send_now(self, notification: Notification) -> None:
        """Build and send a NOTIFY at once, without checking whether an earlier one still awaits its response."""
        fields, subscription_id = notification.watcher.optional_fields, notification.watcher.instance
        trunk = Trunk.decode(fields[TRUNK_FIELD]) if TRUNK_FIELD in fields else None
        watcher = notification.watcher
        route = LegRoute(self.worker, watcher.contact, watcher.path, watcher.socket, watcher.received)
        try:
            route.lead_to(fields.get(WATCHER_URI_FIELD, b""), fields.get(TRUNK_HOST_FIELD, b""), trunk)
        except BadMessage:
            return
        self.worker.counters.add(NOTIFY_REQUESTS_SENT, 1)
        branch_seed = b"%b %d" % (subscription_id, notification.cseq)
        on_result = partial(self._on_notify_result, notification)
        build = partial(notification.build_request, route.destination)
        request = _NotifyRequest(self.worker, "NOTIFY", branch_seed, build, on_result)
        self.in_flight_notifies[subscription_id] = request
        request.send_on_leg(route)
        if notification.cseq <= MAX_CSEQ_WITH_SHORT_TIMEOUT:
            self.worker.transaction_layer.timers.start(self.worker.now, _INITIAL_NOTIFY_TIMEOUT_S, request, 0)

    def _on_notify_result(self, completed_notify: Notification, status: int) -> None:
        """Handle a NOTIFY's result: end the subscription on 408 or 481, else send the next one."""
        subscription_id = completed_notify.watcher.instance
        self.in_flight_notifies.pop(subscription_id, None)
        notification = self.queued_notifies.pop(subscription_id, None)
        if status not in _SUBSCRIPTION_ENDING_STATUSES:
            if notification is not None:
                self._send_now(notification)
            return
        if status == STATUS_TIMEOUT and completed_notify.expires_s:
            contact = completed_notify.watcher.contact
            self.worker.log.info("NOTIFY to subscriber timed out", watched=completed_notify.aor, contact=contact)
        try:
            self.subscriptions.terminate_silently(completed_notify.aor, subscription_id, self.worker.wall_ms)
        except ShmError:  # the next failed NOTIFY retries the removal
            self.worker.counters.add(LOCK_TIMEOUTS, 1)


class _NotifyRequest(UacRequest):
    """An outgoing BLF or presence NOTIFY. The first NOTIFYs of a subscription have a shorter
    response timeout than later ones.
    """

    def on_timer(self, timer: int, now: float) -> None:
        """Give up on one of a subscription's first NOTIFYs when its shortened response timeout
        expires, and report 408.
        """
        if timer:
            super().on_timer(timer, now)
        elif not self.is_finished and self.client_transaction is not None:
            self.worker.transaction_layer.abandon_transaction(self.client_transaction)
            self.report_final_status(STATUS_TIMEOUT)
