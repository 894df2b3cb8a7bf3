"""The process that performs HTTP requests for the workers' policies (`request.http_get`).

It also sends push notifications (`[push] url`) and webhook events (webhook.py), each with a
separate concurrency limit, and fetches STIR/SHAKEN certificates (certificate_cache.py). It may be
slow, hang in DNS or be killed: a worker never blocks on it, and a policy waits no longer than its
own timeout.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import orjson

from proxy.features.lookups.http_lookup import (
    FAILURE_TEXT_BY_CODE,
    LOOKUP_LIMIT_EXCEEDED,
    LOOKUP_OK,
    LOOKUP_RESPONSE_TOO_LARGE,
    LOOKUP_TIMED_OUT,
    LOOKUP_UNREACHABLE,
    PUSH_NOTIFICATION_URL_MARKER,
    HttpLookupRequest,
    encode_http_result,
    url_host_for_log,
)
from proxy.features.stir_shaken.certificates import CERTIFICATE_LOOKUP_URL_PREFIX, CertificateResult
from workers.lookups.http_client import HttpClient, describe_failure
from workers.lookups.unknown_tokens import (
    UNKNOWN_DEVICE_TOKEN_STATUS,
    VOIP_TOKEN_NOT_ALLOWED_STATUS,
    is_device_token_unknown,
)
from workers.lookups.webhook import WebhookSender
from workers.runtime.certificate_commands import CACHE_COMMAND_URL, CacheCommand
from workers.runtime.child import ChildProcessContext, ReloadCommitCallback
from workers.runtime.internal_messages import InternalMessage, RetryingInboxSender
from workers.runtime.mailbox import IpcMailbox
from workers.system.descriptors import raise_open_file_limit
from workers.system.priority import use_batch_scheduling

if TYPE_CHECKING:
    from workers.lookups.certificate_service import CertificateService
    from workers.lookups.push_services import PushServiceClient

_QUERIES_PER_QUEUE_READ: Final = 64
HEARTBEAT_INTERVAL_S: Final = 0.2  # heartbeat interval; also catches queries whose wake-up was lost
_RESULT_RESEND_INTERVAL_S: Final = 0.005  # retry interval for delivering a result to a busy worker
# minimum interval between warnings about one push service
PUSH_FAILURE_WARNING_INTERVAL_S: Final = 60.0
_PUSH_TOKEN_ERROR_STATUSES: Final = (UNKNOWN_DEVICE_TOKEN_STATUS, VOIP_TOKEN_NOT_ALLOWED_STATUS)


def run(process_context: ChildProcessContext) -> int:
    """Serve HTTP lookups until the process is told to stop; return the exit code."""
    assert process_context.lookups_mailbox is not None
    raise_open_file_limit()
    use_batch_scheduling()
    return asyncio.run(HttpLookupService(process_context, process_context.lookups_mailbox).serve())


class HttpLookupService:
    """Performs HTTP requests on behalf of the SIP workers, so that they never block on them.

    Workers put their requests into `query_queue`. Each result is sent back to the worker that
    asked.
    """

    def __init__(self, process_context: ChildProcessContext, query_queue: IpcMailbox) -> None:
        self.process_context = process_context
        self.query_queue = query_queue
        self.settings = process_context.config.lookups
        self.result_sender = RetryingInboxSender(process_context)
        self.is_result_resend_scheduled = False
        self.client = HttpClient(self.settings.answer_bytes)
        self.active_lookup_count = 0
        self.push_tasks: set[asyncio.Task[None]] = set()
        # direct APNs and FCM client, if keys are configured
        self.push_client: PushServiceClient | None = None
        self.next_warning_at_by_push_service: dict[str, float] = {}  # by service
        self.stop_event = asyncio.Event()
        self._certificate_service: CertificateService | None = None

    def prepare_settings(self, process_context: ChildProcessContext) -> ReloadCommitCallback:
        """Read the files that `[lookups]` names, and return the function that applies that section."""
        config = process_context.config
        authorities = config.lookups.read_authorities()

        def commit() -> None:
            self.settings = config.lookups
            self.client.max_body_bytes = min(config.lookups.answer_bytes, config.workers.inbox_bytes // 4)
            self.client.trust_authorities(authorities)

        return commit

    async def serve(self) -> int:
        """Run the main loop: process the mailbox and send heartbeats until stopped."""
        if self.process_context.config.push.apple_key or self.process_context.config.push.google_account:
            from workers.lookups.push_services import PushServiceClient

            self.push_client = PushServiceClient(self.process_context.config.push)
        if self.process_context.config.stir.authorities is not None:
            self.certificate_service()  # import its packages before the first call needs them
        self.prepare_settings(self.process_context)()
        self.process_context.reload_prepare_callback = self.prepare_settings
        loop = asyncio.get_running_loop()
        webhook: set[asyncio.Task[None]] = set()
        if self.process_context.config.webhook.url:
            webhook.add(asyncio.create_task(WebhookSender(self.process_context).deliver_events_forever()))
        loop.set_exception_handler(self.process_context.log.on_asyncio_exception)
        for fd in (self.process_context.stop_fd, self.process_context.supervisor_liveness_fd):
            loop.add_reader(fd, self.stop_event.set)
        loop.add_reader(self.query_queue.eventfd, self.start_queued_queries)
        while not self.stop_event.is_set():
            self.process_context.heartbeat()
            self.start_queued_queries()
            self.client.close_idle_connections()
            for task in webhook:
                if task.done():
                    task.result()  # the webhook task only ends with an exception; raise it
            with suppress(TimeoutError):
                await asyncio.wait_for(self.stop_event.wait(), HEARTBEAT_INTERVAL_S)
        running_tasks = self.push_tasks | webhook
        for task in running_tasks:
            task.cancel()
        await asyncio.gather(*running_tasks, return_exceptions=True)
        await self.client.close()
        if self.push_client is not None:
            await self.push_client.client.aclose()
        if self._certificate_service is not None:
            await self._certificate_service.close()
        return 0

    def start_queued_queries(self) -> None:
        """Start an HTTP request for every query that the workers have queued for this process."""
        self.query_queue.clear_wakeup()
        while True:
            for data in self.query_queue.pop_messages(_QUERIES_PER_QUEUE_READ):
                self.start_query(HttpLookupRequest.decode(data))
            if self.query_queue.prepare_to_sleep():
                return

    def certificate_service(self) -> CertificateService:
        """Return the STIR/SHAKEN certificate service, creating it on first use.

        It is created on demand because a configuration reload can enable verification after
        startup.
        """
        if self._certificate_service is None:
            from workers.lookups.certificate_service import CertificateService

            self._certificate_service = CertificateService(self.process_context)
        return self._certificate_service

    def _send_certificate(self, query: HttpLookupRequest, result: CertificateResult) -> None:
        """Send the result of a certificate lookup to its worker."""
        self.send_result(query, 200, LOOKUP_OK, result.encode())

    def _start_certificate_lookup(self, query: HttpLookupRequest) -> None:
        """Start getting the STIR/SHAKEN certificate that a worker has asked for.

        It comes from the cache or is downloaded, and is then sent to the worker. The lookup fails
        at once if `[stir] authorities` is not set.
        """
        self.process_context.heartbeat()  # applies a reload that the worker has already applied
        if self.process_context.config.stir.authorities is None:
            self.send_result(query, 0, LOOKUP_UNREACHABLE)
        elif query.url == CACHE_COMMAND_URL:
            self.certificate_service().run_command(CacheCommand.from_query(query))
        else:
            url = query.url.removeprefix(CERTIFICATE_LOOKUP_URL_PREFIX)
            self.certificate_service().get(url, partial(self._send_certificate, query))

    def start_query(self, query: HttpLookupRequest) -> None:
        """Start the HTTP request that a worker has asked for.

        If the limit on concurrent requests is reached, send the worker the failure
        `LOOKUP_LIMIT_EXCEEDED` instead. The time limit covers everything from DNS to the last byte.
        """
        if query.url.startswith(CERTIFICATE_LOOKUP_URL_PREFIX):
            self._start_certificate_lookup(query)
        elif (
            query.url == PUSH_NOTIFICATION_URL_MARKER
            and len(self.push_tasks) < self.process_context.config.push.at_once
        ):
            task = asyncio.create_task(self.send_push_and_report_result(query))
            self.push_tasks.add(task)
            task.add_done_callback(self.push_tasks.discard)
        elif query.url != PUSH_NOTIFICATION_URL_MARKER and self.active_lookup_count < self.settings.at_once:
            self.active_lookup_count += 1
            self.client.request(
                query.url,
                query.body,
                query.content_type,
                query.timeout_ms / 1_000,
                partial(self._on_lookup_response, query),
                may_retry=query.body is None,
                headers=query.headers,
            )
        else:
            self.send_result(query, 0, LOOKUP_LIMIT_EXCEEDED)

    def _on_lookup_response(self, query: HttpLookupRequest, status: int, body: bytes, error: Exception | None) -> None:
        """Send the outcome of a policy's HTTP request to its worker."""
        self.active_lookup_count -= 1
        if error is not None:
            self._send_failure(query, error)
        elif len(body) > self.client.max_body_bytes:
            self.send_result(query, 0, LOOKUP_RESPONSE_TOO_LARGE)
            self.process_context.log.warning(
                "HTTP response exceeds [lookups] answer_bytes",
                host=url_host_for_log(query.url),
                limit=self.client.max_body_bytes,
            )
        else:
            self.send_result(query, status, LOOKUP_OK, body)

    async def send_push_and_report_result(self, query: HttpLookupRequest) -> None:
        """Send a push notification, and report the result to the worker that requested it."""
        try:
            async with asyncio.timeout(query.timeout_ms / 1_000):
                status = await self.send_push(query)
        except (OSError, ValueError) as error:
            self._send_failure(query, error)
        else:
            self.send_result(query, status, LOOKUP_OK)

    async def send_push(self, query: HttpLookupRequest) -> int:
        """Send a push notification; return the HTTP status, 410 if the device token is unknown."""
        push = orjson.loads(query.body or b"")
        if self.push_client is not None and self.push_client.supports_provider(push["provider"]):
            return await self.push_client.send(push)
        responses: asyncio.Queue[tuple[int, bytes, Exception | None]] = asyncio.Queue()
        self.client.request(
            self.process_context.config.push.url,
            query.body,
            query.content_type,
            query.timeout_ms / 1_000,
            lambda *response: responses.put_nowait(response),
            may_retry=True,
        )
        status, body, error = await responses.get()
        if error is not None:
            raise error
        return UNKNOWN_DEVICE_TOKEN_STATUS if is_device_token_unknown(status, body) else status

    def _send_failure(self, query: HttpLookupRequest, error: Exception) -> None:
        """Tell the worker that its request has timed out or that the server is unreachable."""
        if isinstance(error, TimeoutError):
            self.send_result(query, 0, LOOKUP_TIMED_OUT)
            return
        self.send_result(query, 0, LOOKUP_UNREACHABLE, describe_failure(error).encode())
        self.process_context.log.debug(
            "HTTP request failed", host=url_host_for_log(query.url), error=type(error).__name__
        )

    def send_result(self, query: HttpLookupRequest, status: int, failure: int, body: bytes = b"") -> None:
        """Send the result of an HTTP request to the worker that asked for it. `status` is the HTTP
        status, and `failure` is an error code if there was no usable response. If the worker's
        inbox is full, delivery is retried for a while.
        """
        if query.url == PUSH_NOTIFICATION_URL_MARKER and not 200 <= status < 300:
            self._log_push_failure(query, status, body.decode() or FAILURE_TEXT_BY_CODE[failure])
        data = encode_http_result(query.lookup_id, status, failure, body)
        self.result_sender.send(query.worker_index, InternalMessage.HTTP_RESULT, data)
        if self.result_sender.pending_messages and not self.is_result_resend_scheduled:
            self._resend_undelivered_results()

    def _log_push_failure(self, query: HttpLookupRequest, status: int, reason: str) -> None:
        """Log a failed push notification, at most once a minute per push service.

        Failures caused by the phone's device token, such as an unknown token, are not logged.
        """
        provider, now = orjson.loads(query.body or b"")["provider"], time.monotonic()
        if status not in _PUSH_TOKEN_ERROR_STATUSES and now >= self.next_warning_at_by_push_service.get(provider, 0.0):
            self.next_warning_at_by_push_service[provider] = now + PUSH_FAILURE_WARNING_INTERVAL_S
            self.process_context.log.warning("push failed", service=provider, code=status, reason=reason)

    def _resend_undelivered_results(self) -> None:
        """Resend the lookup results that did not fit into their workers' inboxes.

        If any still do not fit, another attempt is scheduled.
        """
        self.result_sender.retry_pending(time.monotonic())
        self.is_result_resend_scheduled = len(self.result_sender.pending_messages) > 0
        if self.is_result_resend_scheduled:
            asyncio.get_running_loop().call_later(_RESULT_RESEND_INTERVAL_S, self._resend_undelivered_results)
