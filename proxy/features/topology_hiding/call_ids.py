"""Call-ID masking for topology hiding: the callee sees an encrypted form of the Call-ID.

    th.x0Jc9kq…R7b      a prefix, the encrypted Call-ID, and three letters

The original is recovered by decryption, so no table is needed. The three letters make both Call-IDs
hash to the same worker (rule R3 in ARCHITECTURE.md).

A hash of the caller's tag is encrypted along with the Call-ID. A new call that reuses a Call-ID
with another tag thus gets a new masked Call-ID. Some callees would otherwise mistake it for the
call that has ended.
"""

from __future__ import annotations

import cython

from proxy.constants import FNV_PRIME
from proxy.core.signing.encryption import decrypt_token, encrypt_identifier, put_in_bounded_cache
from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding import FLAG_AES_SIV, TopologyHidingState
from proxy.limits.bounds import MAX_CALL_ID_BYTES
from proxy.shm.shards import SHARD_COUNT
from proxy.sip.scanner import hash_call_id

if not cython.compiled:
    from proxy.sip.grammar import contains_text, find_byte

_WORKER_AFFINITY_SUFFIX_ALPHABET = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
_FNV_PRIME_INVERSE = pow(FNV_PRIME, -1, SHARD_COUNT)
_FIRST_NON_ASCII_CODE = 128  # upper bound of an ASCII character
_CALL_ID_ENCRYPTION_CONTEXT = b"a Call-ID"  # encryption context; differs from any real Call-ID


def create_hiding_state(signer: BranchAndRouteSigner, flags: bytes, call_id_prefix: bytes) -> TopologyHidingState:
    """Return the topology hiding state of a new call, which fixes the cipher of its Call-ID and tags."""
    return TopologyHidingState(flags if signer.issues_released_tokens else FLAG_AES_SIV + flags, call_id_prefix)


def has_released_cipher(hiding_state: TopologyHidingState) -> bool:
    """Return True if a call's Call-ID and tags are encrypted as by release 1.4."""
    return not contains_text(hiding_state.flags, FLAG_AES_SIV)


def external_call_id(
    signer: BranchAndRouteSigner, hiding_state: TopologyHidingState, call_id: bytes, caller_tag: bytes
) -> bytes:
    """Return the masked Call-ID that the callee sees; `caller_tag` is the caller's tag.

    The original is returned if there is no prefix or the masked Call-ID would be too long.
    """
    prefix = hiding_state.call_id_prefix
    if not prefix:
        return call_id
    is_released = has_released_cipher(hiding_state)
    # the NULs keep this key distinct from tag keys
    cache_key = b"".join((call_id, b"\0\0", caller_tag, b"\0\0" if is_released else b"\0", prefix))
    cached = signer.encrypted_call_id_and_tag_cache.get(cache_key)
    if cached is None:
        texts = [call_id, b"%08x" % hash_call_id(caller_tag)]
        cached = prefix + b"." + encrypt_identifier(signer, _CALL_ID_ENCRYPTION_CONTEXT, texts, is_released)
        if len(cached) + 3 > MAX_CALL_ID_BYTES:
            return call_id
        cached += _worker_affinity_suffix(hash_call_id(cached), hash_call_id(call_id))
        put_in_bounded_cache(signer.encrypted_call_id_and_tag_cache, cache_key, cached)
    return cached


def new_call_id_with_same_worker_hash(prefix: bytes, call_id: bytes) -> bytes:
    """Return a new Call-ID that starts with `prefix` and hashes to the same worker process as `call_id`."""
    return prefix + _worker_affinity_suffix(hash_call_id(prefix), hash_call_id(call_id))


def _worker_affinity_suffix(prefix_hash: int, target_hash: int) -> bytes:
    """Return a three-letter suffix that makes a masked Call-ID hash to the same worker as the original.

    `prefix_hash` is the hash of the masked Call-ID without the suffix, and `target_hash` is the
    hash of the original Call-ID.
    """
    letters = _WORKER_AFFINITY_SUFFIX_ALPHABET
    count = len(_WORKER_AFFINITY_SUFFIX_ALPHABET)
    # required hash state before the last multiplication
    before_last = target_hash % SHARD_COUNT * _FNV_PRIME_INVERSE % SHARD_COUNT
    for i in range(count):
        partial_hash = (prefix_hash ^ letters[i]) % SHARD_COUNT * FNV_PRIME % SHARD_COUNT
        for j in range(count):
            third_letter = ((partial_hash ^ letters[j]) % SHARD_COUNT * FNV_PRIME ^ before_last) % SHARD_COUNT
            if third_letter < _FIRST_NON_ASCII_CODE and find_byte(letters, 0, count, third_letter) >= 0:
                return bytes((letters[i], letters[j], third_letter))
    raise AssertionError("no three letters give the Call-ID this shard")


def internal_call_id(signer: BranchAndRouteSigner, call_id: bytes) -> bytes:
    """Return the original of a masked Call-ID; any other Call-ID is returned unchanged."""
    offset = call_id.rfind(b".")
    texts = decrypt_token(signer, _CALL_ID_ENCRYPTION_CONTEXT, call_id[offset + 1 : -3]) if offset >= 0 else []
    return texts[0] if texts else call_id
