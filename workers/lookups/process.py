"""The process that asks web servers for the workers' policies (`request.http_get`).

It also tells the one that sends pushes to phones (`[push] url`), and the one that wants events
(webhook.py); none takes another's room.
It may be slow, hang in a name server or be killed: a worker waits for none of that, and its policy
for no longer than it said.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import orjson

from proxy.features.lookups.http_lookup import (
    ANSWERED,
    FAILURES,
    PUSH_URL,
    TOO_LARGE,
    TOO_LATE,
    TOO_MANY,
    UNREACHABLE,
    HttpQuestion,
    encode_answer,
)
from workers.lookups.unknown_tokens import NOT_SENT, UNKNOWN, is_unknown
from workers.lookups.webhook import Webhook
from workers.runtime.child import Child
from workers.runtime.internal_messages import Deliveries, InternalMessage
from workers.runtime.mailbox import Mailbox
from workers.system.descriptors import allow_descriptors

if TYPE_CHECKING:
    from aiohttp import ClientSession

    from workers.lookups.push_services import PushServices

BATCH: Final = 64
TURN_S: Final = 0.2  # between two heartbeats; a question whose wake-up got lost is found then
IDLE_S: Final = 1.5  # that a connection is kept: some web servers close theirs after two
REPEAT_S: Final = 0.005  # between two tries to give an answer to a worker that is busy
AGENT: Final = "sipherd"
ALARM_S: Final = 60.0  # between two lines about the same push service
TOKENS_FAULT: Final = (UNKNOWN, NOT_SENT)


def run(child: Child) -> int:
    """Ask until told to stop."""
    assert child.lookups is not None
    allow_descriptors()
    return asyncio.run(Asker(child, child.lookups).serve())


class Asker:
    """Takes questions out of the mailbox and answers each by an internal message."""

    def __init__(self, child: Child, mailbox: Mailbox) -> None:
        self.child = child
        self.mailbox = mailbox
        self.settings = child.config.lookups
        self.deliveries = Deliveries(child)
        self.repeating = False
        self.tasks: set[asyncio.Task[None]] = set()
        self.pushes: set[asyncio.Task[None]] = set()
        self.services: PushServices | None = None  # that get pushes from us
        self.silent_until: dict[str, float] = {}  # by service
        self.ended = asyncio.Event()
        self.session: ClientSession | None = None

    async def serve(self) -> int:
        """The loop: events from the mailbox, and a heartbeat."""
        import aiohttp

        if self.child.config.push.apple_key or self.child.config.push.google_account:
            from workers.lookups.push_services import PushServices

            self.services = PushServices(self.child.config.push)
        loop = asyncio.get_running_loop()
        webhook: set[asyncio.Task[None]] = set()
        if self.child.config.webhook.url:
            webhook.add(asyncio.create_task(Webhook(self.child).serve()))
        loop.set_exception_handler(self.child.log.callback_failed)
        for fd in (self.child.stop_fd, self.child.parent_fd):
            loop.add_reader(fd, self.ended.set)
        loop.add_reader(self.mailbox.eventfd, self.take)
        connector = aiohttp.TCPConnector(
            limit=self.settings.at_once + self.child.config.push.at_once, keepalive_timeout=IDLE_S
        )
        headers = {"User-Agent": AGENT, "Accept-Encoding": "identity"}
        async with aiohttp.ClientSession(
            connector=connector,
            headers=headers,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),  # what one call is told is not another's
        ) as session:
            self.session = session
            while not self.ended.is_set():
                self.child.beat()
                self.take()
                for task in webhook:
                    if task.done():
                        task.result()  # it never ends but by an error
                try:
                    await asyncio.wait_for(self.ended.wait(), TURN_S)
                except TimeoutError:
                    continue
            under_way = self.tasks | self.pushes | webhook
            for task in under_way:
                task.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)
            if self.services is not None:
                await self.services.client.aclose()
        return 0

    def take(self) -> None:
        """Begin with every question that is there."""
        self.mailbox.hear()
        while True:
            for data in self.mailbox.take(BATCH):
                self.begin(HttpQuestion.decode(data))
            if self.mailbox.may_sleep():
                return

    def begin(self, question: HttpQuestion) -> None:
        """Ask, or refuse when too many are being asked."""
        push, tasks, most = self.child.config.push, self.tasks, self.settings.at_once
        if question.url == PUSH_URL:
            tasks, most = self.pushes, push.at_once
        if self.session is None or len(tasks) >= most:
            self.answer(question, 0, TOO_MANY)
            return
        task = asyncio.create_task(self.ask(question, self.session))
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    async def ask(self, question: HttpQuestion, session: ClientSession) -> None:
        """One look-up, from the name of the server to the last byte within its time."""
        from aiohttp import ClientError

        try:
            async with asyncio.timeout(question.milliseconds / 1_000):
                status, body = await self.fetch(question, session)
        except TimeoutError:
            self.answer(question, 0, TOO_LATE)
        except (ClientError, OSError, ValueError) as error:
            self.answer(question, 0, UNREACHABLE)
            self.child.log.debug(
                "look-up failed", host=host_of(question.url), error=type(error).__name__
            )
        else:
            if len(body) > self.settings.answer_bytes:
                self.answer(question, 0, TOO_LARGE)
            else:
                self.answer(question, status, ANSWERED, body)

    async def fetch(self, question: HttpQuestion, session: ClientSession) -> tuple[int, bytes]:
        """Status and body; of one that is too large a byte too much. No redirection is followed."""
        if question.url == PUSH_URL:
            return await self.push(question, session), b""
        method = "GET" if question.body is None else "POST"
        headers = {"Content-Type": question.content_type} if question.body is not None else {}
        limit = self.settings.answer_bytes + 1
        async with session.request(
            method, question.url, data=question.body, headers=headers, allow_redirects=False
        ) as response:
            body = bytearray()
            while len(body) < limit:
                piece = await response.content.read(limit - len(body))
                if not piece:
                    break
                body += piece
            return response.status, bytes(body)

    async def push(self, question: HttpQuestion, session: ClientSession) -> int:
        """Have a phone woken: the status, 410 where its token is known no more."""
        from aiohttp import ClientConnectionError

        push = orjson.loads(question.body or b"")
        if self.services is not None and self.services.reaches(push["provider"]):
            return await self.services.send(push)
        question = replace(question, url=self.child.config.push.url)
        try:
            status, body = await self.fetch(question, session)
        except ClientConnectionError:  # it has just closed a connection that nobody used
            status, body = await self.fetch(question, session)
        return UNKNOWN if is_unknown(status, body) else status

    def answer(self, question: HttpQuestion, status: int, failure: int, body: bytes = b"") -> None:
        """Tell the worker; again while its inbox is full or busy, until its own clock is over."""
        if question.url == PUSH_URL and not 200 <= status < 300:
            self.complain(question, status, FAILURES[failure])
        data = encode_answer(question.number, status, failure, body)
        self.deliveries.send(question.worker, InternalMessage.HTTP_ANSWER, data)
        if self.deliveries.kept and not self.repeating:
            self.repeat()

    def complain(self, question: HttpQuestion, status: int, reason: str) -> None:
        """Say that pushes fail, of each service at most once a minute; old tokens are no fault."""
        provider, now = orjson.loads(question.body or b"")["provider"], time.monotonic()
        if status not in TOKENS_FAULT and now >= self.silent_until.get(provider, 0.0):
            self.silent_until[provider] = now + ALARM_S
            self.child.log.warning("push failed", service=provider, code=status, reason=reason)

    def repeat(self) -> None:
        """Deliver what could not be, and come back while there is more."""
        self.deliveries.repeat(time.monotonic())
        self.repeating = len(self.deliveries.kept) > 0
        if self.repeating:
            asyncio.get_running_loop().call_later(REPEAT_S, self.repeat)


def host_of(url: str) -> str | None:
    """The host that a URL names: the rest may hold what is nobody's business."""
    try:
        return urlsplit(url).hostname
    except ValueError:  # it is no URL, and that may be why the look-up failed
        return None
