"""Tests for webhook delivery to a server that rejects events, redirects or is down."""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer

from proxy.limits.counters import (
    WEBHOOK_EVENTS_DELIVERED,
    WEBHOOK_EVENTS_DROPPED,
    WEBHOOK_EVENTS_QUEUED,
    WEBHOOK_FAILURES,
)
from proxy.shm.event_file import MIN_FILE_BYTES
from proxy.shm.outbox import EventOutbox
from workers.lookups import webhook
from workers.lookups.webhook import WebhookSender, build_webhook_headers
from workers.settings.webhook import WebhookSettings
from workers.tables.runtime_dir import WEBHOOK_OUTBOX_FILE

MAX_ATTEMPTS = 60


class Receiver:
    """Webhook receiver whose response status depends on the events posted."""

    def __init__(self) -> None:
        self.status_for: Callable[[list[dict[str, Any]]], int] = lambda _: 200
        # path, webhook ID and event count of each request
        self.requests: list[tuple[str, str, int]] = []
        self.accepted: list[int] = []
        self.headers = {"Location": "/elsewhere"}

    async def serve(self, request: web.Request) -> web.Response:
        events = json.loads(await request.read())["events"]
        self.requests.append((request.path, request.headers["webhook-id"], len(events)))
        status = self.status_for(events)
        if status == 200:
            self.accepted += [event["number"] for event in events]
        return web.Response(status=status, headers=self.headers)


@pytest.fixture
def outbox(context) -> EventOutbox:
    path = str(context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE)
    EventOutbox.create(path, MIN_FILE_BYTES).close()
    return EventOutbox.open_exclusive(path)


@pytest.fixture
def receiver() -> Receiver:
    return Receiver()


@pytest.fixture
def send(context, receiver) -> Callable[[int], WebhookSender]:
    """Return a function that lets the sender make a given number of attempts."""

    async def play(attempts: int) -> WebhookSender:
        app = web.Application()
        app.router.add_post("/{path}", receiver.serve)
        async with TestServer(app) as server, ClientSession() as session:
            settings = WebhookSettings(url=str(server.make_url("/events")), batch=16)
            context.config = context.config.model_copy(update={"webhook": settings})
            webhook = WebhookSender(context)
            for _ in range(attempts):
                assert webhook.open_outbox()
                is_waiting = webhook.outbox.pending_event_count > 0
                assert await webhook.deliver_next_batch(session) == is_waiting, (
                    "the result says whether events were waiting"
                )
            return webhook

    return lambda attempts: asyncio.run(play(attempts))


def add(outbox: EventOutbox, numbers: range, text: bytes = b'{"type":"moved"}') -> None:
    for number in numbers:
        outbox.add(b"%032x" % number, text)


def counter_value(context, column: int) -> int:
    return int(context.tables.process_table.counter_total(column))


@pytest.mark.parametrize("status", [400, 413, 422])
def test_one_rejected_event_does_not_block_others(context, outbox, receiver, send, lines, status):
    add(outbox, range(1, 41))
    outbox.add(b"%032x" % 41, b'{"type":"poison"}')
    add(outbox, range(42, 61))
    receiver.status_for = lambda events: status if any(e["type"] == "poison" for e in events) else 200
    send(MAX_ATTEMPTS)
    assert sorted(set(receiver.accepted)) == [number for number in range(1, 61) if number != 41]
    assert outbox.pending_event_count == 0
    # the batch size grows again
    assert [count for _, _, count in receiver.requests[-4:]] == [2, 4, 8, 4]
    assert (counter_value(context, WEBHOOK_EVENTS_DELIVERED), counter_value(context, WEBHOOK_EVENTS_DROPPED)) == (59, 1)
    assert any(f"webhook rejected event id={41:032x} code={status}" in line for line in lines)


def test_many_rejected_events_in_a_row_do_not_block_others(context, outbox, receiver, send):
    def status_for(events: list[dict[str, Any]]) -> int:
        if receiver.accepted:  # from now on the newest event is rejected too
            add(outbox, range(99, 100), b'{"type":"expired"}')
        return 422 if any(event["type"] == "expired" for event in events) else 200

    add(outbox, range(1, 16), b'{"type":"expired"}')
    add(outbox, range(16, 17))
    receiver.status_for = status_for
    send(24)
    assert (outbox.last_delivered_sequence, {*receiver.accepted}) == (16, {16})
    assert counter_value(context, WEBHOOK_EVENTS_DROPPED) == 15, (
        "the last rejected event is kept until another one is accepted"
    )


@pytest.mark.parametrize(("events", "halves", "others"), [(5, [5, 2], 4), (12, [12, 6, 3], 10)])
def test_rejected_batch_is_halved_then_single_events_are_probed(outbox, receiver, send, events, halves, others):
    add(outbox, range(events))
    receiver.status_for = lambda _: 400
    send(len(halves) + 1)
    assert [count for _, _, count in receiver.requests] == halves + [1] * (1 + others)


def test_redirect_does_not_count_as_acceptance(context, outbox, receiver, send):
    add(outbox, range(1, 3))
    receiver.status_for = lambda events: 400 if events[0]["number"] == 1 else 307
    send(2)
    assert (outbox.pending_event_count, counter_value(context, WEBHOOK_EVENTS_DROPPED)) == (2, 0)
    assert {path for path, _, _ in receiver.requests} == {"/events"}


def test_transiently_rejected_event_is_resent(context, outbox, receiver, send):
    add(outbox, range(1, 3))
    receiver.status_for = lambda _: 400 if len(receiver.requests) < 3 else 200
    send(5)
    assert (outbox.pending_event_count, counter_value(context, WEBHOOK_EVENTS_DROPPED)) == (0, 0)
    assert set(receiver.accepted) == {1, 2}
    assert [count for _, _, count in receiver.requests[:2]] == [2, 1], "the rejected batch is halved"


@pytest.mark.parametrize("status", [302, 400, 401, 404, 500, 503])
def test_no_event_is_dropped_while_server_rejects_everything(context, outbox, receiver, send, status):
    add(outbox, range(1, 41))
    receiver.status_for = lambda _: status
    started_at = time.monotonic()
    webhook = send(MAX_ATTEMPTS)
    assert (webhook.backoff_s, webhook.retry_at >= started_at + 60) == (60, True)
    assert {path for path, _, _ in receiver.requests} == {"/events"}  # redirects are not followed
    # the same events are probed each time
    assert len({name for _, name, count in receiver.requests if count == 1}) < 12
    receiver.status_for = lambda _: 200
    receiver.accepted.clear()
    send(9)
    assert receiver.accepted == list(range(1, 41))
    assert counter_value(context, WEBHOOK_EVENTS_DROPPED) == 0


@pytest.mark.parametrize(
    ("status", "value", "delay_s"),
    [
        (429, "120", 120),
        (429, "99999", 600),
        (429, "0", 1),
        (429, "soon", 1),
        (503, "Fri, 31 Dec 2999 23:59:59 GMT", 600),
        (503, "Fri, 31 Dec 1999 23:59:59 GMT", 1),
        (410, "", 600),
    ],
)
def test_response_prolongs_the_backoff(outbox, receiver, send, status, value, delay_s):
    add(outbox, range(1, 3))
    receiver.status_for, receiver.headers = lambda _: status, {"Retry-After": value}
    started_at = time.monotonic()
    assert started_at + delay_s <= send(1).retry_at <= time.monotonic() + delay_s


def test_backoff_is_reset_when_server_recovers(context, outbox, receiver, send, lines):
    add(outbox, range(1, 41))
    receiver.status_for = lambda _: 503 if len(receiver.requests) < 10 else 200
    assert [send(attempts).backoff_s for attempts in (1, 2, 3, 4)] == [1, 2, 4, 0]
    assert counter_value(context, WEBHOOK_FAILURES) == 9
    assert counter_value(context, WEBHOOK_EVENTS_QUEUED) == 40, "as of the last attempt"
    assert "webhook recovered waiting=24" in lines[-1]
    assert sum("webhook delivery failed code=503" in line for line in lines) == 4, "each sender logs it once"


def run_until_backoff(sender: WebhookSender, monkeypatch: pytest.MonkeyPatch) -> Awaitable[None]:
    async def serve() -> None:
        with pytest.raises(TypeError):
            await sender.deliver_events_forever()

    # makes the first sleep raise, which ends the loop
    monkeypatch.setattr(webhook, "OUTBOX_POLL_INTERVAL_S", None)
    return serve()


@pytest.mark.parametrize("accepts", [False, True])
def test_unreachable_or_unresponsive_server_causes_backoff(context, outbox, monkeypatch, lines, accepts):
    monkeypatch.setattr(webhook, "RESPONSE_TIMEOUT_S", 0.02)
    monkeypatch.setattr(webhook, "MIN_RETRY_BACKOFF_S", 60.0)
    add(outbox, range(1, 3))
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if accepts:
            server.listen()
        settings = WebhookSettings(url=f"http://127.0.0.1:{server.getsockname()[1]}/")
        context.config = context.config.model_copy(update={"webhook": settings})
        asyncio.run(run_until_backoff(WebhookSender(context), monkeypatch))
    assert counter_value(context, WEBHOOK_FAILURES) == 1
    assert 'webhook delivery failed code="no answer"' in lines[-1]


def test_consecutive_batches_are_signed_as_documented(context, outbox, monkeypatch):
    key, requests = b"0123456789abcdef", []

    async def serve(request: web.Request) -> web.Response:
        headers = request.headers
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode()
        digest = hmac.digest(key, signed + await request.read(), "sha256")
        is_genuine = headers["webhook-signature"] == f"v1,{base64.b64encode(digest).decode()}"
        requests.append((is_genuine, request.content_type, dict(request.cookies)))
        return web.Response(status=204, headers={"Set-Cookie": "a=b"})

    async def play() -> None:
        app = web.Application()
        app.router.add_post("/", serve)
        async with TestServer(app) as server:
            secret = f"whsec_{base64.b64encode(key).decode()}"
            settings = WebhookSettings(url=str(server.make_url("/")), batch=1, secret=secret)
            context.config = context.config.model_copy(update={"webhook": settings})
            await run_until_backoff(WebhookSender(context), monkeypatch)

    add(outbox, range(3))
    asyncio.run(play())
    assert (requests, outbox.pending_event_count) == ([(True, "application/json", {})] * 3, 0)


def test_outbox_file_being_created_is_waited_for(context, monkeypatch, lines):
    (context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE).write_bytes(bytes(8_192))
    asyncio.run(run_until_backoff(WebhookSender(context), monkeypatch))
    assert "cannot read webhook queue" in lines[-1]


def test_events_lost_to_full_outbox_are_counted(context, outbox, receiver, send, lines):
    add(outbox, range(9_000), b'{"type":"%b"}' % (b"x" * 200))
    waiting = [event.sequence_number for event in outbox.pending_events(9_000)]
    assert 1_000 < len(waiting) < 8_000
    receiver.status_for = lambda _: 200 if len(receiver.requests) > 1 else 503
    send(3)
    assert receiver.accepted == waiting[:32]
    assert counter_value(context, WEBHOOK_EVENTS_DROPPED) == 9_000 - len(waiting)
    assert any(f"webhook events lost events={9_000 - len(waiting)}" in line for line in lines)


def test_batch_size_is_limited_in_bytes(context):
    path = str(context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE)
    EventOutbox.create(path, 4 << 20).close()
    outbox = EventOutbox.open_exclusive(path)
    add(outbox, range(30), b'{"type":"%b"}' % (b"x" * 50_000))
    batch = WebhookSender(context).next_batch(outbox)
    assert [event.sequence_number for event in batch] == list(range(1, (1 << 20) // 50_011 + 1))
    outbox.last_delivered_sequence = 30
    add(outbox, range(30, 32), b'{"type":"%b"}' % (b"x" * (1 << 20)))
    assert [event.sequence_number for event in WebhookSender(context).next_batch(outbox)] == [31], (
        "a batch has at least one event"
    )


def test_reload_reduces_batch_size_at_once(context, outbox):
    """Large batches may be the reason why the server fails."""
    add(outbox, range(9))
    sender = WebhookSender(context)
    context.config = context.config.model_copy(update={"webhook": WebhookSettings(batch=4)})
    assert [pending_event.sequence_number for pending_event in sender.next_batch(outbox)] == [1, 2, 3, 4]


def test_the_same_events_have_the_same_id_whenever_they_are_sent():
    first, again = (build_webhook_headers(b"{}", "", now) for now in (1, 2))
    assert again == {**first, "webhook-timestamp": "2"}
    assert build_webhook_headers(b"[]", "", 1)["webhook-id"] != first["webhook-id"]
    assert len(first["webhook-id"]) == len("msg_") + 32, "a short ID would collide, and receivers drop duplicates"


def test_recreated_outbox_file_is_reopened(context, outbox):
    webhook = WebhookSender(context)
    assert webhook.open_outbox()
    first = webhook.outbox
    assert webhook.open_outbox()
    assert webhook.outbox is first
    path = context.config.node.runtime_dir / WEBHOOK_OUTBOX_FILE
    path.rename(path.with_suffix(".old"))  # rename, so that the inode number is not reused
    assert not webhook.open_outbox()
    EventOutbox.create(str(path), MIN_FILE_BYTES).close()
    assert webhook.open_outbox()
    assert webhook.outbox is not first
