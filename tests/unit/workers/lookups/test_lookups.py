"""Tests for the HTTP lookups process: concurrency limits, size limits and failure reports."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import time
from collections.abc import Awaitable, Callable
from select import POLLIN, poll
from struct import unpack_from
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from proxy.features.lookups.http_lookup import (
    LOOKUP_LIMIT_EXCEEDED,
    LOOKUP_OK,
    LOOKUP_RESPONSE_TOO_LARGE,
    LOOKUP_TIMED_OUT,
    LOOKUP_UNREACHABLE,
    PUSH_NOTIFICATION_URL_MARKER,
    HttpLookupRequest,
)
from workers.lookups.process import PUSH_FAILURE_WARNING_INTERVAL_S, HttpLookupService
from workers.runtime.child import ChildProcessContext
from workers.runtime.mailbox import IpcMailbox
from workers.settings.push import PushSettings
from workers.settings.routing import HttpLookupSettings
from workers.settings.webhook import WebhookSettings

PUSH = json.dumps({"provider": "fcm"}).encode()
Scenario = Callable[[HttpLookupService, str], Awaitable[None]]
Play = Callable[[Scenario], list[tuple[int, int, int]]]


async def finish_queries(service: HttpLookupService) -> None:
    while service.active_lookup_count or service.push_tasks:
        await asyncio.sleep(0.001)


@pytest.fixture
def play(context: Any) -> Play:
    """Return a scenario runner that gives (number, status, failure) for each worker result.

    The test server responds to /N with N bytes, and to /0 too late.
    """

    pushes = []

    async def serve(request: web.Request) -> web.StreamResponse:
        if request.path == "/away":
            raise web.HTTPFound("/5")
        if request.path == "/plain":
            headers = (request.headers["User-Agent"], request.headers["Accept-Encoding"])
            status = 200 if headers == ("sipherd", "identity") else 400
            packed = gzip.compress(bytes(999))
            return web.Response(status=status, body=packed, headers={"Content-Encoding": "gzip"})
        if request.path == "/pieces":
            await (response := web.StreamResponse()).prepare(request)
            for _ in range(2):
                await response.write(bytes(151))
                for _ in range(9):  # loop iterations in which the client reads it
                    await asyncio.sleep(0)
            return response
        if request.path == "/posted":
            is_expected_post = (request.method, request.content_type) == ("POST", "text/x")
            return web.Response(status=201 if is_expected_post else 400)
        if request.path.startswith("/push"):
            pushes.append(request.path)
            if len(pushes) == 1:
                request.transport.abort()
            _, _, headers = request.path.partition("-")
            return web.Response(status=int(headers[:3] or 200), text=headers)
        size = int(request.path[1:])
        if not size:
            await asyncio.sleep(0.3)
        return web.Response(body=bytes(size))

    async def run(ask: Scenario) -> None:
        app = web.Application()
        app.router.add_route("*", "/{path}", serve)
        async with TestServer(app) as server:
            url = str(server.make_url("/"))
            settings = {
                "lookups": HttpLookupSettings(enabled=True, at_once=2, answer_bytes=300),
                "push": PushSettings(url=f"{url}0", at_once=3),
            }
            context.config = context.config.model_copy(update=settings)
            requester = HttpLookupService(context, IpcMailbox.open(4_096))
            await ask(requester, url)
            await requester.client.close()

    def played(ask: Scenario) -> list[tuple[int, int, int]]:
        asyncio.run(run(ask))
        return [unpack_from("<QHB", data, 1) for *_, data in context.tables.inbox(1).pop_batch(100)]

    return played


def test_pushes_and_lookups_have_separate_concurrency_limits(play):
    async def ask(requester: HttpLookupService, url: str) -> None:
        started_at = time.monotonic()
        for number in range(1, 5):
            requester.start_query(HttpLookupRequest(number, 1, 40, f"{url}0"))
            requester.start_query(HttpLookupRequest(10 + number, 1, 40, PUSH_NOTIFICATION_URL_MARKER, "", PUSH))
        assert (requester.active_lookup_count, len(requester.push_tasks)) == (2, 3)
        await finish_queries(requester)
        assert time.monotonic() - started_at > 0.039, "each request got its full timeout"

    results = play(ask)
    assert results[:3] == [(3, 0, LOOKUP_LIMIT_EXCEEDED), (4, 0, LOOKUP_LIMIT_EXCEEDED), (14, 0, LOOKUP_LIMIT_EXCEEDED)]
    assert sorted(results[3:]) == [(number, 0, LOOKUP_TIMED_OUT) for number in (1, 2, 11, 12, 13)]


def test_webhook_sender_failure_ends_process(context, tmp_path):
    """The supervisor then restarts it."""
    (tmp_path / "file").touch()
    missing_directory = context.config.node.model_copy(update={"runtime_dir": tmp_path / "file"})
    settings = {"webhook": WebhookSettings(url="http://127.0.0.1:9/"), "node": missing_directory}
    context.config = context.config.model_copy(update=settings)
    mailbox = IpcMailbox.open(4_096)
    context.stop_fd = context.supervisor_liveness_fd = mailbox.eventfd  # never signalled
    with pytest.raises(NotADirectoryError):
        asyncio.run(asyncio.wait_for(HttpLookupService(context, mailbox).serve(), 9))


def test_process_sleeps_until_worker_sends_request(play):
    async def ask(requester: HttpLookupService, url: str) -> None:
        requester.start_queued_queries()
        assert requester.query_queue.put(HttpLookupRequest(1, 1, 30_000, f"{url}5").encode())
        wakeups = poll()
        wakeups.register(requester.query_queue.eventfd, POLLIN)
        for is_woken in (True, False):
            assert bool(wakeups.poll(0)) == is_woken
            requester.start_queued_queries()
        await finish_queries(requester)

    assert play(ask) == [(1, 200, LOOKUP_OK)]


def test_process_beats_does_not_decompress_and_stops_without_waiting(play, monkeypatch):
    """A compressed body could expand to any size."""
    beats = []
    monkeypatch.setattr(ChildProcessContext, "heartbeat", lambda _: beats.append(1))
    monkeypatch.setattr("workers.lookups.process.HEARTBEAT_INTERVAL_S", 0.001)

    async def ask(requester: HttpLookupService, url: str) -> None:
        requester.process_context.stop_fd = requester.process_context.supervisor_liveness_fd = stop = os.eventfd(0)
        requester.query_queue.put(HttpLookupRequest(1, 1, 30_000, f"{url}plain").encode())
        serving = asyncio.create_task(requester.serve())
        while len(beats) < 2 or requester.active_lookup_count:
            await asyncio.sleep(0)
        assert asyncio.get_running_loop().get_exception_handler() == requester.process_context.log.on_asyncio_exception
        assert asyncio.get_running_loop().remove_reader(requester.query_queue.eventfd), "the mailbox eventfd is watched"
        requester.push_tasks.add(push := asyncio.create_task(asyncio.Event().wait()))
        os.eventfd_write(stop, 1)
        assert (await serving, push.cancelled()) == (0, True)
        os.close(stop)

    assert play(ask) == [(1, 200, LOOKUP_OK)]


def test_results_for_busy_worker_are_delivered_later(play):
    sent = []

    async def ask(requester: HttpLookupService, url: str) -> None:
        while not requester.result_sender.pending_messages:
            sent.append(len(sent))
            requester.send_result(HttpLookupRequest(sent[-1], 1, 1, url), 200, LOOKUP_OK, bytes(300))
        inbox = requester.process_context.tables.inbox(1)
        early = [unpack_from("<Q", data, 1)[0] for *_, data in inbox.pop_batch(100_000)]
        assert early == sent[:-1]
        assert requester.is_result_resend_scheduled
        while requester.is_result_resend_scheduled:
            await asyncio.sleep(0)

    assert play(ask) == [(len(sent) - 1, 200, LOOKUP_OK)]


def test_worker_receives_status_and_failure_of_each_lookup(play, lines):
    """Redirects are not followed, because they could point at hosts only this machine reaches."""
    expected = {
        ("300", None): (200, LOOKUP_OK),  # the maximum size in bytes that the settings allow
        ("301", None): (0, LOOKUP_RESPONSE_TOO_LARGE),
        ("pieces", None): (0, LOOKUP_RESPONSE_TOO_LARGE),
        ("away", None): (302, LOOKUP_OK),
        ("posted", b""): (201, LOOKUP_OK),
        ("posted", b"x"): (201, LOOKUP_OK),
        ("posted", None): (400, LOOKUP_OK),
        ("[", None): (0, LOOKUP_UNREACHABLE),
    }

    async def ask(requester: HttpLookupService, url: str) -> None:
        for number, (path, body) in enumerate(expected):
            where = "http://[" if path == "[" else f"{url}{path}"
            query = HttpLookupRequest(number, 1, 30_000, where, "text/x", body)
            requester.start_query(query)
            await finish_queries(requester)
        with_password = HttpLookupRequest(9, 1, 30_000, f"{url}posted?password=secret", "text/x\r\nA: b", b"x")
        requester.start_query(with_password)

    assert [result[1:] for result in play(ask)] == [*expected.values(), (0, LOOKUP_UNREACHABLE)]
    assert sum("HTTP request failed" in line for line in lines) == 2
    assert "http:" not in "".join(lines), "a URL may hold a password"
    assert "HTTP request failed host=127.0.0.1 error=ValueError" in lines[-1]


def test_push_response_status_is_mapped_for_worker(play):
    """A push is resent if the service has just closed its connection."""
    status_by_path = {"push": 200, "push-410": 410, "push-404-UNREGISTERED": 410, "push-404": 404}

    async def ask(requester: HttpLookupService, url: str) -> None:
        for path in status_by_path:
            push = {"push": PushSettings(url=f"{url}{path}")}
            requester.process_context.config = requester.process_context.config.model_copy(update=push)
            await requester.send_push_and_report_result(
                HttpLookupRequest(1, 1, 30_000, PUSH_NOTIFICATION_URL_MARKER, "", PUSH)
            )

    assert [status for _, status, _ in play(ask)] == list(status_by_path.values())


def test_each_failing_push_service_is_logged_once_a_minute(play, lines):
    logged = []

    async def ask(requester: HttpLookupService, url: str) -> None:
        for provider, status, later_s in (
            ("fcm", 410, 0.0),  # an expired token
            ("apns", 405, 0.0),  # a token that is valid for calls only
            ("fcm", 204, 0.0),
            ("fcm", 500, 0.0),
            ("fcm", 500, PUSH_FAILURE_WARNING_INTERVAL_S - 20),
            ("apns", 300, 0.0),
            ("fcm", 500, 20.0),
        ):
            silent = requester.next_warning_at_by_push_service
            requester.next_warning_at_by_push_service = {name: at - later_s for name, at in silent.items()}
            push = json.dumps({"provider": provider}).encode()
            requester.send_result(HttpLookupRequest(1, 1, 1, PUSH_NOTIFICATION_URL_MARKER, "", push), status, LOOKUP_OK)
            logged.append(sum("push failed" in line for line in lines))
        requester.send_result(
            HttpLookupRequest(1, 1, 1, PUSH_NOTIFICATION_URL_MARKER, "", b'{"provider":"own"}'), 0, LOOKUP_TIMED_OUT
        )

    play(ask)
    assert logged == [0, 0, 0, 1, 1, 2, 3]
    assert 'push failed service=own code=0 reason="no answer in time"' in lines[-1]
    assert any("push failed service=apns code=300 reason=" in line for line in lines)
