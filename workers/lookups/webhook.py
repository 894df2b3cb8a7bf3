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
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from math import inf
from typing import TYPE_CHECKING, Final

from proxy.errors import ShmError
from proxy.limits.counters import (
    WEBHOOK_EVENTS_DELIVERED,
    WEBHOOK_EVENTS_DROPPED,
    WEBHOOK_EVENTS_QUEUED,
    WEBHOOK_FAILURES,
)
from proxy.shm.outbox import EventOutbox, UndeliveredEvent
from workers.settings.webhook import decode_webhook_secret
from workers.system.tls_client import create_client_context
from workers.tables.runtime_dir import WEBHOOK_OUTBOX_FILE

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from workers.runtime.child import ChildProcessContext

OUTBOX_POLL_INTERVAL_S: Final = 0.2  # polling interval for new events
MIN_RETRY_BACKOFF_S: Final = 1.0  # first backoff after a failure; doubles on each further one
_MAX_RETRY_BACKOFF_S: Final = 60.0
_MAX_RETRY_AFTER_S: Final = 600  # the queue fills meanwhile
RESPONSE_TIMEOUT_S: Final = 30.0  # Standard Webhooks recommends 15 to 30
_MAX_EVENT_BATCH_BYTES: Final = 1 << 20
# statuses that may mean an event itself is invalid
_INVALID_EVENT_HTTP_STATUSES: Final = {400, 413, 422}
# later events to try after a rejected one, before trying the newest
_MAX_LATER_EVENTS_TO_PROBE_SERVER: Final = 9


class WebhookSender:
    """Sender of queued events to the webhook URL, with batching and retries."""

    def __init__(self, process_context: ChildProcessContext) -> None:
        self.process_context = process_context
        self.outbox_path = process_context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE
        self.counters = process_context.tables.process_table.counters(process_context.process_table_row)
        self.outbox: EventOutbox | None = None
        self.outbox_file_inode = 0
        self.batch_size = process_context.config.webhook.batch  # current batch size
        # accepted out of order; reused to test the server
        self.accepted_probe_events: list[UndeliveredEvent] = []
        self.backoff_s = 0.0
        self.retry_at = 0.0
        self._retry_after_s = 0.0  # of the last response

    async def deliver_events_forever(self) -> None:
        """Deliver events as they arrive; never returns."""
        import aiohttp

        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=1, ssl=create_client_context()),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "sipherd", "Content-Type": "application/json"},
            timeout=aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S),
        ) as session:
            while True:
                has_more = False
                try:
                    if self.open_outbox() and time.monotonic() >= self.retry_at:
                        has_more = await self.deliver_next_batch(session)
                except ShmError as error:  # the outbox file is still being created
                    self.process_context.log.debug("cannot read webhook queue", reason=error)
                if not has_more:
                    await asyncio.sleep(OUTBOX_POLL_INTERVAL_S)

    def open_outbox(self) -> bool:
        """Open the file of queued webhook events, or reopen it if it has been replaced.

        Return False if the file does not exist. It is written by the process that runs the periodic
        maintenance (the timekeeper).
        """
        try:
            inode = self.outbox_path.stat().st_ino
        except FileNotFoundError:
            return False
        if self.outbox is None or inode != self.outbox_file_inode:
            self.outbox, self.outbox_file_inode = (EventOutbox.open_shared(str(self.outbox_path)), inode)
        self.counters.set(WEBHOOK_EVENTS_QUEUED, self.outbox.pending_event_count)
        return True

    async def deliver_next_batch(self, session: ClientSession) -> bool:
        """Send the next batch of events; return False if there was none."""
        assert self.outbox is not None
        batch = self.next_batch(self.outbox)
        if not batch:
            return False
        status = await self._post_batch(session, batch)
        if status in _INVALID_EVENT_HTTP_STATUSES and len(batch) > 1:
            self.batch_size = len(batch) // 2  # bisect to find the rejected event
        elif status in _INVALID_EVENT_HTTP_STATUSES and await self._is_event_invalid(session, batch):
            self.outbox.last_delivered_sequence = batch[0].sequence_number
            self.counters.add(WEBHOOK_EVENTS_DROPPED)
            self.process_context.log.error("webhook rejected event", id=batch[0].id, code=status)
        elif 200 <= status < 300:
            self.outbox.last_delivered_sequence = batch[-1].sequence_number
            self.counters.add(WEBHOOK_EVENTS_DELIVERED, len(batch))
            self.batch_size = min(2 * self.batch_size, self.process_context.config.webhook.batch)
            if self.backoff_s:
                self.process_context.log.notice("webhook recovered", waiting=self.outbox.pending_event_count)
            self.backoff_s = 0.0
        else:
            self.counters.add(WEBHOOK_FAILURES)
            if not self.backoff_s:
                self.process_context.log.warning("webhook delivery failed", code=status or "no answer")
            self.backoff_s = min(max(MIN_RETRY_BACKOFF_S, 2 * self.backoff_s), _MAX_RETRY_BACKOFF_S)
            self.retry_at = time.monotonic() + max(self.backoff_s, self._retry_after_s)
        return True

    def next_batch(self, outbox: EventOutbox) -> list[UndeliveredEvent]:
        """Return the oldest undelivered events in `outbox`, as many as fit into one POST. Events
        that were overwritten in the full outbox before delivery are logged and counted as dropped.
        """
        events = outbox.pending_events(min(self.batch_size, self.process_context.config.webhook.batch))
        if events and (lost := events[0].sequence_number - outbox.last_delivered_sequence - 1):
            outbox.last_delivered_sequence += lost
            self.counters.add(WEBHOOK_EVENTS_DROPPED, lost)
            self.process_context.log.error("webhook events lost", events=lost)
        size = 0
        for index, event in enumerate(events):
            size += len(event.text)
            if size > _MAX_EVENT_BATCH_BYTES and index:
                return events[:index]
        return events

    async def _is_event_invalid(self, session: ClientSession, rejected_event: list[UndeliveredEvent]) -> bool:
        """Find out whether the webhook server rejected an event because it is invalid; True if so.

        The server might instead be broken and reject everything. To test that, later events are
        posted. If the server accepts one, `rejected_event` (a batch of one event) is posted again.
        It counts as invalid only if it is rejected a second time.
        """
        assert self.outbox is not None
        probe_events = (
            *self.accepted_probe_events,
            *self.outbox.pending_events(_MAX_LATER_EVENTS_TO_PROBE_SERVER + 1),
            *self.outbox.peek_newest_event_as_list(),
        )
        for probe_event in dict.fromkeys(probe_events):
            if (
                probe_event.sequence_number > rejected_event[0].sequence_number
                and 200 <= await self._post_batch(session, [probe_event]) < 300
            ):
                self.accepted_probe_events = [probe_event]
                return await self._post_batch(session, rejected_event) in _INVALID_EVENT_HTTP_STATUSES
        return False

    async def _post_batch(self, session: ClientSession, batch: list[UndeliveredEvent]) -> int:
        """POST a batch of events; return the HTTP status, or 0 if there was no response."""
        from aiohttp import ClientError

        settings = self.process_context.config.webhook
        body = _build_webhook_body(batch)
        headers = build_webhook_headers(body, settings.secret, int(time.time()))
        self._retry_after_s = 0
        try:
            async with session.post(settings.url, data=body, headers=headers, allow_redirects=False) as response:
                delay_s = _parse_retry_after(response.headers.get("Retry-After", ""), time.time())
                # Stopping for good at a 410, as Standard Webhooks advises, would let one wrong response lose events.
                self._retry_after_s = min(inf if response.status == HTTPStatus.GONE else delay_s, _MAX_RETRY_AFTER_S)
                return response.status
        except (ClientError, OSError, ValueError) as error:
            self.process_context.log.debug("webhook unreachable", error=type(error).__name__)
            return 0


def _parse_retry_after(value: str, now: float) -> float:
    """Return the seconds of a Retry-After header, which may be a date (RFC 9110 §10.2.3); 0 if it is invalid."""
    try:
        return float(value) if value.isdecimal() else parsedate_to_datetime(value).timestamp() - now
    except (ValueError, OverflowError):
        return 0.0


def _build_webhook_body(batch: list[UndeliveredEvent]) -> bytes:
    """Build the JSON body of a webhook POST: `{"events": [...]}`.

    The fields `id` and `number` (the sequence number) are added to each event.
    """
    events = (
        b'{"id":"%b","number":%d,%b' % (pending_event.id, pending_event.sequence_number, pending_event.text[1:])
        for pending_event in batch
    )
    return b'{"events":[%b]}' % b",".join(events)


def build_webhook_headers(body: bytes, secret: str, now: int) -> dict[str, str]:
    """Build the HTTP headers of a webhook POST, as defined by the Standard Webhooks specification.

    `webhook-id` is a hash of the body, so a retry has the same ID. The request is signed only if
    `secret` is not empty.
    """
    name = "msg_" + hashlib.sha256(body).hexdigest()[:32]
    headers = {"webhook-id": name, "webhook-timestamp": str(now)}
    if secret:
        signature = hmac.digest(decode_webhook_secret(secret), b"%b.%d.%b" % (name.encode(), now, body), "sha256")
        headers["webhook-signature"] = "v1," + base64.b64encode(signature).decode()
    return headers
