"""Headers that name an earlier request by its CSeq: whoever shifts numbers has to shift these too.

RAck: 7 2 INVITE      a PRACK names the INVITE of its own sender (RFC 3262 §7.2)
Event: refer;id=3     a SUBSCRIBE names a REFER of its own sender, a NOTIFY one of its receiver
                      (RFC 3515 §2.4.6)
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from proxy.limits.bounds import CSEQ
from proxy.sip.message import Message

_RACK: Final = b"RAck", re.compile(rb"\d+\s+(\d{1,10})\s")
_REFER: Final = b"Event", re.compile(rb"(?is)refer\s*(?:;.*?)??;\s*id\s*=\s*(\d{1,10})\s*(?:;|$)")
NAMING: Final = {"PRACK": _RACK, "SUBSCRIBE": _REFER, "NOTIFY": _REFER}
NAMED = re.compile(rb"(?i)\b(from|to|local|remote)(-tag\s*=\s*)([^;\s]+)")
NAME_THEIR_OWN: Final = ("PRACK", "SUBSCRIBE")  # a request that has gone the way that they go


def shifted(request: Message, shift: Callable[[int], int]) -> dict[int, bytes]:
    """The new values of such lines of a request, by their index; what is no CSeq stays as it is."""
    name, pattern = NAMING[request.method]
    values = {}
    for index in request.lines_named(name):
        value = request.value(index)
        found = pattern.match(value)
        if found and int(found[1]) <= CSEQ and 0 <= (number := shift(int(found[1]))) <= CSEQ:
            values[index] = b"%b%d%b" % (value[: found.start(1)], number, value[found.end(1) :])
    return values


def parts_of_name(meant: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a Replaces value into its Call-ID, to-tag and from-tag (RFC 3891 §6.1)."""
    call_id, _, named = meant.partition(b";")
    tags = {found[1].lower(): found[3] for found in NAMED.finditer(named)}
    return call_id, tags.get(b"to", b""), tags.get(b"from", b"")
