"""B2BUA mode of topology hiding: each party sees a server-generated tag for the other.

    B2B.kD0x…      a prefix, then encrypted: the party, its dialog ID and its real tag

The tag identifies the destination party, so the Contact needs only the server's address. Each
party's first CSeq becomes 1 on the other leg.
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

PREFIX = b"B2B"  # as in OpenSIPS' b2b modules
BEGINNING = PREFIX + b"."
BOUND = b"a tag"  # encryption context; differs from any Call-ID
CALL_IDS = b"c"  # translation flag: the Call-ID is replaced
TAGS = b"t"  # translation flag: the other party's tag is replaced
TAG = re.compile(rb"(?i)(;\s*tag\s*=\s*)[^;\s]*")
OWN = (b"to", b"local")  # the receiver's own tag in Replaces, Join or Target-Dialog


class Party:
    """The decrypted content of a B2BUA tag: the party, its dialog ID and its real tag."""

    def __init__(self, side: bytes, did: bytes, tag: bytes) -> None:
        self.side = side
        self.did = did
        self.tag = tag


def party_of(signer: Signer, tag: bytes) -> Party | None:
    """Decrypt a B2BUA tag; return None if this server did not generate it."""
    if not tag.startswith(BEGINNING):
        return None
    texts = opened(signer, BOUND, tag[len(BEGINNING) :])
    return Party(*texts) if texts else None


def tag_meant(signer: Signer, tag: bytes) -> bytes:
    """Return the real tag behind a B2BUA tag; any other tag is returned unchanged."""
    party = party_of(signer, tag)
    return tag if party is None else party.tag


def tag_shown(signer: Signer, hidden: Hidden, side: bytes, tag: bytes) -> bytes:
    """Return the tag under which the other party sees `side`."""
    if not hidden.stands_between or not tag:
        return tag
    did = hidden.did()
    name = side + b"\0" + did + b"\0" + tag
    made = signer.shown.get(name)
    if made is None:
        made = BEGINNING + sealed(signer, BOUND, [side, did, tag])
        if len(made) > TAG_BYTES:
            raise BadMessage("Tag too long for B2BUA mode")
        remember(signer.shown, name, made)
    return made


# -- messages -------------------------------------------------------------------------------------


def names_shown(signer: Signer, hidden: Hidden, to_callee: bool, message: Message) -> Changes:
    """Return the Call-ID, tag and CSeq changes that hide one party from the other."""
    changes: Changes = {}
    if to_callee and hidden.prefix:
        caller = message.from_tag if message.is_request else message.to_tag
        shown = call_id_shown(signer, hidden.prefix, message.call_id, caller)
        changes[message.first_of(CALL_ID)] = shown
    if hidden.stands_between:
        changes |= own_names(signer, hidden, to_callee, message)
    return changes


def own_names(signer: Signer, hidden: Hidden, to_callee: bool, message: Message) -> Changes:
    """Return the tag and CSeq changes for B2BUA mode; none in other modes."""
    if not hidden.stands_between:
        return {}
    speaker = TO_CALLER if to_callee else TO_CALLEE
    header, tag = (FROM, message.from_tag) if message.is_request else (TO, message.to_tag)
    changes = retagged(message, header, tag_shown(signer, hidden, speaker, tag))
    shift = hidden.shift(to_callee) if message.is_request else 0
    if shift > message.cseq:  # below the sender's first CSeq: out of order (RFC 3261 §12.2.2)
        raise BadMessage("CSeq: lower than before", 500)
    return changes | (renumbered(message, -shift) if shift else {})


def from_us(
    signer: Signer, record: DialogRecord, callee: Leg, to_caller: bool, request: bytes
) -> bytes:
    """Translate the tag and CSeq of a server-generated in-dialog request in B2BUA mode."""
    hidden = hidden_with(record, callee) if record.hidden else None
    if hidden is None or not hidden.stands_between:
        return request
    message = parse(request)
    return rewritten(message, own_names(signer, hidden, not to_caller, message))


def ways_shown(hidden: Hidden, to_callee: bool) -> bytes:
    """Encode what `names_shown` does to a request as flags and CSeq shift, for `names_meant`."""
    ways: bytes = CALL_IDS if to_callee and hidden.prefix else b""
    if hidden.stands_between:
        ways += TAGS + b"%d" % hidden.shift(to_callee)
    return ways


def names_meant(signer: Signer, message: Message, ways: bytes) -> Changes:
    """Return the changes that restore the internal Call-ID, tag and CSeq of a received message."""
    changes: Changes = {}
    if holds(ways, TAGS):
        header, tag = (TO, message.to_tag) if message.is_request else (FROM, message.from_tag)
        changes |= retagged(message, header, tag_meant(signer, tag))
    if holds(ways, CALL_IDS):
        changes[message.first_of(CALL_ID)] = call_id_meant(signer, message.call_id)
    shift = int(ways.strip(CALL_IDS + TAGS) or 0)
    return changes | (renumbered(message, shift) if shift else {})


def as_meant(signer: Signer, response: Message) -> Message:
    """Restore the internal tags in a response to a server-generated request."""
    changes: Changes = {}
    for header, tag in ((FROM, response.from_tag), (TO, response.to_tag)):
        if tag.startswith(BEGINNING):
            changes |= retagged(response, header, tag_meant(signer, tag))
    return parse(rewritten(response, changes)) if changes else response


def retagged(message: Message, header: int, tag: bytes) -> Changes:
    """Return the change that sets the tag of a message's From or To header."""
    index = message.first_of(header)
    at = message.from_at
    if header == TO:
        at = message.to_at
    if at[6] == at[4] + 5 and at[7] == message.value_end[index]:  # no parameter but ;tag=
        return {index: cut(message.data, message.value_start[index], at[6]) + tag}
    return {index: with_tag(message.value(index), tag)}


def with_tag(value: bytes, tag: bytes) -> bytes:
    """Return a From or To value with its tag replaced, wherever the tag parameter is."""
    params = value.rfind(b">") + 1
    return value[:params] + TAG.sub(lambda found: found[1] + tag, value[params:])


def renumbered(message: Message, by: int) -> Changes:
    """Return the changes that add `by` to the CSeq and to references to it, such as RAck."""
    method = message.method if message.is_request else message.cseq_method
    changes: Changes = {message.first_of(CSEQ): b"%d %b" % (message.cseq + by, method.encode())}
    if message.is_request and method in NAME_THEIR_OWN:
        changes |= shifted(message, partial(add, by))
    return changes


# -- headers that identify a dialog ---------------------------------------------------------------


def call_meant(signer: Signer, value: bytes) -> bytes:
    """Restore the internal Call-ID and tags in a Replaces, Join or Target-Dialog value."""
    call_id, semicolon, tags = value.partition(b";")
    own = NAMED.sub(lambda found: found[1] + found[2] + tag_meant(signer, found[3]), tags)
    return call_id_meant(signer, call_id.strip()) + semicolon + own


def call_replaced(signer: Signer, replaces: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the internal Call-ID, to-tag (the receiver's) and from-tag of a Replaces value."""
    return parts_of_name(call_meant(signer, replaces))


def call_shown(signer: Signer, hidden: Hidden, to_callee: bool, value: bytes) -> bytes:
    """Translate a Replaces, Join or Target-Dialog value to the identifiers one party sees."""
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
    """Return the receiver's tag from Replaces; in B2BUA mode only this identifies the target."""
    for found in NAMED.finditer(request.header(REPLACES) or b""):
        if found[1].lower() in OWN:
            return found[3]
    return b""
