# cython: embedsignature=True, embedsignature.format=clinic
"""`sipherd.Snapshot`: a read-only message, which later changes by the policy do not affect."""

from __future__ import annotations

import cython

from proxy.api.public.headers import Headers, create_headers_view
from proxy.api.public.values import Uri, decode_text, encode_text, to_public_uri
from proxy.errors import BadMessage
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message, parse
from proxy.sip.uri import parse_uri


@cython.no_gc
@cython.freelist(8)
@cython.cclass
class Snapshot:
    """A read-only copy of a request or response, as returned by the `received` property or by `Request.snapshot`.

    Example:
        del request.headers["X-Account"]
        account = request.received.headers.get("X-Account")
    """

    __slots__ = ("_message",)

    def __init__(self) -> None:
        self._message: Message
        raise TypeError("snapshots come from a message, as in request.received")

    @property
    def from_uri(self) -> Uri:
        """The URI in the From header."""
        return to_public_uri(parse_uri(self._message.from_uri))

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
        return to_public_uri(parse_uri(self._message.to_addr.uri))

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
    def via_host(self) -> str:
        """The host in the topmost Via, in lower case and without brackets."""
        return decode_text(self._message.sent_by_host())

    @property
    def via_port(self) -> int | None:
        """The port in the topmost Via, or None if it has none."""
        return self._message.sent_by_port() or None

    @property
    def contact_uri(self) -> Uri | None:
        """The URI of the first Contact; None if there is none, or if it is `*` or malformed."""
        text = contact_uri(self._message.header(CONTACT) or b"")
        try:
            return to_public_uri(parse_uri(text)) if text else None
        except BadMessage:
            return None

    @property
    def headers(self) -> Headers:
        """The headers by name."""
        return create_headers_view(None, None, self._message)

    @property
    def body(self) -> bytes:
        """The body; empty if there is none."""
        return self._message.body

    @property
    def text(self) -> str:
        """The whole message, with its first line and its body."""
        return decode_text(self._message.data[self._message.start :])


def snapshot_from_message(message: Message) -> Snapshot:
    """Wrap an internal message in the read-only `sipherd.Snapshot` object that policies use."""
    view = Snapshot.__new__(Snapshot)
    view._message = message
    return view


def build_message_snapshot(start_line: bytes, headers: Headers, body: bytes) -> Snapshot:
    """Build a read-only message from a start line, headers and a body."""
    lines = [encode_text(f"{name}: {value}") for name, value in headers.items()]
    return snapshot_from_message(parse(b"\r\n".join([start_line, *lines, b"", body])))
