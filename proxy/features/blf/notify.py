"""NOTIFYs to those who watch calls (RFC 6665 §4.2.2), as the process `notifier` wants them."""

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

SILENT = (408, 481)  # its telephone is gone, or has forgotten it; any other answer will do
FIRST = 30  # notices of a subscription's first three seconds, by their number
FIRST_S = 10.0  # that they are repeated: nobody may be there who wants to know


class Notifying:
    """Sends what one worker is told to, and hears which subscriptions telephones have forgotten.

    A telephone is told one thing at a time: while it has not answered, the newest notice waits.
    """

    def __init__(self, worker: WorkerContext, subscriptions: Subscriptions) -> None:
        self.worker = worker
        self.subscriptions = subscriptions
        self.under_way: dict[bytes, ClientRequest] = {}  # by the names of the subscriptions
        self.waiting: dict[bytes, Notice] = {}

    def hear(self, data: bytes) -> None:
        """Who watches too many users to be given another."""
        self.subscriptions.greedy = frozenset(name for _, name in pairs(data))

    def send(self, data: bytes) -> None:
        """Send one NOTIFY, as soon as the last one to this watcher is answered."""
        notice = Notice.decode(data)
        if notice.watcher.instance in self.under_way:
            self.waiting[notice.watcher.instance] = notice
        else:
            self.send_now(notice)

    def send_now(self, notice: Notice) -> None:
        """Send it."""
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
        """A subscription ends by its time, or when its telephone does not know it, or is silent."""
        name = notice.watcher.instance
        self.under_way.pop(name, None)
        following = self.waiting.pop(name, None)
        if status not in SILENT:
            if following is not None:
                self.send_now(following)
            return
        if status == UNANSWERED and notice.left:
            contact = notice.watcher.contact
            self.worker.log.info("watcher is silent", watched=notice.aor, contact=contact)
        try:
            self.subscriptions.forget(notice.aor, name, self.worker.wall_ms)
        except ShmError:  # the next notification tells it again
            self.worker.counters.add(LOCK_TIMEOUTS, 1)


class Notification(ClientRequest):
    """A NOTIFY, of which the first is not repeated for as long as others."""

    def fire(self, timer: int, now: float) -> None:
        """Nobody has answered the first one."""
        if not self.finished and self.client is not None:
            self.worker.layer.abandon(self.client)
            self.finish(UNANSWERED)
