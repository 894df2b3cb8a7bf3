"""Calls between whose sides this server stands: each knows the other by a tag of ours.

    B2B.kD0x…      a prefix, and sealed: which side that is, its call, and its own tag

Whoever names such a tag says to whom it leads, so the Contact beside it is but our address. What
either side sends first has the number 1 on the other side.
"""

from __future__ import annotations

import re
from functools import partial
from operator import add

import cython

from proxy.core.signing.encryption import opened, remember, sealed
from proxy.core.signing.signer import Signer
from proxy.dialog.decoded import DialogRecord, Leg
from proxy.dialog.topology_hiding import TO_CALLEE, TO_CALLER, Hidden, hidden_with
from proxy.errors import BadMessage
from proxy.features.topology_hiding.call_ids import call_id_meant, call_id_shown
from proxy.features.topology_hiding.external_headers import Changes, rewritten
from proxy.limits.bounds import TAG_BYTES
from proxy.sip.header_ids import CALL_ID, CSEQ, FROM, REPLACES, TO
from proxy.sip.message import Message, parse
from proxy.sip.references import NAME_THEIR_OWN, NAMED, parts_of_name, shifted

if not cython.compiled:
    from proxy.sip.grammar import cut, holds

PREFIX = b"B2B"  # OpenSIPS' b2b modules say so too
BEGINNING = PREFIX + b"."
BOUND = b"a tag"  # no Call-ID, to which other texts are bound
CALL_IDS = b"c"  # what is another to a side: the Call-ID,
TAGS = b"t"  # and the tag of the other side
TAG = re.compile(rb"(?i)(;\s*tag\s*=\s*)[^;\s]*")
OWN = (b"to", b"local")  # the tag of whoever gets a Replaces, Join or Target-Dialog


class Party:
    """Who is meant by a tag of ours."""

    def __init__(self, side: bytes, did: bytes, tag: bytes) -> None:
        self.side = side
        self.did = did
        self.tag = tag


def party_of(signer: Signer, tag: bytes) -> Party | None:
    """Who is meant; None for a tag that is not ours."""
    if not tag.startswith(BEGINNING):
        return None
    texts = opened(signer, BOUND, tag[len(BEGINNING) :])
    return Party(*texts) if texts else None


def tag_meant(signer: Signer, tag: bytes) -> bytes:
    """A side's own tag for one that we have shown; any other is what it is."""
    party = party_of(signer, tag)
    return tag if party is None else party.tag


def tag_shown(signer: Signer, hidden: Hidden, side: bytes, tag: bytes) -> bytes:
    """The tag by which the other side knows this one."""
    if not hidden.stands_between or not tag:
        return tag
    did = hidden.did()
    name = side + b"\0" + did + b"\0" + tag
    made = signer.shown.get(name)
    if made is None:
        made = BEGINNING + sealed(signer, BOUND, [side, did, tag])
        if len(made) > TAG_BYTES:
            raise BadMessage("a tag is too long to be shown as ours")
        remember(signer.shown, name, made)
    return made


# -- messages -------------------------------------------------------------------------------------


def names_shown(signer: Signer, hidden: Hidden, to_callee: bool, message: Message) -> Changes:
    """What a side gets to see of the other one in the names and numbers of a message."""
    changes: Changes = {}
    if to_callee and hidden.prefix:
        caller = message.from_tag if message.is_request else message.to_tag
        shown = call_id_shown(signer, hidden.prefix, message.call_id, caller)
        changes[message.first_of(CALL_ID)] = shown
    if hidden.stands_between:
        changes |= own_names(signer, hidden, to_callee, message)
    return changes


def own_names(signer: Signer, hidden: Hidden, to_callee: bool, message: Message) -> Changes:
    """The tag of the other side, and the number, if we stand between."""
    if not hidden.stands_between:
        return {}
    speaker = TO_CALLER if to_callee else TO_CALLEE
    header, tag = (FROM, message.from_tag) if message.is_request else (TO, message.to_tag)
    changes = retagged(message, header, tag_shown(signer, hidden, speaker, tag))
    shift = hidden.shift(to_callee) if message.is_request else 0
    if shift > message.cseq:  # lower than its sender's first: out of order (RFC 3261 §12.2.2)
        raise BadMessage("CSeq: lower than before", 500)
    return changes | (renumbered(message, -shift) if shift else {})


def from_us(
    signer: Signer, record: DialogRecord, callee: Leg, to_caller: bool, request: bytes
) -> bytes:
    """A request of our own within a call, as `request_within` makes it, with the names shown."""
    hidden = hidden_with(record, callee) if record.hidden else None
    if hidden is None or not hidden.stands_between:
        return request
    message = parse(request)
    return rewritten(message, own_names(signer, hidden, not to_caller, message))


def ways_shown(hidden: Hidden, to_callee: bool) -> bytes:
    """What `names_shown` does to a request, as letters and a number, for `names_meant`."""
    ways: bytes = CALL_IDS if to_callee and hidden.prefix else b""
    if hidden.stands_between:
        ways += TAGS + b"%d" % hidden.shift(to_callee)
    return ways


def names_meant(signer: Signer, message: Message, ways: bytes) -> Changes:
    """The same undone: for a message that has come from a side, which was shown that."""
    changes: Changes = {}
    if holds(ways, TAGS):
        header, tag = (TO, message.to_tag) if message.is_request else (FROM, message.from_tag)
        changes |= retagged(message, header, tag_meant(signer, tag))
    if holds(ways, CALL_IDS):
        changes[message.first_of(CALL_ID)] = call_id_meant(signer, message.call_id)
    shift = int(ways.strip(CALL_IDS + TAGS) or 0)
    return changes | (renumbered(message, shift) if shift else {})


def as_meant(signer: Signer, response: Message) -> Message:
    """An answer to a request of our own, with the names that the call's record has."""
    changes: Changes = {}
    for header, tag in ((FROM, response.from_tag), (TO, response.to_tag)):
        if tag.startswith(BEGINNING):
            changes |= retagged(response, header, tag_meant(signer, tag))
    return parse(rewritten(response, changes)) if changes else response


def retagged(message: Message, header: int, tag: bytes) -> Changes:
    """From or To with another tag."""
    index = message.first_of(header)
    at = message.from_at
    if header == TO:
        at = message.to_at
    if at[6] == at[4] + 5 and at[7] == message.value_end[index]:  # no parameter but ;tag=
        return {index: cut(message.data, message.value_start[index], at[6]) + tag}
    return {index: with_tag(message.value(index), tag)}


def with_tag(value: bytes, tag: bytes) -> bytes:
    """The same of any From or To, wherever its tag stands."""
    params = value.rfind(b">") + 1
    return value[:params] + TAG.sub(lambda found: found[1] + tag, value[params:])


def renumbered(message: Message, by: int) -> Changes:
    """CSeq, and that of an earlier request of its sender which it names, so much higher."""
    method = message.method if message.is_request else message.cseq_method
    changes: Changes = {message.first_of(CSEQ): b"%d %b" % (message.cseq + by, method.encode())}
    if message.is_request and method in NAME_THEIR_OWN:
        changes |= shifted(message, partial(add, by))
    return changes


# -- headers that name a call ---------------------------------------------------------------------


def call_meant(signer: Signer, value: bytes) -> bytes:
    """A Replaces, Join or Target-Dialog as it would be if nothing was hidden."""
    call_id, semicolon, tags = value.partition(b";")
    own = NAMED.sub(lambda found: found[1] + found[2] + tag_meant(signer, found[3]), tags)
    return call_id_meant(signer, call_id.strip()) + semicolon + own


def call_replaced(signer: Signer, replaces: bytes) -> tuple[bytes, bytes, bytes]:
    """The call that a Replaces names: Call-ID, the tag of who gets it, that of the other side."""
    return parts_of_name(call_meant(signer, replaces))


def call_shown(signer: Signer, hidden: Hidden, to_callee: bool, value: bytes) -> bytes:
    """The same as one side knows that call."""
    speaker = TO_CALLER if to_callee else TO_CALLEE

    def show(found: re.Match[bytes]) -> bytes:
        is_own = found[1].lower() in OWN
        tag = found[3] if is_own else tag_shown(signer, hidden, speaker, found[3])
        return found[1] + found[2] + tag

    call_id, semicolon, tags = value.partition(b";")
    if to_callee:
        others = (found[3] for found in NAMED.finditer(tags) if found[1].lower() not in OWN)
        call_id = call_id_shown(signer, hidden.prefix, call_id, next(others, b""))
    return call_id + semicolon + NAMED.sub(show, tags)


def replaced_tag(request: Message) -> bytes:
    """The tag of whom an INVITE is for that replaces a call: it may know but our address."""
    for found in NAMED.finditer(request.header(REPLACES) or b""):
        if found[1].lower() in OWN:
            return found[3]
    return b""
