"""A response on its way up: what `on_reply` of a policy sees, and what becomes of it.

A policy may change From and To of what goes on (`change_from`, `change_to`); whoever sent the
request gets back what it wrote (RFC 3261 §8.2.6.2), so every response of such a request is put
right here.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.core.header_changes import HeaderChanges, change_body, contact_given
from proxy.core.local_names import Identity
from proxy.core.relay import Relay
from proxy.registrar.lookup import Target
from proxy.sip.grammar import as_bytes
from proxy.sip.header_ids import CALL_ID, FROM, REQUIRE, TO
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message
from proxy.sip.patching import forwarded_response


class Reply:
    """One response of one branch, before it goes upstream."""

    def __init__(self, message: Message, target: Target) -> None:
        self.message = message
        self.sent = message  # with the body that goes on
        self.target = target
        self.changes = HeaderChanges(message)
        self.dropped = False

    @property
    def status(self) -> int:
        """The status code."""
        return self.message.status

    @property
    def reason(self) -> bytes:
        """The reason phrase."""
        return self.message.reason

    @property
    def method(self) -> str:
        """The method of the request that it answers."""
        return self.message.cseq_method

    def add_header(self, name: str | bytes, value: str | bytes) -> None:
        """Add a header line."""
        self.changes.add(as_bytes(name), as_bytes(value))

    def remove_header(self, name: str | bytes) -> int:
        """Take away every line of a header; how many there were."""
        return self.changes.remove(as_bytes(name))

    def replace_header(self, name: str | bytes, value: str | bytes) -> None:
        """Leave one line of a header, with this value."""
        self.changes.replace(as_bytes(name), as_bytes(value))

    def replace_body(self, body: str | bytes, content_type: str | bytes = b"") -> None:
        """Send this body on in place of its own; empty: none."""
        given = as_bytes(body), as_bytes(content_type or b"")
        self.sent = change_body(self.message, self.changes, *given)

    def drop(self) -> None:
        """Keep a provisional response back; a final one has to reach the caller.

        So has a reliable one: a callee that gets no PRACK ends the call (RFC 3262 §3).
        """
        if self.message.status >= 200:
            raise ValueError("only a provisional response can be dropped")
        needed = [option.lower() for option in self.message.values(REQUIRE)]
        self.dropped = b"100rel" not in needed


Show = Callable[[Reply], bool]  # to the policy's on_reply; False: it failed


class ReplyRewriter:
    """Shows each response to the policy, and restores From and To."""

    def __init__(self, relay: Relay, identity: Identity, show: Show | None) -> None:
        self.relay = relay
        self.identity = identity
        self.show = show
        self.contact = b""  # what the policy has put into the last one's Contact

    def revised(
        self,
        message: Message,
        target: Target,
        lines: bytes,
        edits: tuple[tuple[int, bytes | None], ...],
    ) -> bytes:
        """The datagram to send upstream, with `lines` added; b"" for a response that is dropped.

        `edits` are made as well, unless the policy has changed the same header.
        """
        reply = Reply(message, target)
        reply.changes.edits = edits
        if self.show is not None and not self.show(reply):
            reply = Reply(message, target)
            reply.changes.edits = edits
        changes = reply.changes
        self.contact = contact_given(changes, self.identity)
        if reply.dropped:
            return b""
        self.restore(reply)
        return forwarded_response(reply.sent, changes.edits, changes.insert() + lines)

    def restore(self, reply: Reply) -> None:
        """From and To as the caller wrote them, with the callee's tag; no Path if it knows none."""
        message = reply.message
        if self.relay.hides_path:
            reply.changes.remove(b"Path")
        originals = self.relay.originals
        if CALL_ID in originals:  # of a call that is joined with another
            reply.changes.edit(message.first_of(CALL_ID), originals[CALL_ID])
        if FROM in originals:
            reply.changes.edit(message.first_of(FROM), originals[FROM])
        if TO in originals:
            to = originals[TO]
            if message.to_tag and not parse_name_addr(to).tag:
                to += b";tag=" + message.to_tag
            reply.changes.edit(message.first_of(TO), to)
