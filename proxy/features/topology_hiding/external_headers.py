"""What one side of a hidden call is shown in place of what the other has written."""

from __future__ import annotations

import re

from proxy.core.signing.encryption import sealed
from proxy.core.signing.signer import Signer
from proxy.dialog.topology_hiding import Hidden, contact_here
from proxy.sip.draft import Draft
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import contact_uri
from proxy.sip.message import Message

CALL_ID_PREFIX = b"th"
IS_WORD = re.compile(rb"[\w.!%*+`'~-]{0,32}").fullmatch  # RFC 3261 §25.1, or nothing
NOBODY = b""  # bound to no call: another call may come by such a Contact
_draft = Draft()

Changes = dict[int, bytes | None]  # the new values of header lines by their index; None: no line


def contact_shown(signer: Signer, hidden: Hidden, side: bytes, contact: bytes) -> bytes:
    """The Contact that leads by way of us to `side`, which says that it is at `contact`."""
    if hidden.is_tracked:
        return contact_here(hidden, side, contact)
    info = b";thinfo=" + sealed(signer, NOBODY, [side, contact, *hidden.texts()], True)
    return contact_here(hidden, side, contact, info)


def contacts_shown(signer: Signer, hidden: Hidden, side: bytes, message: Message) -> Changes:
    """The same for the lines of a message; they go where no later request can follow them."""
    changes: Changes = {}
    for index in lines_of(message, CONTACT):
        contact = contact_uri(message.value(index))
        changes[index] = contact_shown(signer, hidden, side, contact) if hidden.ours else None
    return changes


def rewritten(message: Message, changes: Changes, lines: bytes = b"") -> bytes:
    """The message with other values in some header lines, without others, and with more lines."""
    data = message.data
    draft = _draft
    draft.begin()
    at = message.start
    for index in sorted(changes):
        changed = changes[index]
        if changed is None:
            draft.add_part(data, at, message.name_start[index])
        else:
            draft.add_part(data, at, message.value_start[index])
            draft.add(changed)
            draft.add(b"\r\n")
        at = message.name_start[index + 1]
    draft.add_part(data, at, message.headers_end)
    draft.add(lines)
    draft.add_part(data, message.headers_end, message.body_end)
    return draft.take()


def lines_of(message: Message, header: int) -> list[int]:
    """The index of each line of a header."""
    found = []
    index = message.first_of(header)
    while index >= 0:
        found.append(index)
        index = message.next_of(index)
    return found
