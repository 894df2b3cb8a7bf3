"""The time at which a call was asked to end, because its remaining party had nobody left to talk to (rule R32).

That happens when the other call of a bridged pair ends, or when a transfer fails after the transferor has left. Ending
the call is a later write, which a crash or a failover can delay by seconds. The new node cannot tell whether the BYE
has already been sent, so the call is billed only until the request.

The time is stored as milliseconds since the answer, so that a step of the system clock does not affect it.
"""

from __future__ import annotations

from typing import Final

from proxy.dialog.encoding.layout import FLAG_END_REQUESTED
from proxy.dialog.encoding.optional_fields import END_REQUESTED_FIELD
from proxy.dialog.store import DialogStore
from proxy.dialog.view import DialogView

_MAX_DIGITS: Final = 15  # the field may come from a peer


def note_end_request(call: DialogView, store: DialogStore) -> None:
    """Record the current time as an answered call's end, unless it has been asked to end before. This is a change."""
    if call.answered_ms and not call.has_flag(FLAG_END_REQUESTED):
        call.put_optional_field(END_REQUESTED_FIELD, b"%d" % store.ms_since_answer(call.encoded_record))


def choose_end_ms(call: DialogView, store: DialogStore) -> int:
    """Return the wall clock time with which to end a call now: that of `note_end_request`, or else the current one."""
    requested = call.get_optional_field(END_REQUESTED_FIELD)[:_MAX_DIGITS]
    if not requested.isdigit():
        return store.wall_ms
    return store.wall_ms - max(store.ms_since_answer(call.encoded_record) - int(requested), 0)
