"""Delivers events to `[webhook] url`, in batches and in order.

The last accepted event is recorded in the outbox file, so a restarted process resumes there.
Signatures follow Standard Webhooks (standardwebhooks.com).
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import time
from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError
from proxy.limits.counters import (
    WEBHOOK_DROPPED,
    WEBHOOK_EVENTS,
    WEBHOOK_FAILURES,
    WEBHOOK_WAITING,
)
from proxy.shm.outbox import Outbox, Waiting
from workers.settings.webhook import key_of
from workers.tables.runtime_dir import WEBHOOK

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from workers.runtime.child import Child

LOOK_S: Final = 0.2  # polling interval for new events
SHORTEST_S: Final = 1.0  # first backoff after a failure; doubles on each further one
LONGEST_S: Final = 60.0
ANSWER_S: Final = 10.0  # HTTP response timeout
BATCH_BYTES: Final = 1 << 20
AT_FAULT: Final = {400, 413, 422}  # statuses that may mean an event itself is invalid
OTHERS: Final = 9  # later events to try after a rejected one, before trying the newest


class Webhook:
    """Sender of queued events to the webhook URL, with batching and retries."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self.path = child.config.node.runtime_dir / WEBHOOK
        self.counters = child.tables.slots.counters(child.slot)
        self.outbox: Outbox | None = None
        self.inode = 0
        self.most = child.config.webhook.batch  # current batch size
        self.taken: list[Waiting] = []  # accepted out of order; reused to test the server
        self.pause_s = 0.0
        self.again_at = 0.0

    async def serve(self) -> None:
        """Deliver events as they arrive; never returns."""
        import aiohttp

        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=1),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "sipherd", "Content-Type": "application/json"},
            timeout=aiohttp.ClientTimeout(total=ANSWER_S),
        ) as session:
            while True:
                is_more = False
                try:
                    if self.open() and time.monotonic() >= self.again_at:
                        is_more = await self.deliver(session)
                except ShmError as error:  # the outbox file is still being created
                    self.child.log.debug("cannot read webhook queue", reason=error)
                if not is_more:
                    await asyncio.sleep(LOOK_S)

    def open(self) -> bool:
        """Open the timekeeper's outbox file, again if it was replaced; False if it is missing."""
        try:
            inode = self.path.stat().st_ino
        except FileNotFoundError:
            return False
        if self.outbox is None or inode != self.inode:
            self.outbox, self.inode = Outbox.join(str(self.path)), inode
        self.counters.set(WEBHOOK_WAITING, self.outbox.backlog)
        return True

    async def deliver(self, session: ClientSession) -> bool:
        """Send the next batch of events; return False if there was none."""
        assert self.outbox is not None
        batch = self.next_batch(self.outbox)
        if not batch:
            return False
        status = await self.send(session, batch)
        if status in AT_FAULT and len(batch) > 1:
            self.most = len(batch) // 2  # bisect to find the rejected event
        elif status in AT_FAULT and await self.is_to_blame(session, batch):
            self.outbox.accepted = batch[0].number
            self.counters.add(WEBHOOK_DROPPED)
            self.child.log.error("webhook rejected event", id=batch[0].id, code=status)
        elif 200 <= status < 300:
            self.outbox.accepted = batch[-1].number
            self.counters.add(WEBHOOK_EVENTS, len(batch))
            self.most = min(2 * self.most, self.child.config.webhook.batch)
            if self.pause_s:
                self.child.log.notice("webhook recovered", waiting=self.outbox.backlog)
            self.pause_s = 0.0
        else:
            self.counters.add(WEBHOOK_FAILURES)
            if not self.pause_s:
                self.child.log.warning("webhook delivery failed", code=status or "no answer")
            self.pause_s = min(max(SHORTEST_S, 2 * self.pause_s), LONGEST_S)
            self.again_at = time.monotonic() + self.pause_s
        return True

    def next_batch(self, outbox: Outbox) -> list[Waiting]:
        """Return the next batch of events, and count any that were overwritten as dropped."""
        events = outbox.waiting(min(self.most, self.child.config.webhook.batch))
        if events and (lost := events[0].number - outbox.accepted - 1):
            outbox.accepted += lost
            self.counters.add(WEBHOOK_DROPPED, lost)
            self.child.log.error("webhook events lost", events=lost)
        size = 0
        for place, event in enumerate(events):
            size += len(event.text)
            if size > BATCH_BYTES and place:
                return events[:place]
        return events

    async def is_to_blame(self, session: ClientSession, refused: list[Waiting]) -> bool:
        """Return True if the server accepts later events but still rejects this one.

        In that case the event is at fault, not the server.
        """
        assert self.outbox is not None
        others = (*self.taken, *self.outbox.waiting(OTHERS + 1), *self.outbox.newest())
        for other in dict.fromkeys(others):
            if other.number > refused[0].number and 200 <= await self.send(session, [other]) < 300:
                self.taken = [other]
                return await self.send(session, refused) in AT_FAULT
        return False

    async def send(self, session: ClientSession, batch: list[Waiting]) -> int:
        """POST a batch of events; return the HTTP status, or 0 if there was no response."""
        from aiohttp import ClientError

        settings = self.child.config.webhook
        body = body_of(batch)
        headers = headers_of(body, settings.secret, int(time.time()))
        try:
            async with session.post(
                settings.url, data=body, headers=headers, allow_redirects=False
            ) as response:
                return response.status
        except (ClientError, OSError, ValueError) as error:
            self.child.log.debug("webhook unreachable", error=type(error).__name__)
            return 0


def body_of(batch: list[Waiting]) -> bytes:
    """Encode a batch of events as JSON, each with its ID and sequence number."""
    events = (b'{"id":"%b","number":%d,%b' % (one.id, one.number, one.text[1:]) for one in batch)
    return b'{"events":[%b]}' % b",".join(events)


def headers_of(body: bytes, secret: str, now: int) -> dict[str, str]:
    """Build the Standard Webhooks headers; the same body always gets the same ID."""
    name = "msg_" + hashlib.sha256(body).hexdigest()[:32]
    headers = {"webhook-id": name, "webhook-timestamp": str(now)}
    if secret:
        signed = hmac.digest(key_of(secret), b"%b.%d.%b" % (name.encode(), now, body), "sha256")
        headers["webhook-signature"] = "v1," + base64.b64encode(signed).decode()
    return headers
