"""The HTTP upgrade to WebSocket (RFC 6455 §4.2, RFC 7118 §4), parsed with h11."""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import sha1
from typing import Final

import h11

_MAX_REQUEST_BYTES: Final = 16_384
_WEBSOCKET_GUID: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_WEBSOCKET_VERSION: Final = b"13"
_SIP_SUBPROTOCOL: Final = b"sip"
# An IPv4 or IPv6 address with an optional port: "[2001:db8::1]:443", "192.0.2.1:443".
HOST_PATTERN: Final = re.compile(rb"\[([^]]*)\](?::\d+)?|([^:]*)(?::\d+)?|(.*)")
IPV4_MAPPED_PREFIX: Final = re.compile(rb"::ffff:(?=\d+\.)")


class WebSocketUpgrade:
    """The server side of a WebSocket opening handshake.

    `response` is the HTTP response to send, and `trailing_data` is the data that followed the
    request.
    """

    def __init__(self, allowed_origins: tuple[str, ...]) -> None:
        self.allowed_origins = {origin.lower().encode() for origin in allowed_origins}
        self.http_connection = h11.Connection(h11.SERVER, max_incomplete_event_size=_MAX_REQUEST_BYTES)
        self.response = b""
        self.trailing_data = b""
        self.has_origin = False  # every browser sends Origin
        self.forwarded_for: list[bytes] = []  # hosts from X-Forwarded-For

    def feed(self, data: bytes) -> bool | None:
        """Parse received data; return True if upgraded, False if rejected, None if incomplete."""
        self.http_connection.receive_data(data)
        try:
            event = self.http_connection.next_event()
        except h11.RemoteProtocolError as error:
            return self.reject(error.error_status_hint)
        if event is h11.NEED_DATA:
            return None
        if not isinstance(event, h11.Request):
            return self.reject(400)
        headers = dict(event.headers)
        key = headers.get(b"sec-websocket-key", b"")
        if b"websocket" not in _header_values(event, b"upgrade") or not key:
            return self.reject(426)
        if headers.get(b"sec-websocket-version") != _WEBSOCKET_VERSION:
            return self.reject(426)  # the 426 lists our version (§4.4)
        if _SIP_SUBPROTOCOL not in _header_values(event, b"sec-websocket-protocol"):
            return self.reject(400)
        if self.allowed_origins and headers.get(b"origin", b"").lower() not in self.allowed_origins:
            return self.reject(403)
        self.has_origin = b"origin" in headers
        self.forwarded_for = list(map(_parse_forwarded_host, _header_values(event, b"x-forwarded-for")))
        accept = b64encode(sha1(key + _WEBSOCKET_GUID, usedforsecurity=False).digest())
        self.response = self._format_response(
            101,
            [
                (b"Upgrade", b"websocket"),
                (b"Connection", b"Upgrade"),
                (b"Sec-WebSocket-Accept", accept),
                (b"Sec-WebSocket-Protocol", _SIP_SUBPROTOCOL),
            ],
        )
        self.trailing_data = self.http_connection.trailing_data[0]
        return True

    def reject(self, status: int) -> bool:
        """Prepare an HTTP error response with this status, and return False."""
        headers = [(b"Content-Length", b"0"), (b"Connection", b"close")]
        if status == 426:
            headers += [(b"Upgrade", b"websocket"), (b"Sec-WebSocket-Version", _WEBSOCKET_VERSION)]
        self.response = self._format_response(status, headers)
        return False

    def _format_response(self, status: int, headers: list[tuple[bytes, bytes]]) -> bytes:
        lines = b"".join(name + b": " + value + b"\r\n" for name, value in headers)
        return b"HTTP/1.1 %d %b\r\n%b\r\n" % (status, _HTTP_REASON_PHRASES[status], lines)


def _header_values(request: h11.Request, name: bytes) -> list[bytes]:
    """Return all comma-separated values of an HTTP header, in lower case (RFC 9110 §5.3)."""
    lines = [value for key, value in request.headers if key == name]
    return [value.strip().lower() for value in b",".join(lines).split(b",") if value.strip()]


def _parse_forwarded_host(forwarded: bytes) -> bytes:
    """Return the host of an X-Forwarded-For value, without port or brackets."""
    match = HOST_PATTERN.fullmatch(forwarded)
    host = b"" if match is None else match[match.lastindex or 0]
    return IPV4_MAPPED_PREFIX.sub(b"", host)


_HTTP_REASON_PHRASES: Final = {
    101: b"Switching Protocols",
    400: b"Bad Request",
    403: b"Forbidden",
    426: b"Upgrade Required",
    431: b"Request Header Fields Too Large",
    501: b"Not Implemented",
    503: b"Service Unavailable",
}
