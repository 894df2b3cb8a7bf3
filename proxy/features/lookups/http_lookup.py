"""HTTP lookups for policies, run by the `lookups` process and limited in count, size and time.

A worker opens no connection. It puts the request into that process's ring buffer, and the result
arrives as an internal message. A failed lookup returns an `HttpResult` with `failure` set instead
of raising, so the policy decides how the call continues.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import urlsplit

import orjson

from proxy.core.async_operations import TIMED_OUT, AsyncOperation, RunningAsyncOperations
from proxy.limits.bounds import MAX_HTTP_REQUEST_BODY_BYTES, MAX_HTTP_REQUEST_HEADER_BYTES, MAX_SIP_URI_BYTES
from proxy.limits.counters import POLICY_HTTP_FAILURES, POLICY_HTTP_REQUESTS
from proxy.shm.process_table import Counters

if TYPE_CHECKING:
    from proxy.core.context import EventLog

FAILURE_TEXT_BY_CODE: Final = (
    "",
    "no answer in time",
    "no connection",
    "the answer is too large",
    "too many lookups are pending",
    "[lookups] enabled is false",
)
(
    LOOKUP_OK,
    LOOKUP_TIMED_OUT,
    LOOKUP_UNREACHABLE,
    LOOKUP_RESPONSE_TOO_LARGE,
    LOOKUP_LIMIT_EXCEEDED,
    LOOKUPS_DISABLED,
) = range(len(FAILURE_TEXT_BY_CODE))

PUSH_NOTIFICATION_URL_MARKER: Final = "push:"  # instead of a URL: the push notification service

# id, worker, milliseconds, URL length, type length, has body
_REQUEST_HEADER_STRUCT: Final = Struct("<QHIHHB")
_RESULT_HEADER_STRUCT: Final = Struct("<QHB")  # id, status, failure
_URL_PATTERN: Final = re.compile(r"https?://[!-~]+")
_CONTENT_TYPE_PATTERN: Final = re.compile(r"[ -~]{1,128}")
_HEADER_NAME_PATTERN: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")  # RFC 9110 §5.6.2
_CONTROL_CHARACTER_PATTERN: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]")
_FRAMING_HEADERS: Final = frozenset({"connection", "content-length", "expect", "transfer-encoding", "upgrade"})


@dataclass(frozen=True, slots=True)
class HttpResult:
    """The result of an HTTP lookup: `status` and `body`, or status 0 and a `failure` text.

    Attributes:
        failure: Why there is no response, such as an untrusted certificate; "" if there is one. The wording may change.
        is_unreachable: True if the connection or its TLS handshake failed. It is False after a timeout.
    """

    status: int = 0
    body: bytes = b""
    failure: str = ""
    is_unreachable: bool = False

    @property
    def ok(self) -> bool:
        """True if the lookup got a 2xx response."""
        return 200 <= self.status < 300

    def json(self, default: Any = None) -> Any:
        """Return the body parsed as JSON, or `default` if it is not valid JSON."""
        try:
            return orjson.loads(self.body)
        except orjson.JSONDecodeError:
            return default


class HttpLookupRequest(NamedTuple):
    """An HTTP request that a worker passes to the separate process that performs it (`lookups`).

    It is a GET if `body` is None, and otherwise a POST.
    """

    lookup_id: int
    worker_index: int
    timeout_ms: int
    url: str
    content_type: str = ""
    body: bytes | None = None
    headers: str = ""  # complete lines

    def encode(self) -> bytes:
        """Encode the HTTP request for sending it to the process that performs it (`lookups`)."""
        # An older `lookups` process rejects this type, rather than send the request without its headers.
        url, kind = self.url.encode(), (self.content_type + (self.headers and "\0" + self.headers)).encode()
        has_body = self.body is not None
        head = _REQUEST_HEADER_STRUCT.pack(
            self.lookup_id, self.worker_index, self.timeout_ms, len(url), len(kind), has_body
        )
        return head + url + kind + (self.body or b"")

    @classmethod
    def decode(cls, data: bytes) -> HttpLookupRequest:
        """Decode an HTTP request that a worker has serialized with `encode`."""
        number, worker, milliseconds, url, kind, has_body = _REQUEST_HEADER_STRUCT.unpack_from(data)
        rest = data[_REQUEST_HEADER_STRUCT.size :]
        body = rest[url + kind :] if has_body else None
        content_type, _, headers = rest[url : url + kind].decode().partition("\0")
        return cls(number, worker, milliseconds, rest[:url].decode(), content_type, body, headers)


def encode_http_result(lookup_id: int, status: int, failure: int, body: bytes = b"") -> bytes:
    """Encode the result of an HTTP lookup for the worker that requested it.

    `status` is the HTTP status. `failure` is the code that says why there was no response, such as
    `LOOKUP_TIMED_OUT`. With `LOOKUP_UNREACHABLE`, `body` may name the cause.
    """
    return _RESULT_HEADER_STRUCT.pack(lookup_id, status, failure) + body


class HttpLookup(AsyncOperation):
    """A pending HTTP lookup that a policy awaits."""

    def __init__(self, client: HttpLookupClient | None = None, lookup_id: int = 0, url: str = "") -> None:
        self.init_fields()
        self.client = client
        self.lookup_id = lookup_id
        self.url = url

    def outcome(self) -> HttpResult:
        """Return the lookup's `HttpResult`, with a failure text if it timed out."""
        result = self.result
        return failed_http_result(LOOKUP_TIMED_OUT) if result is TIMED_OUT else result

    def on_timer(self, timer: int, now: float) -> None:
        """Fail the lookup because its deadline has passed."""
        if self.client is not None and not self.is_done:
            self.client.on_timeout(self)
        AsyncOperation.on_timer(self, timer, now)


class HttpLookupClient:
    """The client through which one worker's policies make HTTP requests without blocking.

    The worker opens no connection itself. A separate process, named `lookups`, performs the HTTP
    requests of all workers. The callback `send_to_lookups_process` queues a request for that
    process, and returns False if it cannot.
    """

    def __init__(
        self,
        worker_index: int,
        initial_id: int,
        send_to_lookups_process: Callable[[bytes], bool],
        pending_policy_operations: RunningAsyncOperations,
        counters: Counters,
        log: EventLog,
    ) -> None:
        """Initialise the client; lookup IDs count up from `initial_id`.

        `initial_id` must exceed every ID that an earlier worker process has used, so that a late
        result for that process is not mistaken for the result of a new lookup.
        """
        self.worker_index = worker_index
        self.last_lookup_id = initial_id
        self.send_to_lookups_process = send_to_lookups_process
        self.pending_policy_operations = pending_policy_operations
        self.counters = counters
        self.log = log
        self.lookups_by_id: dict[int, HttpLookup] = {}

    def start_lookup(
        self, url: str, body: bytes | None, content_type: str, seconds: float, now: float, headers: str = ""
    ) -> HttpLookup:
        """Start an HTTP request, and return an awaitable for its `HttpResult`.

        The request is a GET if `body` is None, and otherwise a POST. `seconds` is the timeout. If
        too many lookups are pending, the result is an immediate failure.
        """
        self.last_lookup_id += 1
        lookup = HttpLookup(self, self.last_lookup_id, url)
        request = HttpLookupRequest(
            self.last_lookup_id, self.worker_index, max(1, round(seconds * 1_000)), url, content_type, body, headers
        )
        self.counters.add(POLICY_HTTP_REQUESTS, 1)
        if not self.pending_policy_operations.try_add_with_timeout(
            lookup, seconds, now
        ) or not self.send_to_lookups_process(request.encode()):
            self._complete_lookup(lookup, failed_http_result(LOOKUP_LIMIT_EXCEEDED))
        else:
            self.lookups_by_id[self.last_lookup_id] = lookup
        return lookup

    def on_result(self, data: bytes) -> None:
        """Complete an HTTP lookup with its encoded result, `data`.

        The result is ignored if the lookup has timed out, or was started by an earlier process that
        this worker has replaced.
        """
        lookup_id, status, failure = _RESULT_HEADER_STRUCT.unpack_from(data)
        lookup = self.lookups_by_id.pop(lookup_id, None)
        if lookup is None:
            return
        body = data[_RESULT_HEADER_STRUCT.size :]
        self._complete_lookup(
            lookup, failed_http_result(failure, body.decode()) if failure else HttpResult(status, body)
        )

    def _complete_lookup(self, lookup: HttpLookup, result: HttpResult) -> None:
        """Pass `result` to the policy that awaits an HTTP lookup, and log and count it if it is a failure."""
        if result.failure:
            self._report_failure(lookup, result.failure)
        if lookup.is_done:  # rejected: replace TIMED_OUT with the more specific failure
            lookup.result = result
        lookup.finish(result)

    def on_timeout(self, lookup: HttpLookup) -> None:
        """Remove a lookup that has timed out, and report the failure."""
        self.lookups_by_id.pop(lookup.lookup_id, None)
        self._report_failure(lookup, FAILURE_TEXT_BY_CODE[LOOKUP_TIMED_OUT])

    def _report_failure(self, lookup: HttpLookup, reason: str) -> None:
        """Log and count a lookup that got no HTTP response."""
        self.counters.add(POLICY_HTTP_FAILURES, 1)
        self.log.warning("HTTP lookup failed", server=url_host_for_log(lookup.url), reason=reason)


def url_host_for_log(url: str) -> str:
    """Return only the host of a lookup's URL, for logging, because the rest of the URL may be confidential.

    For a push notification or a certificate, return "push" or "certificate".
    """
    try:
        parts = urlsplit(url)
        return parts.hostname or parts.scheme
    except ValueError:  # not a valid URL, which may be why the lookup failed
        return ""


def failed_http_result(failure: int, detail: str = "") -> HttpResult:
    """Return an `HttpResult` for the failure code `failure`. `detail` replaces the code's text."""
    return HttpResult(failure=detail or FAILURE_TEXT_BY_CODE[failure], is_unreachable=failure == LOOKUP_UNREACHABLE)


def validate_http_request(url: str, body: bytes | None, content_type: str) -> None:
    """Raise ValueError if the URL, body or content type of a lookup is invalid."""
    if not _URL_PATTERN.fullmatch(url) or len(url) > MAX_SIP_URI_BYTES:
        raise ValueError(f"{url!r} is not an http or https URL of at most {MAX_SIP_URI_BYTES} characters")
    if body is not None and len(body) > MAX_HTTP_REQUEST_BODY_BYTES:
        raise ValueError(f"an HTTP request body must not exceed {MAX_HTTP_REQUEST_BODY_BYTES} bytes")
    if body is not None and not _CONTENT_TYPE_PATTERN.fullmatch(content_type):
        raise ValueError(f"{content_type!r} is not a valid content type")


def format_http_headers(headers: Mapping[str, str]) -> str:
    """Return a policy's HTTP headers as lines. Raise ValueError, which quotes no value, if one is invalid."""
    lines = ""
    for name, value in dict(headers).items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(f"the name and the value of the HTTP header {name!r} must be str")
        if not _HEADER_NAME_PATTERN.fullmatch(name) or name.lower() in _FRAMING_HEADERS:
            raise ValueError(f"{name!r} is not an HTTP header that a policy can set")
        if _CONTROL_CHARACTER_PATTERN.search(value):
            raise ValueError(f"the HTTP header {name} has a line break, a control character or invalid UTF-8")
        lines += f"{name}: {value}\r\n"
    if len(lines.encode()) > MAX_HTTP_REQUEST_HEADER_BYTES:
        raise ValueError(f"the HTTP headers must not exceed {MAX_HTTP_REQUEST_HEADER_BYTES} bytes")
    return lines
