"""Requests that are forwarded with another CSeq number than they arrived with."""

from __future__ import annotations

from proxy.core.relay import Relay
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message, parse


def increase_cseq(relay: Relay, by: int) -> None:
    """Increase the CSeq of a forwarded request by `by`, e.g. to resend it with credentials.

    0 undoes the increase; responses with the higher CSeq are still translated back.
    """
    message = relay.message
    relay.original_cseq = message.cseq
    value = b"%d %b" % (message.cseq + by, message.method.encode())
    relay.header_changes().set_line_value(message.first_header_index(CSEQ), value)


def outgoing_cseq(relay: Relay) -> int:
    """Return the outgoing CSeq number of a request whose CSeq was changed."""
    return int(relay.header_changes().changed_value(CSEQ).split()[0])


def response_with_cseq(message: Message, number: int) -> Message:
    """Return a copy of a response with its CSeq number set to `number`."""
    index = message.first_header_index(CSEQ)
    start, end = message.value_start[index], message.value_end[index]
    value = b"%d %b" % (number, message.cseq_method.encode())
    return parse(message.data[:start] + value + message.data[end:])
