"""The transition from the token cipher of release 1.4, which cannot read AES-SIV. The next release deletes it.

Tokens of 1.4 are always accepted. They are also issued until the *switch time*, which is a day after this node or
a peer last ran 1.4, so that a failover to 1.4 and a rollback keep the calls. A call or binding that began before
the switch time keeps its Call-ID, tags and Contact, because the other party compares them.

proxy/shm/cipher_switch.py stores the switch time, and the nodes of a cluster adopt the latest one. The next release
must still write `FLAG_AES_SIV`, because this release reads it.
"""

from __future__ import annotations

import cython

from proxy.core.signing.signer import BranchAndRouteSigner
from proxy.core.signing.siphash import SipHash
from proxy.shm.arena import Arena
from proxy.shm.cipher_switch import NO_TRANSITION, read_switch_time

if not cython.compiled:
    from proxy.shm.little_endian import immutable_copy, mutable_copy

_MAC_BYTES = 8
_MAC_DOMAIN_SEPARATOR = 2 << 62 | 1 << 61
_KEYSTREAM_DOMAIN_SEPARATOR = 3 << 62 | 1 << 61
_shared_hasher = SipHash()


def select_token_cipher(signer: BranchAndRouteSigner, location_file: Arena, now_s: int) -> None:
    """Make a worker's signer follow the switch time."""
    switch_time = read_switch_time(location_file)
    signer.cipher_switch_time = switch_time if switch_time > NO_TRANSITION else 0
    signer.issues_released_tokens = now_s < signer.cipher_switch_time


def encrypt_released(signer: BranchAndRouteSigner, context: bytes, plaintext: bytes) -> bytes:
    """Return a SipHash MAC, followed by the plaintext XORed with a keystream that is derived from the MAC."""
    mac = _compute_mac(signer, context, plaintext)
    return mac.to_bytes(_MAC_BYTES, "big") + _apply_keystream(signer, mac, plaintext)


def decrypt_released(signer: BranchAndRouteSigner, context: bytes, encrypted: bytes) -> bytes:
    """Return the plaintext of `encrypt_released`; empty if the MAC is wrong."""
    mac = int.from_bytes(encrypted[:_MAC_BYTES], "big")
    plaintext = _apply_keystream(signer, mac, encrypted[_MAC_BYTES:])
    return plaintext if _compute_mac(signer, context, plaintext) == mac else b""


def _compute_mac(signer: BranchAndRouteSigner, context: bytes, plaintext: bytes) -> int:
    hasher = _shared_hasher
    hasher.reset_with_key(signer.mac_key_first_half, signer.mac_key_second_half, False)
    hasher.add_number(_MAC_DOMAIN_SEPARATOR | len(context) | len(plaintext) << 24)
    hasher.add_bytes(context)
    hasher.add_bytes(plaintext)
    return hasher.finalize()


def _apply_keystream(signer: BranchAndRouteSigner, mac: int, text: bytes) -> bytes:
    hasher, buffer = _shared_hasher, mutable_copy(text)
    p = buffer
    for offset in range(0, len(text), 8):
        hasher.reset_with_key(signer.mac_key_first_half, signer.mac_key_second_half, False)
        hasher.add_number(_KEYSTREAM_DOMAIN_SEPARATOR | offset // 8)
        hasher.add_number(mac)
        word = hasher.finalize()
        for i in range(min(8, len(text) - offset)):
            p[offset + i] ^= word >> (56 - 8 * i) & 0xFF
    return immutable_copy(buffer)
