"""Sending of dialog event NOTIFYs (RFC 6665 §4.2.2) on behalf of the `notifier` process."""

from __future__ import annotations

from functools import partial

from proxy.core.client_request import UNANSWERED, ClientRequest
from proxy.core.context import WorkerContext
from proxy.core.next_hop.flows import reached_now
from proxy.errors import BadMessage, ShmError
from proxy.limits.counters import LOCK_TIMEOUTS, NOTIFIES
from proxy.shm.named_values import pairs
from proxy.subscriptions.notification import Notice
from proxy.subscriptions.subscriptions import WATCHER, Subscriptions

SILENT = (408, 481)  # these end the subscription; any other response keeps it
FIRST = 30  # highest notice number within a subscription's first three seconds
FIRST_S = 10.0  # those are retransmitted only this long: the subscriber may not exist


class Notifying:
    """One worker's NOTIFY sender, which also removes subscriptions that fail with 408 or 481.

    Each subscription has at most one NOTIFY in flight; meanwhile only the newest notice is queued.
    """

    def __init__(self, worker: WorkerContext, subscriptions: Subscriptions) -> None:
        self.worker = worker
        self.subscriptions = subscriptions
        self.under_way: dict[bytes, ClientRequest] = {}  # by subscription instance
        self.waiting: dict[bytes, Notice] = {}

    def hear(self, data: bytes) -> None:
        """Update the set of watchers that have reached their subscription limit."""
        self.subscriptions.greedy = frozenset(name for _, name in pairs(data))

    def send(self, data: bytes) -> None:
        """Send a NOTIFY, or queue it until the subscription's previous NOTIFY completes."""
        notice = Notice.decode(data)
        if notice.watcher.instance in self.under_way:
            self.waiting[notice.watcher.instance] = notice
        else:
            self.send_now(notice)

    def send_now(self, notice: Notice) -> None:
        """Build and send the NOTIFY for a notice immediately."""
        watcher, name = notice.watcher, notice.watcher.instance
        user = watcher.later.get(WATCHER, b"")
        try:
            way = notice.way(reached_now(self.worker, user, watcher.contact, watcher.received))
        except BadMessage:
            return
        self.worker.counters.add(NOTIFIES, 1)
        this = b"%b %d" % (name, notice.number)
        answered = partial(self.answered, notice)
        build = partial(notice.request, way)
        request = Notification(self.worker, "NOTIFY", this, build, answered)
        self.under_way[name] = request
        request.send_to(way.next_hop, way.socket)
        if notice.number <= FIRST:
            self.worker.layer.timers.start(self.worker.now, FIRST_S, request, 0)

    def answered(self, notice: Notice, status: int) -> None:
        """Handle a NOTIFY's result: end the subscription on 408 or 481, else send the next one."""
        name = notice.watcher.instance
        self.under_way.pop(name, None)
        following = self.waiting.pop(name, None)
        if status not in SILENT:
            if following is not None:
                self.send_now(following)
            return
        if status == UNANSWERED and notice.left:
            contact = notice.watcher.contact
            self.worker.log.info(
                "NOTIFY to subscriber timed out", watched=notice.aor, contact=contact
            )
        try:
            self.subscriptions.forget(notice.aor, name, self.worker.wall_ms)
        except ShmError:  # the next failed NOTIFY retries the removal
            self.worker.counters.add(LOCK_TIMEOUTS, 1)


class Notification(ClientRequest):
    """A NOTIFY request; the first ones of a subscription time out sooner than usual."""

    def fire(self, timer: int, now: float) -> None:
        """Abandon an initial NOTIFY that got no response, and report 408."""
        if not self.finished and self.client is not None:
            self.worker.layer.abandon(self.client)
            self.finish(UNANSWERED)
