"""Whether a failed OPTIONS ping proves that a party has lost its call.

Some user agents ignore in-dialog OPTIONS, or respond 481 in a live call. So a failed ping counts only if the
party has accepted an earlier one. The field holds a number for the callee and one for the caller.
"""

from __future__ import annotations

from proxy.dialog.encoding.decoded import decode_numbers
from proxy.dialog.encoding.layout import FLAG_OPTIONS_PING_CALLEE, FLAG_OPTIONS_PING_CALLER
from proxy.dialog.encoding.optional_fields import PING_SUPPORT_FIELD
from proxy.dialog.view import Party

BOTH_SUPPORT_PINGS = b"1 1"  # stored for a policy without the default checks


def may_lack_ping_support(party: Party) -> bool:
    """Return True if a party is pinged with OPTIONS, and has not accepted a ping yet."""
    call = party.dialog
    if not call.has_flag(FLAG_OPTIONS_PING_CALLER | FLAG_OPTIONS_PING_CALLEE):
        return False
    return not decode_numbers(call.get_optional_field(PING_SUPPORT_FIELD), 2)[party.is_caller]


def put_ping_support(party: Party) -> bool:
    """Record that a party has accepted a ping. Return False if nothing changes."""
    numbers = decode_numbers(party.dialog.get_optional_field(PING_SUPPORT_FIELD), 2)
    numbers[party.is_caller] = 1
    return party.dialog.put_optional_field(PING_SUPPORT_FIELD, b"%d %d" % tuple(numbers))
