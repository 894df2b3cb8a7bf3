"""CSeq translation for dialogs into which the server has inserted its own requests.

A party's requests are forwarded with a shifted CSeq, and the responses return with the original
one. Headers that refer to a request by CSeq, such as RAck, are translated too.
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
    """Shift an in-dialog request's CSeq to the number that its receiver expects."""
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
    """Restore the REFER's original CSeq in a NOTIFY's Event id; `dialog` is the sender's."""
    as_came = partial(came_as, dialog.payload, dialog.leg, dialog.from_caller)
    for index, value in shifted(relay.message, as_came).items():
        relay.amended().edit(index, value)


def unshifted(tracker: Tracker, response: Message) -> Message:
    """Return a stateless response with the original CSeq of its request restored."""
    dialog = tracker.find(response)
    if dialog is None:
        return response
    number = came_as(dialog.payload, dialog.leg, not dialog.from_caller, response.cseq)
    return response if number == response.cseq else answered_as(response, number)
