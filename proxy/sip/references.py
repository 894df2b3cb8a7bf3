"""Headers that name an earlier request by its CSeq, and must be updated if the proxy has renumbered that request.

- `RAck: 7 2 INVITE`: a PRACK refers to an INVITE from the same sender (RFC 3262 §7.2).
- `Event: refer;id=3`: a SUBSCRIBE refers to a REFER from the same sender, and a NOTIFY to a REFER
  from its recipient (RFC 3515 §2.4.6).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from proxy.limits.bounds import MAX_CSEQ
from proxy.sip.message import Message

_RACK_NAME_AND_CSEQ_REGEX: Final = b"RAck", re.compile(rb"\d+\s+(\d{1,10})\s")
_EVENT_NAME_AND_REFER_CSEQ_REGEX: Final = (
    b"Event",
    re.compile(rb"(?is)refer\s*(?:;.*?)??;\s*id\s*=\s*(\d{1,10})\s*(?:;|$)"),
)
_CSEQ_REFERENCE_SYNTAX_BY_METHOD: Final = {
    "PRACK": _RACK_NAME_AND_CSEQ_REGEX,
    "SUBSCRIBE": _EVENT_NAME_AND_REFER_CSEQ_REGEX,
    "NOTIFY": _EVENT_NAME_AND_REFER_CSEQ_REGEX,
}
DIALOG_TAG_PARAM_PATTERN = re.compile(rb"(?i)\b(from|to|local|remote)(-tag\s*=\s*)([^;\s]+)")
# these refer to a request sent in the same direction
METHODS_REFERRING_TO_OWN_REQUEST: Final = ("PRACK", "SUBSCRIBE")


def renumber_cseq_in_rack_and_event(request: Message, map_cseq: Callable[[int], int]) -> dict[int, bytes]:
    """Renumber the CSeq that a request's RAck or `Event: refer;id=` header refers to.

    This is needed when the proxy has changed the CSeq of the earlier request. `map_cseq` maps the
    old number to the new one. Return the new header values by header index, omitting lines without
    a valid CSeq number.
    """
    name, pattern = _CSEQ_REFERENCE_SYNTAX_BY_METHOD[request.method]
    values = {}
    for index in request.header_indexes_by_name(name):
        value = request.value(index)
        match = pattern.match(value)
        if match and int(match[1]) <= MAX_CSEQ and 0 <= (cseq := map_cseq(int(match[1]))) <= MAX_CSEQ:
            values[index] = b"%b%d%b" % (value[: match.start(1)], cseq, value[match.end(1) :])
    return values


def split_replaces_value(replaces_value: bytes) -> tuple[bytes, bytes, bytes]:
    """Split a Replaces value into its Call-ID, to-tag and from-tag (RFC 3891 §6.1)."""
    call_id, _, params = replaces_value.partition(b";")
    tags = {match[1].lower(): match[3] for match in DIALOG_TAG_PARAM_PATTERN.finditer(params)}
    return call_id, tags.get(b"to", b""), tags.get(b"from", b"")
