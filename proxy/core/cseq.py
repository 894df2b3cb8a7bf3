"""Requests that are forwarded with another CSeq number than they arrived with."""

from __future__ import annotations

from proxy.core.relay import Relay
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message, parse


def raise_number(relay: Relay, by: int) -> None:
    """Let a request go on with a higher number than it came with, as one with credentials does.

    0 takes that back; answers with the higher number are still put right.
    """
    message = relay.message
    relay.number = message.cseq
    value = b"%d %b" % (message.cseq + by, message.method.encode())
    relay.amended().edit(message.first_of(CSEQ), value)


def number_sent(relay: Relay) -> int:
    """The CSeq with which a request goes on that came with another."""
    return int(relay.amended().given(CSEQ).split()[0])


def answered_as(message: Message, number: int) -> Message:
    """The response as its request's sender has to see it."""
    index = message.first_of(CSEQ)
    start, end = message.value_start[index], message.value_end[index]
    value = b"%d %b" % (number, message.cseq_method.encode())
    return parse(message.data[:start] + value + message.data[end:])
