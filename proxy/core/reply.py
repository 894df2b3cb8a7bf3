"""Responses on their way upstream: the `Reply` API for `on_reply`, and header restoration.

A policy may rewrite a request's From and To (`change_from`, `change_to`). The sender must get its
own values back (RFC 3261 §8.2.6.2), so they are restored here in every response.
"""

from __future__ import annotations

from collections.abc import Callable

from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import HeaderChanges, change_body, contact_uri_set_by_policy
from proxy.core.local_names import ServerIdentity
from proxy.core.signing.from_to_token import replace_host_in_contact
from proxy.registrar.lookup import Target
from proxy.sip.grammar import as_bytes
from proxy.sip.header_ids import CALL_ID, CONTACT, FROM, REQUIRE, TO
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message
from proxy.sip.patching import build_forwarded_response


class Reply:
    """A branch's response, as passed to the policy's `on_reply` before it is forwarded."""

    def __init__(self, message: Message, target: Target) -> None:
        self.message = message
        self.outgoing_message = message  # the message with the body to forward
        self.target = target
        self.changes = HeaderChanges(message)
        self.dropped = False

    def replace_body(self, body: str | bytes, content_type: str | bytes = b"") -> None:
        """Replace the body of the forwarded response; an empty `body` removes it."""
        body_and_type = as_bytes(body), as_bytes(content_type or b"")
        self.outgoing_message = change_body(self.message, self.changes, *body_and_type)

    def drop(self) -> None:
        """Do not forward this provisional response; raise ValueError for a final one.

        A reliable provisional response is forwarded anyway, because a callee that gets no PRACK
        ends the call (RFC 3262 §3).
        """
        if self.message.status >= 200:
            raise ValueError("only a provisional response can be dropped")
        required = [option.lower() for option in self.message.values(REQUIRE)]
        self.dropped = b"100rel" not in required


OnReplyHook = Callable[[Reply], bool]  # calls the policy's on_reply; False if it raised


class ReplyRewriter:
    """The rewriter of the responses to one forwarded request.

    It passes each response to the policy's `on_reply` handler. If From or To was changed in the
    request, it puts the sender's original values back into the response.
    """

    def __init__(
        self, forwarding_state: ForwardingState, server_identity: ServerIdentity, on_reply: OnReplyHook | None
    ) -> None:
        self.forwarding = forwarding_state
        self.server_identity = server_identity
        self.on_reply = on_reply
        self.contact_set_by_policy = b""  # the Contact that the policy set in the last response

    def rewrite_response(
        self,
        message: Message,
        target: Target,
        added_header_lines: bytes,
        header_edits: tuple[tuple[int, bytes | None], ...],
    ) -> bytes:
        """Return the response to forward, or b"" if the policy dropped it.

        `added_header_lines` are header lines to add. `header_edits` are (header index, new value)
        pairs, where None removes the line. An edit is not applied if the policy changed the same
        header.
        """
        reply = Reply(message, target)
        reply.changes.line_edits = header_edits
        if self.on_reply is not None and not self.on_reply(reply):
            reply = Reply(message, target)
            reply.changes.line_edits = header_edits
        changes = reply.changes
        self.contact_set_by_policy = contact_uri_set_by_policy(changes, self.server_identity)
        if reply.dropped:
            return b""
        self._undo_request_header_changes(reply)
        if self.forwarding.our_name_in_responses and message.status < 300:
            self._put_our_name_in_contact(reply)
        return build_forwarded_response(
            reply.outgoing_message, changes.line_edits, changes.added_lines() + added_header_lines
        )

    def release_request(self) -> None:
        """Keep only what a repeated 2xx needs, because an answered INVITE's fork stays in memory for 32 seconds."""
        listener, our_name = self.forwarding.listener, self.forwarding.our_name_in_responses
        originals, strips_path = self.forwarding.headers_before_rewrite, self.forwarding.strips_path_from_response
        self.forwarding = ForwardingState.__new__(ForwardingState)
        self.forwarding.listener, self.forwarding.our_name_in_responses = listener, our_name
        self.forwarding.headers_before_rewrite, self.forwarding.strips_path_from_response = originals, strips_path

    def _put_our_name_in_contact(self, reply: Reply) -> None:
        """Show a gateway with `our_name` that name in Contact, unless the policy has set the header."""
        index, forwarding = reply.message.first_header_index(CONTACT), self.forwarding
        if index >= 0 and not reply.changes.new_header_value(CONTACT):
            host = self.server_identity.contact_address(forwarding.listener, forwarding.our_name_in_responses)
            reply.changes.set_line_value(index, replace_host_in_contact(reply.message.value(index), host))

    def _undo_request_header_changes(self, reply: Reply) -> None:
        """Undo in a response the changes that this server made to the request's headers.

        The sender gets back its original From, To (with the responder's tag) and Call-ID. Path is
        removed if the sender does not support it.
        """
        message = reply.message
        if self.forwarding.strips_path_from_response:
            reply.changes.remove(b"Path")
        originals = self.forwarding.headers_before_rewrite
        if CALL_ID in originals:  # a bridged call
            reply.changes.set_line_value(message.first_header_index(CALL_ID), originals[CALL_ID])
        if FROM in originals:
            reply.changes.set_line_value(message.first_header_index(FROM), originals[FROM])
        if TO in originals:
            to_value = originals[TO]
            if message.to_tag and not parse_name_addr(to_value).tag:
                to_value += b";tag=" + message.to_tag
            reply.changes.set_line_value(message.first_header_index(TO), to_value)
