# cython: embedsignature=True, embedsignature.format=clinic
"""Responses as a policy sees them: in transit (`Reply`), and as the result of a relay."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import cython

from proxy.api.public.headers import Headers, create_headers_view
from proxy.api.public.message_snapshot import Snapshot, snapshot_from_message
from proxy.api.public.sdp import Sdp
from proxy.api.public.values import (
    Address,
    Gateway,
    Target,
    decode_text,
    encode_text,
    to_public_address,
    to_public_gateway,
    to_public_target,
)
from proxy.constants import reason_phrase
from proxy.core.async_operations import AsyncOperation
from proxy.core.reply import Reply as InternalReply
from proxy.core.request import ServerRequest
from proxy.core.runner import PolicyRunner
from proxy.sip.message import Message, parse


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Response:
    """A received response. It is read-only, unless it is a `Reply`.

    Example:
        result = await request.relay(request.lookup())
        if result.response:
            request.log("call failed", reason=result.response.headers.get("Reason"))
    """

    __slots__ = ("_fork", "_internal_reply", "_received_message", "_worker")

    def __init__(self) -> None:
        self._received_message: Message
        self._internal_reply: Any  # the internal reply; None if the response is read-only
        self._worker: Any
        self._fork: Any  # None for a response to `send_request`
        raise TypeError("responses come from the server")

    @property
    def status(self) -> int:
        """The status code."""
        return self._message().status

    @property
    def reason(self) -> str:
        """The reason phrase."""
        return decode_text(self._message().reason)

    @property
    def method(self) -> str:
        """The method of the request that this response belongs to."""
        return self._received_message.cseq_method

    @property
    def headers(self) -> Headers:
        """The headers by name."""
        return create_headers_view(None, self._internal_reply, self._received_message)

    @property
    def body(self) -> bytes:
        """The body; empty if there is none."""
        return self._message().body

    @property
    def sdp(self) -> Sdp:
        """The SDP in the body. The object is falsy if the response has no SDP."""
        return Sdp(self._message, getattr(self, "replace_body", None))

    @property
    def received(self) -> Snapshot:
        """The response as it arrived, without the policy's changes."""
        return snapshot_from_message(self._received_message)

    @property
    def source(self) -> Address | None:
        """The address of the next hop that responded, to which this server sent the request.

        It is None if the response's transaction and branch are no longer known.
        """
        client = self._find_client_transaction()
        return None if client is None else to_public_address(client.address)

    @property
    def socket(self) -> str | None:
        """The local listening socket from which the request was sent, as "host:port". It is None if
        the response's transaction is no longer known.
        """
        client = self._find_client_transaction()
        if client is None:
            return None
        return decode_text(self._worker.server_identity.listeners[client.listener].hostport)

    def _find_client_transaction(self) -> Any:
        message = self._received_message
        client = self._worker.transaction_layer.find_client_transaction(message.branch, message.cseq_method)
        fork = self._fork
        if client is None and fork is not None:  # over TCP, a failure ends its transaction at once
            for branch in fork.branches:
                if branch.response is message:
                    client = branch.client_transaction
        return client

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.status} {self.reason}>"

    def _message(self) -> Message:
        return self._received_message if self._internal_reply is None else self._internal_reply.outgoing_message


@cython.no_gc
@cython.cclass
class Reply(Response):
    """A response on its way to the caller, as passed to an `on_reply` handler.

    Changes to `headers` and `sdp` apply to the forwarded response.

    Example:
        @sipherd.on_reply
        def hide_software(request: sipherd.Request, reply: sipherd.Reply) -> None:
            del reply.headers["Server"]
    """

    __slots__ = ()

    @property
    def target(self) -> Target:
        """The target of the branch on which the response arrived."""
        return to_public_target(self._internal_reply.target)

    def change_status(self, status: int, reason: str = "") -> None:
        """Change the status code that the caller gets. The CDR keeps the callee's.

        Args:
            status: The new code. A provisional response must stay provisional (101 to 199), a
                success a success, and a failure a failure (300 to 699).
            reason: The reason phrase; by default the standard one.

        Raises:
            ValueError: The code is of another kind, or the reason has a control character.

        Example:
            if reply.status == 603:
                reply.change_status(486)
        """
        old_status = self._received_message.status
        low, high = (101, 199) if old_status < 200 else (200, 299) if old_status < 300 else (300, 699)
        if not low <= status <= high:
            raise ValueError(f"a {old_status} response can only become {low} to {high}, not {status}")
        if not reason.isprintable():
            raise ValueError("a reason phrase must not contain control characters")
        phrase = encode_text(reason) if reason else reason_phrase(status)
        self._set_status_line(b"SIP/2.0 %d %b\r\n" % (status, phrase))

    def replace_body(self, body: bytes | str, content_type: str | None = None) -> None:
        """Replace the body; an empty one removes it.

        Args:
            body: The new body. A str is encoded as UTF-8.
            content_type: The new Content-Type; by default the existing one.

        Raises:
            ValueError: There is no content type, or the message would be too large.

        Example:
            if reply.status == 183:
                reply.replace_body(b"")
                reply.change_status(180)
        """
        line = _status_line(self._internal_reply.outgoing_message)
        self._internal_reply.replace_body(body, content_type or "")
        self._set_status_line(line)

    def drop(self) -> None:
        """Do not forward this provisional response.

        A reliable one (RFC 3262) is forwarded anyway, because the callee needs its PRACK.

        Raises:
            ValueError: The response is final.

        Example:
            if reply.status == 183:
                reply.drop()
        """
        self._internal_reply.drop()

    def _set_status_line(self, line: bytes) -> None:
        outgoing = self._internal_reply.outgoing_message
        if line != _status_line(outgoing):
            self._internal_reply.outgoing_message = parse(line + outgoing.data[outgoing.first_line_end :])


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class RelayResult:
    """The result of `relay`, `relay_to`, `forward`, `follow_redirect` or `send_request`.

    Awaiting it waits for the final response and returns the same object.

    Raises:
        TypeError: The result is used as a condition. Test `ok` or `status`.

    Example:
        result = await request.relay(request.lookup(), timeout=20)
        if not result.ok:
            await request.relay_to("voicemail")
    """

    __slots__ = ("_first_branch_index", "_fork", "_internal_result", "_worker")

    def __init__(self) -> None:
        # No reference to the request: in `request.values`, that would be a cycle, and so a leak.
        self._internal_result: Any
        self._worker: Any
        self._fork: Any
        self._first_branch_index: int
        raise TypeError("results come from the server")

    @property
    def status(self) -> int:
        """The final status code; 0 while there is none.

        It is 408 after a timeout, 480 if there was no target, 487 if the caller cancelled, and 503
        if no gateway was available. After `relay`, a 503 from the next hop gives 500, which is what
        the caller would get (RFC 3261 §16.7); `response.status` is then 503.
        """
        status: int = self._internal_result.status
        return status

    @property
    def ok(self) -> bool:
        """True if the request got a 2xx response."""
        return 200 <= self.status < 300

    @property
    def response(self) -> Response | None:
        """The best failure response, or the response to `send_request`; None if none arrived."""
        message = self._internal_result.response
        return None if message is None else _wrap_response(self, message)

    @property
    def had_response(self) -> bool:
        """True if any response, even 100 Trying, has arrived since the request was forwarded."""
        return self.ok or self._internal_result.response is not None or self.had_provisional

    @property
    def had_provisional(self) -> bool:
        """True if a provisional response, even 100 Trying, has arrived for a relay that failed."""
        branches = () if self._fork is None else self._fork.branches[self._first_branch_index :]
        return any(branch.has_provisional_response for branch in branches)

    @property
    def had_ringing(self) -> bool:
        """True if a callee has rung (a status of 180 to 189) in a relay that failed."""
        branches = () if self._fork is None else self._fork.branches[self._first_branch_index :]
        return any(branch.ringing_since for branch in branches)

    @property
    def rang_out(self) -> bool:
        """True if a callee was still ringing at the timeout, even if `status` is another callee's rejection."""
        branches = () if self._fork is None else self._fork.branches[self._first_branch_index :]
        return any(branch.ringing_since and branch.is_timed_out for branch in branches)

    @property
    def gateway(self) -> Gateway | None:
        """The gateway that accepted the request in `relay_to`; None if none did."""
        gateway = getattr(self._internal_result, "gateway", None)
        return None if gateway is None else to_public_gateway(gateway)

    @property
    def tried(self) -> list[Gateway]:
        """The gateways that `relay_to` tried, in order."""
        return [to_public_gateway(item) for item in getattr(self._internal_result, "tried", ())]

    def __await__(self) -> Generator[Any, None, RelayResult]:
        outcome = self._internal_result
        if isinstance(outcome, AsyncOperation) and not outcome.is_done:
            yield outcome
        return self

    def __bool__(self) -> bool:
        raise TypeError("a RelayResult is neither true nor false: test its `ok` or `status`")

    def __repr__(self) -> str:
        return f"<RelayResult {self.status}>"


def to_public_reply(request: ServerRequest, reply: InternalReply) -> Reply:
    """Return the `sipherd.Reply` for a response that is about to be forwarded."""
    view = Reply.__new__(Reply)
    view._received_message = reply.message
    view._internal_reply = reply
    view._worker = request.worker
    view._fork = request.fork
    return view


def _wrap_response(result: RelayResult, message: Message) -> Response:
    view = Response.__new__(Response)
    view._received_message = message
    view._internal_reply = None
    view._worker = result._worker
    view._fork = result._fork
    return view


def to_public_relay_result(policy_runner: PolicyRunner, outcome: Any) -> RelayResult:
    """Return the `sipherd.RelayResult` for the internal result of a relay or a sent request."""
    view = RelayResult.__new__(RelayResult)
    view._internal_result = outcome
    view._worker = policy_runner.worker
    view._fork, view._first_branch_index = None, 0
    if isinstance(policy_runner, ServerRequest):
        request = policy_runner
        view._fork, view._first_branch_index = request.fork, request.branch_count_before_last_relay
    return view


def unwrap_relay_result(result: RelayResult) -> Any:
    """Return the internal result object that a `sipherd.RelayResult` wraps."""
    return result._internal_result


def _status_line(message: Message) -> bytes:
    return message.data[message.start : message.first_line_end]
