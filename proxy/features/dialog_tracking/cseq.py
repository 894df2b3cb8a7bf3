"""CSeq numbers of what goes through a dialog into which we have put requests of our own.

What a side sends goes on with a number shifted as proxy/dialog/cseq_shift.py says; the answers go
back with the number that the side has used. Headers that name a request (proxy/sip/references.py)
name it as their reader knows it.
"""

from __future__ import annotations

from functools import partial

from proxy.core.cseq import answered_as
from proxy.core.relay import Relay
from proxy.dialog.cseq_shift import came_as, sent_as
from proxy.dialog.dialog import Dialog
from proxy.dialog.tracker import Tracker
from proxy.sip.header_ids import CSEQ
from proxy.sip.message import Message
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


def unshifted(tracker: Tracker, response: Message) -> Message:
    """A response without a transaction, with the number that its request came with."""
    dialog = tracker.find(response)
    if dialog is None:
        return response
    number = came_as(dialog.payload, dialog.leg, not dialog.from_caller, response.cseq)
    return response if number == response.cseq else answered_as(response, number)
