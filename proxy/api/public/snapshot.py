"""`sipherd.Snapshot`: a read-only message, which later changes by the policy do not affect."""

from __future__ import annotations

from proxy.api.public.headers import Headers, wrap_headers
from proxy.api.public.values import Uri, decode_text, encode_text, wrap_uri
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri


class Snapshot:
    """A read-only request or response, from `received` or from `Request.snapshot`.

    Example:
        del request.headers["X-Account"]
        account = request.received.headers.get("X-Account")
    """

    __slots__ = ("_message",)

    def __init__(self, message: Message) -> None:
        self._message = message

    @property
    def from_uri(self) -> Uri:
        """The URI in the From header."""
        return wrap_uri(parse_uri(self._message.from_uri))

    @property
    def from_name(self) -> str:
        """The display name in the From header, without quotes; "" if there is none."""
        return decode_text(self._message.from_addr.display)

    @property
    def from_tag(self) -> str:
        """The tag of the From header."""
        return decode_text(self._message.from_tag)

    @property
    def to_uri(self) -> Uri:
        """The URI in the To header."""
        return wrap_uri(parse_uri(self._message.to_addr.uri))

    @property
    def to_name(self) -> str:
        """The display name in the To header, without quotes; "" if there is none."""
        return decode_text(self._message.to_addr.display)

    @property
    def to_tag(self) -> str:
        """The tag of the To header; "" if it has none."""
        return decode_text(self._message.to_tag)

    @property
    def call_id(self) -> str:
        """The Call-ID."""
        return decode_text(self._message.call_id)

    @property
    def cseq(self) -> int:
        """The CSeq number."""
        return self._message.cseq

    @property
    def headers(self) -> Headers:
        """The headers by name."""
        return wrap_headers(None, None, self._message)

    @property
    def body(self) -> bytes:
        """The body; empty if there is none."""
        return self._message.body

    @property
    def text(self) -> str:
        """The whole message, with its first line and its body."""
        return decode_text(self._message.data[self._message.start :])


def changed_snapshot(start_line: bytes, headers: Headers, body: bytes) -> Snapshot:
    """Return a snapshot of the message that consists of these parts."""
    lines = [encode_text(f"{name}: {value}") for name, value in headers.items()]
    return Snapshot(parse(b"\r\n".join([start_line, *lines, b"", body])))
