"""Detection of emergency calls, which bypass overload control, rate limits and flood protection.

The setting `[routing] emergency` says what counts as an emergency call. It lists dialled numbers,
service URNs (RFC 5031) and Resource-Priority namespaces (RFC 4412).
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import cython

from proxy.sip.message import Message
from proxy.sip.uri import Uri

if not cython.compiled:
    from proxy.sip.grammar import find_byte, skip_digits

DEFAULT_EMERGENCY_DESTINATIONS = (b"112", b"911", b"urn:service:sos", b"esnet")
_SOS_URN_PATTERN = re.compile(rb"urn:service:sos(?![\w-])", re.IGNORECASE)  # RFC 5031
MAX_DATAGRAM_BYTES_SEARCHED = 2_048  # bytes searched in an unparsed datagram


class EmergencyMatcher:
    """Matcher for the configured emergency numbers, service URNs and priority namespaces."""

    def __init__(self, names: Sequence[bytes]) -> None:
        entries = [name.lower() for name in names]
        self.numbers = [entry for entry in entries if entry.isdigit()]
        self._max_number_length = max(map(len, self.numbers), default=0)
        urns = [entry for entry in entries if entry.startswith(b"urn:")]
        namespaces = [entry for entry in entries if entry not in self.numbers and entry not in urns]
        uri_patterns = [rb"(?:sips?|tel):\+?%b(?:#|%%23)?(?=[@;>\s]|$)" % number for number in self.numbers]
        # a URN also matches its subservices
        uri_patterns += [rb"%b(?=[.;>\s]|$)" % re.escape(urn) for urn in urns]
        self._uri_pattern = re.compile(b"|".join(uri_patterns) or b"(?!)", re.IGNORECASE)
        namespace_pattern = b"|".join(re.escape(namespace) for namespace in namespaces) or b"(?!)"
        self._resource_priority_pattern = re.compile(rb"(?:^|[\s,])(?:%b)\." % namespace_pattern, re.IGNORECASE)
        priority_pattern = rb"\nResource-Priority[ \t]*:[^\r\n]*?(?:%b)\." % namespace_pattern
        to_pattern = rb"\n(?:To|t)[ \t]*:[^\r\n]*?(?:%b)" % (b"|".join(uri_patterns) or b"(?!)")
        start_line_pattern = rb"^\S+ (?:%b)" % (b"|".join(uri_patterns) or b"(?!)")
        self._emergency_datagram_pattern = re.compile(
            b"|".join((start_line_pattern, to_pattern, priority_pattern)), re.IGNORECASE
        )

    def matches_request(self, request: Message) -> bool:
        """Return True if a request belongs to an emergency call."""
        if self.has_emergency_request_uri(request):
            return True
        if self._matches_uri(request.data, request.to_offsets[2], request.to_offsets[3]):
            return True
        for index in request.header_indexes_by_name(b"Resource-Priority"):
            if self._resource_priority_pattern.search(request.value(index)):
                return True
        return False

    def has_emergency_request_uri(self, request: Message) -> bool:
        """Return True if the Request-URI, as it was received, is an emergency number or URN."""
        if request.has_prefixed_emergency_number:
            return True
        return self._matches_uri(request.request_uri, 0, len(request.request_uri))

    def _matches_uri(self, data: bytes, start: int, end: int) -> bool:
        """Return True if the URI in `data[start:end]` is an emergency number or service URN."""
        if start < end and data[start] | 32 != ord("u"):  # the pattern is slow, so test the length
            offset = max(find_byte(data, start, end, ord(":")) + 1, start)
            if offset < end and data[offset] == ord("+"):
                offset += 1
            too_long = offset + self._max_number_length + 1
            if not offset < skip_digits(data, offset, min(end, too_long)) < too_long:
                return False
        return self._uri_pattern.match(data, start, end) is not None

    def dialled_number(self, uri: Uri) -> bytes:
        """Return the emergency number by which a call to `uri` is routed.

        That is the user part of `uri`. A service URN has none, so it gets the first configured
        emergency number.
        """
        is_sos = uri.scheme == b"urn" and (_SOS_URN_PATTERN.match(uri.raw) or self._uri_pattern.match(uri.raw))
        return self.numbers[0] if is_sos and self.numbers else uri.user

    def is_emergency_number(self, user: bytes) -> bool:
        """Return True if the user part of a URI is a configured emergency number. Such a number is
        never rewritten for a gateway.
        """
        end = find_byte(user, 0, len(user), ord(";"))
        if end < 0:
            end = len(user)
        return end <= self._max_number_length + 1 and user[:end].removeprefix(b"+") in self.numbers

    def emergency_number_uris(self, domain: bytes) -> list[bytes]:
        """Return a SIP URI in `domain` for each emergency number."""
        return [b"sip:" + number + b"@" + domain for number in self.numbers]

    def matches_datagram(self, datagram: bytes) -> bool:
        """Return True if an unparsed datagram appears to belong to an emergency call."""
        return self._emergency_datagram_pattern.search(datagram[:MAX_DATAGRAM_BYTES_SEARCHED]) is not None
