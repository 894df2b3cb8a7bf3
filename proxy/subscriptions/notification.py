"""A NOTIFY that the notifier process asks a worker to send (RFC 6665 §4.2.2)."""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from proxy.dialog.legs.local_requests import MAX_FORWARDS, InDialogDestination
from proxy.registrar.binding import Binding, decode_bindings, encode_bindings
from proxy.shm.named_values import decode_pairs, encode_pairs
from proxy.subscriptions.subscriptions import (
    DIALOG_PACKAGE,
    EVENT_FIELD,
    LOCAL_TAG_FIELD,
    PRESENCE_PACKAGE,
    WATCHED_URI_FIELD,
    WATCHER_URI_FIELD,
    subscription_event_package,
)

_CONTENT_TYPE_BY_EVENT_PACKAGE: Final = {
    DIALOG_PACKAGE: b"application/dialog-info+xml",
    PRESENCE_PACKAGE: b"application/pidf+xml",
}


class Notification(NamedTuple):
    """One NOTIFY for one watcher, with its CSeq, remaining expiry (0 = terminated) and body."""

    aor: bytes
    watcher: Binding
    cseq: int
    expires_s: int
    body: bytes

    def encode(self) -> bytes:
        """Serialize the notification for the worker that will send the NOTIFY."""
        fields = (self.aor, encode_bindings([self.watcher]), b"%d" % self.cseq, b"%d" % self.expires_s, self.body)
        return encode_pairs([(b"", field) for field in fields])

    @classmethod
    def decode(cls, data: bytes) -> Notification:
        """Parse a notification serialized by `encode`."""
        aor, watcher, number, remaining_s, body = [value for _, value in decode_pairs(data)]
        return cls(aor, decode_bindings(watcher)[0], int(number), int(remaining_s), body)

    def build_request(self, routing: InDialogDestination, method: str, via: bytes, local_address: bytes) -> bytes:
        """Build the NOTIFY request as a datagram."""
        watcher, fields = self.watcher, defaultdict(bytes, self.watcher.optional_fields)
        state = b"active;expires=%d" % self.expires_s if self.expires_s else b"terminated;reason=timeout"
        lines = (
            b"%b %b SIP/2.0\r\n" % (method.encode(), routing.request_uri),
            via,
            b"Max-Forwards: %d\r\n" % MAX_FORWARDS,
            b"Route: " + b", ".join(routing.routes) + b"\r\n" if routing.routes else b"",
            b"From: <%b>;tag=%b\r\n" % (fields[WATCHED_URI_FIELD], fields[LOCAL_TAG_FIELD]),
            b"To: <%b>;tag=%b\r\n" % (fields[WATCHER_URI_FIELD], watcher.instance.partition(b" ")[2]),
            b"Call-ID: %b\r\nCSeq: %d NOTIFY\r\n" % (watcher.call_id, self.cseq),
            b"Contact: <sip:%b@%b>\r\n" % (self.aor.partition(b"@")[0], local_address),
            b"Event: %b\r\nSubscription-State: %b\r\n" % (fields[EVENT_FIELD], state),
            b"Content-Type: %b\r\nContent-Length: %d\r\n\r\n"
            % (_CONTENT_TYPE_BY_EVENT_PACKAGE[subscription_event_package(watcher)], len(self.body)),
            self.body,
        )
        return b"".join(lines)
