"""Sends events to the web server of `[webhook] url`, in batches and in their order.

What it has accepted is noted in the file of events, so whoever takes this process's place goes on
there. Signatures are those of Standard Webhooks (standardwebhooks.com).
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

LOOK_S: Final = 0.2  # between two looks for events
SHORTEST_S: Final = 1.0  # the first pause after a failure; each further one is twice as long
LONGEST_S: Final = 60.0
ANSWER_S: Final = 10.0  # that the web server may take
BATCH_BYTES: Final = 1 << 20
AT_FAULT: Final = {400, 413, 422}  # by these it says that something is wrong with an event
OTHERS: Final = 9  # events behind a refused one that are tried, before the newest is


class Webhook:
    """One web server's events."""

    def __init__(self, child: Child) -> None:
        self.child = child
        self.path = child.config.node.runtime_dir / WEBHOOK
        self.counters = child.tables.slots.counters(child.slot)
        self.outbox: Outbox | None = None
        self.inode = 0
        self.most = child.config.webhook.batch  # events at a time
        self.taken: list[Waiting] = []  # out of its turn: it may vouch for the server again
        self.pause_s = 0.0
        self.again_at = 0.0

    async def serve(self) -> None:
        """Send what comes, for ever."""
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
                except ShmError as error:  # it is just being made
                    self.child.log.debug("events cannot be read", reason=error)
                if not is_more:
                    await asyncio.sleep(LOOK_S)

    def open(self) -> bool:
        """Have the file open that the timekeeper writes; it may have made another."""
        try:
            inode = self.path.stat().st_ino
        except FileNotFoundError:
            return False
        if self.outbox is None or inode != self.inode:
            self.outbox, self.inode = Outbox.join(str(self.path)), inode
        self.counters.set(WEBHOOK_WAITING, self.outbox.backlog)
        return True

    async def deliver(self, session: ClientSession) -> bool:
        """Send the next batch; whether there was any."""
        assert self.outbox is not None
        batch = self.next_batch(self.outbox)
        if not batch:
            return False
        status = await self.send(session, batch)
        if status in AT_FAULT and len(batch) > 1:
            self.most = len(batch) // 2  # to find the one that it does not like
        elif status in AT_FAULT and await self.is_to_blame(session, batch):
            self.outbox.accepted = batch[0].number
            self.counters.add(WEBHOOK_DROPPED)
            self.child.log.error("event refused by the webhook", id=batch[0].id, code=status)
        elif 200 <= status < 300:
            self.outbox.accepted = batch[-1].number
            self.counters.add(WEBHOOK_EVENTS, len(batch))
            self.most = min(2 * self.most, self.child.config.webhook.batch)
            if self.pause_s:
                self.child.log.notice("webhook answers again", waiting=self.outbox.backlog)
            self.pause_s = 0.0
        else:
            self.counters.add(WEBHOOK_FAILURES)
            if not self.pause_s:
                self.child.log.warning("webhook fails", code=status or "no answer")
            self.pause_s = min(max(SHORTEST_S, 2 * self.pause_s), LONGEST_S)
            self.again_at = time.monotonic() + self.pause_s
        return True

    def next_batch(self, outbox: Outbox) -> list[Waiting]:
        """The next events that go together; those that were overwritten are counted."""
        events = outbox.waiting(min(self.most, self.child.config.webhook.batch))
        if events and (lost := events[0].number - outbox.accepted - 1):
            outbox.accepted += lost
            self.counters.add(WEBHOOK_DROPPED, lost)
            self.child.log.error("events lost for the webhook", events=lost)
        size = 0
        for place, event in enumerate(events):
            size += len(event.text)
            if size > BATCH_BYTES and place:
                return events[:place]
        return events

    async def is_to_blame(self, session: ClientSession, refused: list[Waiting]) -> bool:
        """Whether others are taken, and this event is not: then it is not the server's state."""
        assert self.outbox is not None
        others = (*self.taken, *self.outbox.waiting(OTHERS + 1), *self.outbox.newest())
        for other in dict.fromkeys(others):
            if other.number > refused[0].number and 200 <= await self.send(session, [other]) < 300:
                self.taken = [other]
                return await self.send(session, refused) in AT_FAULT
        return False

    async def send(self, session: ClientSession, batch: list[Waiting]) -> int:
        """POST some events; the status, 0 without an answer."""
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
            self.child.log.debug("webhook not reached", error=type(error).__name__)
            return 0


def body_of(batch: list[Waiting]) -> bytes:
    """The events as JSON, each with what it is known by."""
    events = (b'{"id":"%b","number":%d,%b' % (one.id, one.number, one.text[1:]) for one in batch)
    return b'{"events":[%b]}' % b",".join(events)


def headers_of(body: bytes, secret: str, now: int) -> dict[str, str]:
    """What says who sends it; the same events have the same id each time."""
    name = "msg_" + hashlib.sha256(body).hexdigest()[:32]
    headers = {"webhook-id": name, "webhook-timestamp": str(now)}
    if secret:
        signed = hmac.digest(key_of(secret), b"%b.%d.%b" % (name.encode(), now, body), "sha256")
        headers["webhook-signature"] = "v1," + base64.b64encode(signed).decode()
    return headers
