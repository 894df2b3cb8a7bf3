"""A NOTIFY that the notifier process asks a worker to send (RFC 6665 §4.2.2)."""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from proxy.dialog.decoded import Leg
from proxy.dialog.local_requests import MAX_FORWARDS, Way, way_to
from proxy.registrar.binding import Binding, decode, encode
from proxy.shm.named_values import listed, pairs
from proxy.subscriptions.subscriptions import (
    DIALOG,
    EVENT,
    PRESENCE,
    TAG,
    WATCHED,
    WATCHER,
    package_of,
)

DOCUMENTS: Final = {DIALOG: b"application/dialog-info+xml", PRESENCE: b"application/pidf+xml"}


class Notice(NamedTuple):
    """One NOTIFY for one watcher, with its CSeq, remaining expiry (0 = terminated) and body."""

    aor: bytes
    watcher: Binding
    number: int
    left: int
    body: bytes

    def encode(self) -> bytes:
        """Serialize the notification for a worker's inbox."""
        told = (self.aor, encode([self.watcher]), b"%d" % self.number, b"%d" % self.left, self.body)
        return listed([(b"", each) for each in told])

    @classmethod
    def decode(cls, data: bytes) -> Notice:
        """Parse a notification serialized by `encode`."""
        aor, watcher, number, left, body = [value for _, value in pairs(data)]
        return cls(aor, decode(watcher)[0], int(number), int(left), body)

    def way(self, reached: bytes) -> Way:
        """Return the routing to the watcher; `reached` is its real address if behind a NAT."""
        watcher = self.watcher
        side = Leg(contact=watcher.contact, routes=watcher.path, socket=watcher.socket)
        side.reached = reached
        return way_to(side)

    def request(self, way: Way, method: str, via: bytes, here: bytes) -> bytes:
        """Build the NOTIFY request as a datagram."""
        watcher, told = self.watcher, defaultdict(bytes, self.watcher.later)
        state = b"active;expires=%d" % self.left if self.left else b"terminated;reason=timeout"
        lines = (
            b"%b %b SIP/2.0\r\n" % (method.encode(), way.request_uri),
            via,
            b"Max-Forwards: %d\r\n" % MAX_FORWARDS,
            b"Route: " + b", ".join(way.routes) + b"\r\n" if way.routes else b"",
            b"From: <%b>;tag=%b\r\n" % (told[WATCHED], told[TAG]),
            b"To: <%b>;tag=%b\r\n" % (told[WATCHER], watcher.instance.partition(b" ")[2]),
            b"Call-ID: %b\r\nCSeq: %d NOTIFY\r\n" % (watcher.call_id, self.number),
            b"Contact: <sip:%b@%b>\r\n" % (self.aor.partition(b"@")[0], here),
            b"Event: %b\r\nSubscription-State: %b\r\n" % (told[EVENT], state),
            b"Content-Type: %b\r\nContent-Length: %d\r\n\r\n"
            % (DOCUMENTS[package_of(watcher)], len(self.body)),
            self.body,
        )
        return b"".join(lines)
