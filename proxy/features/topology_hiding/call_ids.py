"""Another Call-ID for the callee of a hidden call: the caller's own, sealed, so no table knows it.

    th.x0Jc9kq…R7b      a prefix, the sealed Call-ID, and three letters

The letters are chosen so that the same worker owns both (R3). Calls that the server makes in
somebody's name have the Call-ID of the one that he is in, and a tag of their own: there are callees
who take the second for a message of the first, which has ended. So the tag is in it as well.
"""

from __future__ import annotations

import cython

from proxy.constants import FNV_PRIME
from proxy.core.signing.encryption import opened, remember, sealed
from proxy.core.signing.signer import Signer
from proxy.limits.bounds import CALL_ID_BYTES
from proxy.shm.shards import SHARDS
from proxy.sip.scanner import hash_call_id

if not cython.compiled:
    from proxy.sip.grammar import find_byte

LETTERS = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
BACK = pow(FNV_PRIME, -1, SHARDS)
MOST = 128  # of a letter
BOUND = b"a Call-ID"  # none itself, to which other texts are bound


def call_id_shown(signer: Signer, prefix: bytes, call_id: bytes, caller: bytes) -> bytes:
    """What the callee gets; `caller` is the tag of who calls him.

    That is the caller's without a prefix, or where ours would be too long.
    """
    if not prefix:
        return call_id
    name = call_id + b"\0\0" + caller + b"\0" + prefix  # no tag has so many NULs there
    made = signer.shown.get(name)
    if made is None:
        texts = [call_id, b"%08x" % hash_call_id(caller)]
        made = prefix + b"." + sealed(signer, BOUND, texts)
        if len(made) + 3 > CALL_ID_BYTES:
            return call_id
        made += ending(hash_call_id(made), hash_call_id(call_id))
        remember(signer.shown, name, made)
    return made


def ending(begun: int, wanted: int) -> bytes:
    """Three letters that lead the hash of a text on to the shard of another's."""
    letters = LETTERS
    count = len(LETTERS)
    before_last = wanted % SHARDS * BACK % SHARDS  # what the last has to make of the hash before it
    for i in range(count):
        one = (begun ^ letters[i]) % SHARDS * FNV_PRIME % SHARDS
        for k in range(count):
            third = ((one ^ letters[k]) % SHARDS * FNV_PRIME ^ before_last) % SHARDS
            if third < MOST and find_byte(letters, 0, count, third) >= 0:
                return bytes((letters[i], letters[k], third))
    raise AssertionError("no three letters lead there")


def call_id_meant(signer: Signer, call_id: bytes) -> bytes:
    """The caller's own Call-ID for one that we have shown; any other is what it is."""
    at = call_id.rfind(b".")
    texts = opened(signer, BOUND, call_id[at + 1 : -3]) if at >= 0 else []
    return texts[0] if texts else call_id
