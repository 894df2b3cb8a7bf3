"""What two nodes make of the dialogs of one INVITE: of two records the one that knows more (R11).

A record travels as it is stored (layout.py): nothing in it belongs to one node alone. One that has
ended for good is buried: its head stays, so that nobody takes the call for a live one or writes its
call detail record again, until no node can be without that news.

Of two records under one key that of the later INVITE wins; a did has one moment of creation. Of
one INVITE that wins which says most for certain: that the call detail record has been written, that
it is about to be, that somebody has answered. What is left is decided by version and node, as
everywhere. So a node that was cut off while it rang cannot unmake the call that another one has
connected.

*Dialogs* (table 2): the record as the table stores it (`proxy/dialog/layout.py`), byte for byte;
its version and its owner, the node that changed it last, are the version and the origin. It is
one part. A tombstone is a record in state 5 with the flags SEALED and WRITTEN, no legs and empty
strings: 120 bytes. A record in state 5 without WRITTEN counts among the dead as well, and stays.

Of two dialogs under one key that of the later INVITE wins: the higher created, then the higher
did, as bytes. Of one INVITE that with WRITTEN, then with SEALED, then the answered one; then
version, owner and bytes decide as everywhere. None of these is ever taken back, so this is an
order as good as that of versions (`tests/unit/dialog/test_replica.py`), and a node that was cut
off while a call rang and gave it up there cannot unmake the call that another one has seen
answered. Who puts a new INVITE in the place of an old record gives it a higher created; under one
did it stays what it was.

Where nodes share an address, two may have taken one INVITE: these dids have the same number, and
count as one. One where a callee rings wins over one where nobody was heard. Only the loser may know
of the ACK or BYE of a callee. Then what becomes of both has the winner's version, and the callee as
it is in the loser.
"""

from __future__ import annotations

from zlib import crc32

import cython

from proxy.dialog.layout import (
    AT_ANSWERED,
    AT_CREATED,
    AT_DID,
    AT_DUE,
    AT_FLAGS,
    AT_LEGS,
    AT_LENGTH,
    AT_LENGTHS,
    AT_NODE,
    AT_OWNER,
    AT_PROFILES,
    AT_STATE,
    AT_VERSION,
    HEAD,
    LEG,
    LEG_ANSWERED,
    LEG_CALLER_CSEQ,
    LEG_CONTACT,
    LEG_DESTINATION,
    LEG_END_REASON,
    LEG_ENDED,
    LEG_FLAGS,
    LEG_HAS_BYE,
    LEG_REACHED,
    LEG_ROUTES,
    LEG_SOCKET,
    LEG_STATE,
    LEG_TAG,
    NEVER,
    SEALED,
    STRINGS,
    WRITTEN,
)
from proxy.dialog.record import did_of, end_all, find_leg, leg_string, with_leg
from proxy.dialog.record_checks import is_plausible_key, is_plausible_record
from proxy.dialog.states import DialogState
from proxy.limits.bounds import DIALOG_LEGS
from proxy.shm.mixing import mix
from proxy.versions.record_codec import RecordCodec

if not cython.compiled:
    from proxy.shm.words import (
        drafted,
        fixed,
        get_u16,
        get_u32,
        get_u64,
        put_u16,
        put_u32,
        put_u64,
    )

UNCONFIRMED = int(DialogState.UNCONFIRMED)
EARLY = int(DialogState.EARLY)
CONFIRMED_NA = int(DialogState.CONFIRMED_NA)
CONFIRMED = int(DialogState.CONFIRMED)
DELETED = int(DialogState.DELETED)
KEPT_S = 5  # what two nodes together know has ended stays so long, for late messages
NO_DUE = NEVER
CLOSED = SEALED | WRITTEN


def buried(payload: bytes) -> bytearray:
    """The draft of what stays of an ended dialog: which it was, and that nothing is left to do."""
    draft = bytearray(payload[:HEAD])
    p = draft
    p[AT_LEGS] = 0
    p[AT_PROFILES] = 0
    put_u32(p, AT_LENGTH, HEAD)
    put_u32(p, AT_DUE, NO_DUE)
    put_u32(p, AT_FLAGS, get_u32(p, AT_FLAGS) | CLOSED)
    for field in range(STRINGS):
        put_u16(p, AT_LENGTHS + 2 * field, 0)
    return draft


def is_buried(payload: bytes) -> bool:
    """Whether nothing is left to do for a dialog but to remember that it has ended."""
    p = payload
    return p[AT_STATE] == DELETED and get_u32(p, AT_FLAGS) & WRITTEN != 0


def is_newer(theirs: bytes, ours: bytes) -> bool:
    """Whether their record of a key wins over ours."""
    did = did_of(theirs)
    our_did = did_of(ours)
    if did == our_did or not are_one_call(theirs, ours):
        left = get_u64(theirs, AT_CREATED)
        right = get_u64(ours, AT_CREATED)
        if left != right:
            return left > right
        if did != our_did:
            return did > our_did
    elif theirs[AT_STATE] + ours[AT_STATE] == UNCONFIRMED + EARLY:
        return theirs[AT_STATE] == EARLY
    left = certainty(theirs)
    right = certainty(ours)
    if left != right:
        return left > right
    left = get_u64(theirs, AT_VERSION)
    right = get_u64(ours, AT_VERSION)
    if left != right:
        return left > right
    left = get_u16(theirs, AT_OWNER)
    right = get_u16(ours, AT_OWNER)
    if left != right:
        return left > right
    return theirs > ours


def are_one_call(theirs: bytes, ours: bytes) -> bool:
    """Whether two records have one did, or the number that two nodes gave one INVITE."""
    number = get_u64(theirs, AT_DID)
    if number != get_u64(ours, AT_DID):
        return False
    return theirs[AT_DID + 7] & 0x80 != 0 or did_of(theirs) == did_of(ours)


def certainty(payload: bytes) -> int:
    """How much is certain of a dialog: none of it is ever taken back by the node that said it."""
    flags = get_u32(payload, AT_FLAGS)
    known = 4 if flags & WRITTEN else 0
    if flags & SEALED:
        known += 2
    return known + (get_u64(payload, AT_ANSWERED) > 0)


def with_ends(winner: bytes, loser: bytes) -> bytes:
    """The winner; a callee goes on in it only as far as in the other record.

    Messages of one call may come to different nodes within milliseconds. Who has heard the ACK or
    the BYE may have the lower version, because of its clock, or because the other one has changed
    something else since.
    """
    p = loser
    if winner[AT_STATE] == DELETED or p[AT_LEGS] == 0 or not are_one_call(winner, loser):
        return winner
    winner = with_hung_up(winner, loser)
    w = winner
    draft = None
    at = HEAD
    while at < HEAD + p[AT_LEGS] * LEG:
        if p[at + LEG_STATE] >= CONFIRMED or p[at + LEG_FLAGS] & LEG_HAS_BYE:
            leg = find_leg(winner, leg_string(loser, at, LEG_TAG))
            if leg >= 0 and has_gone_on(w, leg, p, at):
                if draft is None:
                    draft = drafted(winner)
                copy_end(draft, leg, p, at)
        at += LEG
    if draft is None:
        return winner
    settle(draft)
    return fixed(draft)


def with_hung_up(winner: bytes, loser: bytes) -> bytes:
    """The winner, with those callees of the other record that it lacks and that have a BYE.

    The answer of such a callee may still be on its way to the winner's node.
    """
    p = loser
    at = HEAD
    while at < HEAD + p[AT_LEGS] * LEG:
        tag = leg_string(loser, at, LEG_TAG)
        if (
            p[at + LEG_FLAGS] & LEG_HAS_BYE
            and winner[AT_LEGS] < DIALOG_LEGS
            and find_leg(winner, tag) < 0
        ):
            winner = with_leg(
                winner,
                EARLY,
                get_u32(p, at + LEG_CALLER_CSEQ),
                0,
                tag,
                leg_string(loser, at, LEG_CONTACT),
                leg_string(loser, at, LEG_ROUTES),
                leg_string(loser, at, LEG_SOCKET),
                leg_string(loser, at, LEG_DESTINATION),
                leg_string(loser, at, LEG_REACHED),
            )
        at += LEG
    return winner


def has_gone_on(w: bytes, leg: int, p: bytes, at: int) -> bool:
    """Whether a callee is further in the other record, at `at`.

    One who has been hung up on stays so; else that holds which follows the later answer.
    """
    state = w[leg + LEG_STATE]
    if state == EARLY:
        return (p[at + LEG_FLAGS] & ~w[leg + LEG_FLAGS] & LEG_HAS_BYE) != 0
    if state not in (CONFIRMED_NA, CONFIRMED):
        return False
    if p[at + LEG_FLAGS] & LEG_HAS_BYE and p[at + LEG_STATE] in (EARLY, DELETED):
        return True  # where it rings, they had heard of the BYE and not of the answer
    answered = get_u64(p, at + LEG_ANSWERED)
    return p[at + LEG_STATE] > state and 0 < get_u64(w, leg + LEG_ANSWERED) <= answered


def copy_end(draft: bytearray, leg: int, p: bytes, at: int) -> int:
    """Let a callee be as far as in another record."""
    state = p[at + LEG_STATE]
    if draft[leg + LEG_STATE] != EARLY:  # that one waits for its answer
        draft[leg + LEG_STATE] = DELETED if state == EARLY else state
    draft[leg + LEG_FLAGS] |= p[at + LEG_FLAGS] & LEG_HAS_BYE
    put_u64(draft, leg + LEG_ENDED, get_u64(p, at + LEG_ENDED))
    put_u16(draft, leg + LEG_END_REASON, get_u16(p, at + LEG_END_REASON))
    return 0


def settle(draft: bytearray) -> int:
    """Let the whole be as far as its callees are: it has ended with the last that had answered."""
    p = draft
    if not get_u64(p, AT_ANSWERED):
        return 0
    most, last = 0, HEAD
    at = HEAD
    while at < HEAD + p[AT_LEGS] * LEG:
        state = p[at + LEG_STATE]
        if state in (CONFIRMED_NA, CONFIRMED):
            most = max(most, state)
        if get_u64(p, at + LEG_ENDED) > get_u64(p, last + LEG_ENDED):
            last = at
        at += LEG
    if most:
        draft[AT_STATE] = most
        return 0
    ended_ms, reason = get_u64(p, last + LEG_ENDED), get_u16(p, last + LEG_END_REASON)
    end_all(draft, reason, ended_ms)
    put_u32(draft, AT_DUE, ended_ms // 1000 + KEPT_S)
    return 0


class DialogCodec(RecordCodec):
    """How the records of the dialog table are read and merged between nodes."""

    def names(self, key: bytes) -> bool:
        """Whether these bytes can be Call-ID and tag."""
        return is_plausible_key(key)

    def sound(self, body: bytes) -> bool:
        """Whether these bytes can be a record; what is buried has an end and nothing else."""
        if not is_plausible_record(body) or get_u64(body, AT_VERSION) == 0:
            return False
        if get_u16(body, AT_OWNER) == 0 or get_u16(body, AT_NODE) == 0:
            return False
        flags = get_u32(body, AT_FLAGS)
        if flags & WRITTEN:
            return flags & SEALED != 0 and is_buried(body) and len(body) == HEAD
        return flags & SEALED == 0 or body[AT_STATE] == DELETED

    def newest(self, body: bytes) -> int:
        """The version."""
        return get_u64(body, AT_VERSION)

    def look(self, body: bytes) -> int:
        """What is live in it, and what has ended."""
        told = crc32(body)
        version = get_u64(body, AT_VERSION)
        stamp = mix(mix(version ^ told) ^ get_u16(body, AT_OWNER) ^ told)
        ended = body[AT_STATE] == DELETED
        self.live = 0 if ended else stamp
        self.dead = stamp if ended else 0
        return 0

    def merge(self, ours: bytes, theirs: bytes) -> bytes:
        """The winner, with what only the other one knows of who has hung up."""
        if is_newer(theirs, ours):
            return with_ends(theirs, ours)
        return with_ends(ours, theirs)

    def prune(self, body: bytes, me: int, now_s: int, grace_s: int, before: int) -> bytes | None:
        """The record, or None when it is buried and every node knows.

        A call whose lifetime is over is not dropped but ended, by the node that acts for it.
        """
        return None if is_buried(body) and get_u64(body, AT_VERSION) < before else body
