"""CSeq numbers of what goes through a dialog into which we have put requests of our own.

What a side sends goes on with a number shifted as proxy/dialog/numbering.py says; the answers go
back with the number that the side has used. Headers that name a request (proxy/sip/references.py)
name it as their reader knows it.
"""

from __future__ import annotations

from functools import partial

from proxy.core.relay import Relay
from proxy.dialog.dialog import Dialog
from proxy.dialog.numbering import came_as, sent_as
from proxy.dialog.tracker import Tracker
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message, parse
from proxy.sip.references import NAME_THEIR_OWN, shifted


def renumber(relay: Relay, dialog: Dialog) -> None:
    """Let a request of a dialog go on with the number that its receiver has to see."""
    message = relay.message
    number = sent_as(dialog.payload, dialog.leg, not dialog.from_caller, message.cseq)
    if number == message.cseq or relay.number:
        return
    relay.number = message.cseq
    changes = relay.amended()
    changes.edit(message.first_of(CSEQ), b"%d %b" % (number, message.method.encode()))
    if message.method in NAME_THEIR_OWN:
        as_sent = partial(sent_as, dialog.payload, dialog.leg, not dialog.from_caller)
        for index, value in shifted(message, as_sent).items():
            changes.edit(index, value)


def name_refer(relay: Relay, dialog: Dialog) -> None:
    """Let a NOTIFY name a REFER by the number with which that came; `dialog` is its sender's."""
    as_came = partial(came_as, dialog.payload, dialog.leg, dialog.from_caller)
    for index, value in shifted(relay.message, as_came).items():
        relay.amended().edit(index, value)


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


def unshifted(tracker: Tracker, response: Message) -> Message:
    """A response without a transaction, with the number that its request came with."""
    dialog = tracker.find(response)
    if dialog is None:
        return response
    number = came_as(dialog.payload, dialog.leg, not dialog.from_caller, response.cseq)
    return response if number == response.cseq else answered_as(response, number)
