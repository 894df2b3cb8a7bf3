"""Which traces want a message.

A call is known by its Call-ID once a message of it has been wanted, for not all of its messages
name both sides alike. Keep-alives are judged one by one: one Call-ID serves for many phones.
"""

from __future__ import annotations

from collections.abc import Iterable

import cython

from proxy.errors import BadMessage
from proxy.limits import bounds
from proxy.sip.address import address_from, address_of
from proxy.sip.credentials import parse_credentials
from proxy.sip.header_ids import P_PREFERRED_IDENTITY, PROXY_AUTHORIZATION
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message, parse
from proxy.sip.scanner import call_id_hash
from proxy.sip.uri import parse_uri
from proxy.tracing.traces import Trace

if not cython.compiled:
    from proxy.sip.grammar import holds

CALLS = bounds.TRACED_CALLS


class Party:
    """A caller or callee who is looked for: with a domain only there, with or without a plus."""

    def __init__(self, name: str) -> None:
        user, _, host = name.encode().partition(b"@")
        self.user = user.removeprefix(b"+")
        self.host = host.lower()

    def is_in(self, uri: bytes) -> bool:
        """Whether a URI names this one."""
        try:
            found = parse_uri(uri)
        except BadMessage:
            return False
        if self.host and found.host != self.host:
            return False
        return found.user.removeprefix(b"+") == self.user

    def calls(self, message: Message) -> bool:
        """Whether a message comes from this one, or answers him, also if he withholds his name."""
        if self.is_in(message.from_uri):
            return True
        named = message.header(P_PREFERRED_IDENTITY)
        if named and self.is_in(contact_uri(named)):
            return True
        for value in message.headers(PROXY_AUTHORIZATION):
            try:
                given = parse_credentials(value)
            except BadMessage:
                continue
            if given is not None and self.is_in(b"sip:%b@%b" % (given.username, given.realm)):
                return True
        return False


class Filter:
    """What a trace asks of a message: all of it has to be so."""

    def __init__(self, trace: Trace) -> None:
        self.bit = 1 << trace.number
        self.caller = Party(trace.caller) if trace.caller else None
        self.callee = Party(trace.callee) if trace.callee else None
        self.host = address_of(trace.ip.encode(), 0).host if trace.ip else b""

    def may_want(self, data: bytes, host: bytes) -> bool:
        """Whether it is worth while to read the message."""
        return (
            (self.host == b"" or self.host == host)
            and (self.caller is None or holds(data, self.caller.user))
            and (self.callee is None or holds(data, self.callee.user))
        )

    def wants(self, message: Message) -> bool:
        """Whether it is from and to whom is looked for."""
        if self.caller is not None and not self.caller.calls(message):
            return False
        return (
            self.callee is None
            or self.callee.is_in(message.to_uri)
            or self.callee.is_in(message.request_uri)
        )


class Selection:
    """All traces of a moment, as one worker sees them; each is a bit."""

    def __init__(self, traces: Iterable[Trace]) -> None:
        self.all = 0  # who want everything
        self.filters: list[Filter] = []
        self.calls: dict[int, int] = {}  # by the hash of a Call-ID: who want it
        for each in traces:
            if each.caller or each.callee or each.ip:
                self.filters.append(Filter(each))
            else:
                self.all |= 1 << each.number

    def wanted(self, data: bytes, sockaddr: bytes) -> int:
        """Who want this message from or to an address."""
        if not self.filters:
            return self.all
        known = self.calls.get(call_id_hash(data), 0) if self.calls else 0
        found = known
        message: Message | None = None
        for each in self.filters:
            if known & each.bit or not each.may_want(data, address_from(sockaddr).host):
                continue
            if message is None:
                try:
                    message = parse(data)
                except BadMessage:
                    break
            if each.wants(message):
                found |= each.bit
        if message is not None and found != known and message.cseq_method != "OPTIONS":
            self.remember(call_id_hash(data), found)
        return self.all | found

    def remember(self, call: int, wanted: int) -> None:
        """The rest of this call is wanted too; of too many the oldest is forgotten."""
        if len(self.calls) >= CALLS:
            del self.calls[next(iter(self.calls))]
        self.calls[call] = wanted

    def inherit(self, before: Selection) -> None:
        """Go on with the calls of traces that there still are."""
        bits = 0
        for each in self.filters:
            bits |= each.bit
        for call, wanted in before.calls.items():
            if wanted & bits:
                self.calls[call] = wanted & bits
