"""Topology hiding state of a call, and the Contact that replaces each party's own.

    <sip:192.0.2.100:5060;did=1.2.3;th=2>       the state is in the dialog record
    <sip:192.0.2.100:5060;thinfo=kD0x…;th=2>    the state is encrypted in the URI
    <sip:192.0.2.100:5060>                      the From or To tag identifies the call
    <sip:did.1.2.3.th.2@192.0.2.100:5060>       the first form, for UAs that drop parameters

The `th` parameter says which party the Contact leads to.
"""

from __future__ import annotations

import cython

from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.layout import (
    LATER,
    LEG_CALLER_GENERATED,
    LEG_ROUTES,
    LEG_TAG,
    ROUTES,
)
from proxy.dialog.record import find_leg, leg_string, string
from proxy.limits.bounds import DIALOG_LEGS
from proxy.shm.named_values import listed, pairs, value_of
from proxy.sip.headers import split_commas
from proxy.sip.uri import parse_uri

if not cython.compiled:
    from proxy.shm.words import get_u32
    from proxy.sip.grammar import PARAM, cut, find_text, holds, span_param

TRACKED = b"t"  # flag: the call has a dialog record
USERS = b"u"  # flag: Contacts keep their user part
NAMED = b"n"  # flag: our parameters are encoded in the user part
BETWEEN = b"b"  # flag: B2BUA mode, with our own tags and CSeq numbers
LETTERS = TRACKED + USERS + NAMED + BETWEEN
USED = b"\0"  # key suffix after a callee's tag: its CSeq offset, set by its first request
TO_CALLER = b"1"
TO_CALLEE = b"2"
HIDDEN_TEXTS = 5


class Hidden:
    """Topology hiding state of one dialog.

    `flags` holds the flag letters, then the caller's CSeq offset, then a slash and the callee's
    CSeq offset. The offsets make each party's first request appear with CSeq 1.

    `prefix` is the prefix of the callee's Call-ID, if it gets a separate one. `ours` holds our own
    Route values, the one facing the callee first. `to_caller` and `to_callee` are the route sets
    beyond this server. These three are comma-separated header values.
    """

    def __init__(
        self,
        flags: bytes = b"",
        prefix: bytes = b"",
        ours: bytes = b"",
        to_caller: bytes = b"",
        to_callee: bytes = b"",
    ) -> None:
        self.flags = flags
        self.prefix = prefix
        self.ours = ours
        self.to_caller = to_caller
        self.to_callee = to_callee
        self.is_tracked = holds(flags, TRACKED)
        self.stands_between = holds(flags, BETWEEN)  # we use our own tags and CSeq numbers
        # Each leg has its own session timer, which needs a dialog record to store the refresher.
        self.has_timers = self.stands_between and self.is_tracked

    def texts(self) -> list[bytes]:
        """Return the constructor arguments, for serialization."""
        return [self.flags, self.prefix, self.ours, self.to_caller, self.to_callee]

    def did(self) -> bytes:
        """Return the dialog ID carried in our Route."""
        return parameter_in(self.ours, b";did=")

    def is_uncounted(self) -> bool:
        """Return True if the callee's CSeq offset still has to be set by its first request."""
        return self.has_timers and not holds(self.flags, b"/")

    def shift(self, to_callee: bool) -> int:
        """Return the offset subtracted from CSeq numbers sent to the callee or the caller."""
        if not self.stands_between:
            return 0
        of_caller, _, of_callee = self.flags.strip(LETTERS).partition(b"/")
        return int((of_caller if to_callee else of_callee) or 0)


def hidden_with(record: DialogRecord, callee: Leg) -> Hidden | None:
    """Return the topology hiding state of a callee leg, or None if hiding is not used."""
    return _hidden(record.hidden, callee.tag, record.caller.routes, callee.routes)


def hidden_in(payload: bytes, leg: int) -> Hidden | None:
    """Return a leg's topology hiding state from an encoded record, or None if not used."""
    notes = notes_in(payload)
    if not notes:
        return None
    ways = string(payload, ROUTES), leg_string(payload, leg, LEG_ROUTES)
    return _hidden(notes, leg_string(payload, leg, LEG_TAG), ways[0], ways[1])


def is_between(payload: bytes) -> bool:
    """Return True if an encoded dialog record is in B2BUA mode."""
    return holds((value_of(notes_in(payload), b"") or b"").partition(b" ")[0], BETWEEN)


def notes_in(payload: bytes) -> bytes:
    """Return the topology hiding field of an encoded record.

    It is a list keyed by callee tag; the entry with an empty key applies to all callees.
    """
    return value_of(string(payload, LATER), b"hidden") or b""


def _hidden(notes: bytes, tag: bytes, to_caller: bytes, to_callee: bytes) -> Hidden | None:
    ours = value_of(notes, tag)
    if ours is None:
        return None
    flags, _, prefix = (value_of(notes, b"") or b"").partition(b" ")
    used = value_of(notes, tag + USED) or b""
    return Hidden(flags + used, prefix, ours, to_caller, to_callee)


def nameless(hidden: Hidden) -> Hidden:
    """Return a copy of the hiding state for a party in a bridged call.

    The routes stay hidden, but the party keeps its own Call-ID, tags and CSeq numbers.
    """
    return Hidden(TRACKED, b"", hidden.ours, hidden.to_caller, hidden.to_callee)


def noted(payload: bytes, tag: bytes, hidden: Hidden, call_id: bytes) -> dict[bytes, bytes]:
    """Return the extension fields that store a callee's hiding state and rewritten Call-ID.

    Return an empty dict if the record already contains them.
    """
    notes = notes_in(payload)
    if value_of(notes, tag) == hidden.ours:
        return {}
    known = dict(pairs(notes))
    # drop untracked early dialogs so that they cannot fill the record
    if len(known) > 2 * DIALOG_LEGS:
        for name in list(known):
            if find_leg(payload, name.removesuffix(USED)) < 0:
                del known[name]
    known |= {b"": hidden.flags + b" " + hidden.prefix, tag: hidden.ours}
    return {b"hidden": listed([*known.items()])} | ({b"call_id": call_id} if call_id else {})


def counted(payload: bytes, leg: int, number: int) -> dict[bytes, bytes]:
    """Return the extension fields that store a callee's CSeq offset from its first request.

    If this server has already sent a request on the callee's behalf, the offset is 0.
    """
    known = dict(pairs(notes_in(payload)))
    name = leg_string(payload, leg, LEG_TAG) + USED
    if name in known:
        return {}
    is_first = get_u32(payload, leg + LEG_CALLER_GENERATED) == 0
    return {b"hidden": listed([*known.items(), (name, b"/%d" % (number - 1 if is_first else 0))])}


def contact_here(hidden: Hidden, side: bytes, contact: bytes, info: bytes = b"") -> bytes:
    """Return the Contact that points to this server and replaces `contact` of party `side`.

    `info` is the URI parameter that identifies the call if there is no dialog record.
    """
    route = hidden.ours
    if holds(route, b","):  # use the address that the recipient knows us by
        route = split_commas(route)[0 if side == TO_CALLER else -1]
    place = route[len(b"<sip:") : route.index(b";lr")].removesuffix(b":5060")
    user = parse_uri(contact).user if contact and holds(hidden.flags, USERS) else b""
    if info or not hidden.stands_between:
        info = (info or b";did=" + hidden.did()) + b";th=" + side
    if holds(hidden.flags, NAMED):
        named = info.replace(b";", b".").replace(b"=", b".")
        user, info = (user + named).removeprefix(b"."), b""
    return b"<sip:" + (user + b"@" if user else b"") + place + info + b">"


def parameter_in(text: bytes, name: bytes) -> bytes:
    """Return the value that follows `name` (such as `;did=`) in `text`, or empty bytes."""
    start = find_text(text, name)
    if start < 0:
        return b""
    start += len(name)
    return cut(text, start, span_param(text, start, len(text), PARAM))


def with_parameters(uri: bytes) -> bytes:
    """Move hiding parameters from a URI's user part back into URI parameters.

    Any other URI is returned unchanged.
    """
    if not holds(uri, b".th."):
        return uri
    named, _, place = uri.partition(b"@")
    named, _, side = named.rpartition(b".th.")
    start = max(named.rfind(b"did."), named.rfind(b"thinfo."))
    if start < 0:
        return uri
    name, _, text = named[start:].partition(b".")
    return b"sip:%b;%b=%b;th=%b" % (place, name, text, side)
