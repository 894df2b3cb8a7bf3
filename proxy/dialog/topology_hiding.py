"""Calls whose sides see this server alone: what is hidden, and the Contact that they see instead.

    <sip:192.0.2.100:5060;did=1.2.3;th=2>            the call's record knows the rest
    <sip:192.0.2.100:5060;thinfo=kD0x…;th=2>         the rest is in it, sealed (routing/hiding)
    <sip:192.0.2.100:5060>                           the tag beside it names the call
    <sip:did.1.2.3.th.2@192.0.2.100:5060>            the first, for who loses parameters

The last parameter says which side it leads to.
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

TRACKED = b"t"  # flags: the call has a record,
USERS = b"u"  # Contacts keep their users,
NAMED = b"n"  # and have the parameters there,
BETWEEN = b"b"  # and tags and numbers are ours (routing/hiding/between.py)
LETTERS = TRACKED + USERS + NAMED + BETWEEN
USED = b"\0"  # behind a callee's tag: how many numbers it had used before its first request
TO_CALLER = b"1"
TO_CALLEE = b"2"
HIDDEN_TEXTS = 5


class Hidden:
    """What is hidden of a call; the last three are values of Route and Record-Route in one line.

    Behind the letters of `flags` stands how many numbers the caller had used when it called, and
    behind a slash how many the callee, if the other side is to see the first as 1. `prefix` is that
    of the callee's Call-ID, if it gets one of its own. `ours` are our Routes, that of the callee's
    side first; behind them lie the ways to either side.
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
        self.stands_between = holds(flags, BETWEEN)  # tags and numbers are ours
        # each side has a session of its own with us; a record has to say who refreshes
        self.has_timers = self.stands_between and self.is_tracked

    def texts(self) -> list[bytes]:
        """What this can be made of again."""
        return [self.flags, self.prefix, self.ours, self.to_caller, self.to_callee]

    def did(self) -> bytes:
        """The dialog id that our Route carries."""
        return parameter_in(self.ours, b";did=")

    def is_uncounted(self) -> bool:
        """Whether the callee has yet to send its first request, and its number is to be ours."""
        return self.has_timers and not holds(self.flags, b"/")

    def shift(self, to_callee: bool) -> int:
        """How much lower than they are the numbers of the other side are shown to this one."""
        if not self.stands_between:
            return 0
        of_caller, _, of_callee = self.flags.strip(LETTERS).partition(b"/")
        return int((of_caller if to_callee else of_callee) or 0)


def hidden_with(record: DialogRecord, callee: Leg) -> Hidden | None:
    """What a record knows of it; None where nothing is hidden from this callee."""
    return _hidden(record.hidden, callee.tag, record.caller.routes, callee.routes)


def hidden_in(payload: bytes, leg: int) -> Hidden | None:
    """The same of a record that is not taken apart."""
    notes = notes_in(payload)
    if not notes:
        return None
    ways = string(payload, ROUTES), leg_string(payload, leg, LEG_ROUTES)
    return _hidden(notes, leg_string(payload, leg, LEG_TAG), ways[0], ways[1])


def is_between(payload: bytes) -> bool:
    """Whether each side of a call has one of its own with us."""
    return holds((value_of(notes_in(payload), b"") or b"").partition(b" ")[0], BETWEEN)


def notes_in(payload: bytes) -> bytes:
    """What a record says of what is hidden, by the callee's tag; for all of them under none."""
    return value_of(string(payload, LATER), b"hidden") or b""


def _hidden(notes: bytes, tag: bytes, to_caller: bytes, to_callee: bytes) -> Hidden | None:
    ours = value_of(notes, tag)
    if ours is None:
        return None
    flags, _, prefix = (value_of(notes, b"") or b"").partition(b" ")
    used = value_of(notes, tag + USED) or b""
    return Hidden(flags + used, prefix, ours, to_caller, to_callee)


def nameless(hidden: Hidden) -> Hidden:
    """The same for somebody in another call: he does not see whom he talks to, by his own names."""
    return Hidden(TRACKED, b"", hidden.ours, hidden.to_caller, hidden.to_callee)


def noted(payload: bytes, tag: bytes, hidden: Hidden, call_id: bytes) -> dict[bytes, bytes]:
    """The later fields with what is hidden from a callee, and the Call-ID that it knows if another.

    Empty where they say so already.
    """
    notes = notes_in(payload)
    if value_of(notes, tag) == hidden.ours:
        return {}
    known = dict(pairs(notes))
    if len(known) > 2 * DIALOG_LEGS:  # more have rung than are told apart: they must not fill it
        for name in list(known):
            if find_leg(payload, name.removesuffix(USED)) < 0:
                del known[name]
    known |= {b"": hidden.flags + b" " + hidden.prefix, tag: hidden.ours}
    return {b"hidden": listed([*known.items()])} | ({b"call_id": call_id} if call_id else {})


def counted(payload: bytes, leg: int, number: int) -> dict[bytes, bytes]:
    """The same fields once a callee has sent its first request, with this CSeq.

    Where we have sent one in its name before, its numbers just go on from there.
    """
    known = dict(pairs(notes_in(payload)))
    name = leg_string(payload, leg, LEG_TAG) + USED
    if name in known:
        return {}
    is_first = get_u32(payload, leg + LEG_CALLER_GENERATED) == 0
    return {b"hidden": listed([*known.items(), (name, b"/%d" % (number - 1 if is_first else 0))])}


def contact_here(hidden: Hidden, side: bytes, contact: bytes, info: bytes = b"") -> bytes:
    """The Contact that leads by way of us to `side`, which says that it is at `contact`.

    `info` is the parameter by which we know the call again, if no record does.
    """
    route = hidden.ours
    if holds(route, b","):  # by the name that the reader knows us by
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
    """What stands behind `;name=` in a text; nothing where that is not there."""
    start = find_text(text, name)
    if start < 0:
        return b""
    start += len(name)
    return cut(text, start, span_param(text, start, len(text), PARAM))


def with_parameters(uri: bytes) -> bytes:
    """Such a Contact with its parameters where they belong; any other URI as it is."""
    if not holds(uri, b".th."):
        return uri
    named, _, place = uri.partition(b"@")
    named, _, side = named.rpartition(b".th.")
    start = max(named.rfind(b"did."), named.rfind(b"thinfo."))
    if start < 0:
        return uri
    name, _, text = named[start:].partition(b".")
    return b"sip:%b;%b=%b;th=%b" % (place, name, text, side)
