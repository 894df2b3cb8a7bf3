"""Which calls are emergency calls: overload control, rate limits and the flood guard let them pass.

The names of `[routing] emergency` are numbers as they are dialled, service URNs (RFC 5031), and
namespaces of Resource-Priority (RFC 4412).
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from proxy.sip.message import Message
from proxy.sip.uri import Uri

EMERGENCY = (b"112", b"911", b"urn:service:sos", b"esnet")  # unless configured
SOS = re.compile(rb"urn:service:sos(?![\w-])", re.IGNORECASE)  # RFC 5031
LOOKED_AT = 2_048  # bytes of a datagram that nobody has read yet


class EmergencyNames:
    """What makes a call an emergency call."""

    def __init__(self, names: Sequence[bytes]) -> None:
        words = [name.lower() for name in names]
        self.numbers = [word for word in words if word.isdigit()]
        urns = [word for word in words if word.startswith(b"urn:")]
        spaces = [word for word in words if word not in self.numbers and word not in urns]
        called = [rb"(?:sips?|tel):\+?%b(?=[@;>\s]|$)" % number for number in self.numbers]
        called += [rb"%b(?=[.;>\s]|$)" % re.escape(urn) for urn in urns]  # and its subservices
        self._called = re.compile(b"|".join(called) or b"(?!)", re.IGNORECASE)
        marked = b"|".join(re.escape(space) for space in spaces) or b"(?!)"
        self._space = re.compile(rb"(?:^|[\s,])(?:%b)\." % marked, re.IGNORECASE)
        line = rb"\nResource-Priority[ \t]*:[^\r\n]*?(?:%b)\." % marked
        to = rb"\n(?:To|t)[ \t]*:[^\r\n]*?(?:%b)" % (b"|".join(called) or b"(?!)")
        first = rb"^\S+ (?:%b)" % (b"|".join(called) or b"(?!)")
        self._unread = re.compile(b"|".join((first, to, line)), re.IGNORECASE)

    def has(self, request: Message) -> bool:
        """Whether a request belongs to an emergency call."""
        if self._called.match(request.request_uri) or self._called.match(request.to_uri):
            return True
        data = request.data  # this is asked of every request that is to be refused
        if data.find(b"esource-") < 0 and data.find(b"ESOURCE-") < 0:
            return False
        return any(self._space.search(value) for value in request.named(b"Resource-Priority"))

    def is_dialled(self, request: Message) -> bool:
        """Return True if the Request-URI, as it was received, is an emergency number or URN."""
        return self._called.match(request.request_uri) is not None

    def dialled(self, uri: Uri) -> bytes:
        """The user part of a Request-URI as gateways know it: for `sos`, the first number."""
        is_sos = uri.scheme == b"urn" and (SOS.match(uri.raw) or self._called.match(uri.raw))
        return self.numbers[0] if is_sos and self.numbers else uri.user

    def is_number(self, user: bytes) -> bool:
        """Whether a user part is an emergency number: no gateway gets another one for it."""
        return user.partition(b";")[0].removeprefix(b"+") in self.numbers

    def addresses(self, domain: bytes) -> list[bytes]:
        """The URIs of the numbers."""
        return [b"sip:" + number + b"@" + domain for number in self.numbers]

    def are_in(self, datagram: bytes) -> bool:
        """The same for what has not been parsed."""
        return self._unread.search(datagram[:LOOKED_AT]) is not None
