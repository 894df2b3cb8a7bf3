"""Matching of SIP messages against the filters of the active traces.

Once a message of a call matches, the call is followed by its Call-ID, because not all of its
messages name the parties in the same way. OPTIONS keepalives are matched individually, because many
phones share one Call-ID.
"""

from __future__ import annotations

from collections.abc import Iterable

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.address import address_from_sockaddr, parse_address
from proxy.sip.credentials import parse_credentials
from proxy.sip.header_ids import P_PREFERRED_IDENTITY, PROXY_AUTHORIZATION
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message, parse
from proxy.sip.scanner import datagram_call_id_hash
from proxy.sip.uri import parse_uri
from proxy.tracing.traces import Trace

if not cython.compiled:
    from proxy.sip.grammar import contains_text

_MAX_CALLS_BEING_TRACED = bounds.MAX_TRACED_CALLS


class _CallerOrCalleePattern:
    """The caller or callee that a SIP trace filters on: a user and, optionally, a domain. A leading
    "+" in the user is ignored.
    """

    def __init__(self, name: str) -> None:
        user, _, host = name.encode().partition(b"@")
        self.user = user.removeprefix(b"+")
        self.host = host.lower()

    def matches_uri(self, uri: bytes) -> bool:
        """Return True if the URI has this party's user and, if one is set, its domain."""
        try:
            parsed = parse_uri(uri)
        except BadMessage:
            return False
        if self.host and parsed.host != self.host:
            return False
        return parsed.user.removeprefix(b"+") == self.user

    def matches_caller(self, message: Message) -> bool:
        """Return True if this party is the message's caller, even with a withheld caller ID.

        From, P-Preferred-Identity and Proxy-Authorization are checked.
        """
        if self.matches_uri(message.from_uri):
            return True
        preferred_identity = message.header(P_PREFERRED_IDENTITY)
        if preferred_identity and self.matches_uri(contact_uri(preferred_identity)):
            return True
        for value in message.headers(PROXY_AUTHORIZATION):
            try:
                credentials = parse_credentials(value)
            except BadMessage:
                continue
            if credentials is not None and self.matches_uri(b"sip:%b@%b" % (credentials.username, credentials.realm)):
                return True
        return False


class TraceFilter:
    """The conditions of one trace (caller, callee, IP address), all of which must match."""

    def __init__(self, trace: Trace) -> None:
        self.trace_mask_bit = 1 << trace.number
        self.caller = _CallerOrCalleePattern(trace.caller) if trace.caller else None
        self.callee = _CallerOrCalleePattern(trace.callee) if trace.callee else None
        self.host = parse_address(trace.ip.encode(), 0).host if trace.ip else b""

    def may_match_before_parsing(self, data: bytes, host: bytes) -> bool:
        """Return False if the unparsed message `data` cannot match this trace filter. This quick
        check avoids parsing most messages; True means that the message must be parsed to decide.
        """
        return (
            (self.host == b"" or self.host == host)
            and (self.caller is None or contains_text(data, self.caller.user))
            and (self.callee is None or contains_text(data, self.callee.user))
        )

    def matches(self, message: Message) -> bool:
        """Return True if the message's caller and callee match the filter."""
        if self.caller is not None and not self.caller.matches_caller(message):
            return False
        return (
            self.callee is None
            or self.callee.matches_uri(message.to_uri)
            or self.callee.matches_uri(message.request_uri)
        )


class TraceSelector:
    """A worker's filter that decides which of the active SIP traces capture a message.

    The result is a bit mask with one bit per trace.
    """

    def __init__(self, traces: Iterable[Trace]) -> None:
        self.mask_of_unfiltered_traces = 0
        self.filters: list[TraceFilter] = []
        self.trace_mask_by_call_id_hash: dict[int, int] = {}
        for trace in traces:
            if trace.caller or trace.callee or trace.ip:
                self.filters.append(TraceFilter(trace))
            else:
                self.mask_of_unfiltered_traces |= 1 << trace.number

    def bitmask_of_matching_traces(self, data: bytes, sockaddr: bytes) -> int:
        """Return a bit mask of the active SIP traces that capture the message `data`, with one bit
        per trace. `sockaddr` is the address that the message came from or goes to.
        """
        if not self.filters:
            return self.mask_of_unfiltered_traces
        cached_mask = (
            self.trace_mask_by_call_id_hash.get(datagram_call_id_hash(data), 0)
            if self.trace_mask_by_call_id_hash
            else 0
        )
        mask = cached_mask
        message: Message | None = None
        for trace_filter in self.filters:
            if cached_mask & trace_filter.trace_mask_bit or not trace_filter.may_match_before_parsing(
                data, address_from_sockaddr(sockaddr).host
            ):
                continue
            if message is None:
                try:
                    message = parse(data)
                except BadMessage:
                    break
            if trace_filter.matches(message):
                mask |= trace_filter.trace_mask_bit
        if message is not None and mask != cached_mask and message.cseq_method != "OPTIONS":
            self._trace_rest_of_call(datagram_call_id_hash(data), mask)
        return self.mask_of_unfiltered_traces | mask

    def _trace_rest_of_call(self, call_id_hash: int, trace_mask: int) -> None:
        """Capture all further messages of a call for the traces in the bit mask `trace_mask`.

        `call_id_hash` is the hash of the Call-ID. If too many calls are being traced, the oldest is
        dropped.
        """
        if len(self.trace_mask_by_call_id_hash) >= _MAX_CALLS_BEING_TRACED:
            del self.trace_mask_by_call_id_hash[next(iter(self.trace_mask_by_call_id_hash))]
        self.trace_mask_by_call_id_hash[call_id_hash] = trace_mask

    def inherit_traced_calls(self, old_selector: TraceSelector) -> None:
        """Keep tracing the calls that were being traced before the list of traces changed.

        `old_selector` is the selector that this one replaces. Only traces that still exist are
        carried over.
        """
        bits = 0
        for trace_filter in self.filters:
            bits |= trace_filter.trace_mask_bit
        for call, trace_mask in old_selector.trace_mask_by_call_id_hash.items():
            if trace_mask & bits:
                self.trace_mask_by_call_id_hash[call] = trace_mask & bits
