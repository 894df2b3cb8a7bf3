"""SipHash (Aumasson, Bernstein 2012) over several byte strings, without copying them.

Each string is followed by the lowest byte of its length, as in SipHash's final block. Where string
boundaries would still be ambiguous, the calling code hashes the lengths first.
"""

from __future__ import annotations

import cython

if not cython.compiled:
    from proxy.sip.grammar import word_at

    def _last_word(p: bytes, start: int, size: int) -> int:
        """Return the final word: the bytes of `p` from `start`, with the length in the top byte."""
        return int.from_bytes(p[start:size], "little") | ((size + 8) & 0xFF) << 56

    def _wrap64(number: int) -> int:
        """Truncate a number to 64 bits, as C arithmetic does."""
        return number & 0xFFFFFFFFFFFFFFFF

    def _rotate_left(number: int, bits: int) -> int:
        """Rotate a 64-bit number left by `bits`."""
        return _wrap64(number << bits) | number >> (64 - bits)

    def _sip_round(v: list[int]) -> None:
        """Apply one SipRound to the state `v`."""
        v[0] = _wrap64(v[0] + v[1])
        v[1] = _rotate_left(v[1], 13) ^ v[0]
        v[0] = _rotate_left(v[0], 32)
        v[2] = _wrap64(v[2] + v[3])
        v[3] = _rotate_left(v[3], 16) ^ v[2]
        v[0] = _wrap64(v[0] + v[3])
        v[3] = _rotate_left(v[3], 21) ^ v[0]
        v[2] = _wrap64(v[2] + v[1])
        v[1] = _rotate_left(v[1], 17) ^ v[2]
        v[2] = _rotate_left(v[2], 32)

    def _absorb_word(v: list[int], word: int, fewer_rounds: bool) -> None:
        """Absorb one 64-bit word into the state `v`."""
        v[3] ^= word
        _sip_round(v)
        if not fewer_rounds:
            _sip_round(v)
        v[0] ^= word


# When compiled, a literal of more than 31 bits would be a Python integer.
_SIPHASH_INIT_0 = 0x736F6D6570736575
_SIPHASH_INIT_1 = 0x646F72616E646F6D
_SIPHASH_INIT_2 = 0x6C7967656E657261
_SIPHASH_INIT_3 = 0x7465646279746573


class SipHash:
    """The state of a SipHash computation to which data is added piece by piece. Each module keeps
    one instance and reuses it.
    """

    def __init__(self) -> None:
        if not cython.compiled:
            self.state = [0, 0, 0, 0]
        self.reset_with_key(0, 0, False)

    def reset_with_key(self, key0: int, key1: int, fewer_rounds: bool) -> int:
        """Start a new SipHash-2-4 computation with the 128-bit key `key0`, `key1`. With
        `fewer_rounds`, the faster SipHash-1-3 is used, which must not serve as a MAC.
        """
        v = self.state
        v[0] = key0 ^ _SIPHASH_INIT_0
        v[1] = key1 ^ _SIPHASH_INIT_1
        v[2] = key0 ^ _SIPHASH_INIT_2
        v[3] = key1 ^ _SIPHASH_INIT_3
        self.uses_fewer_rounds = fewer_rounds
        return 0

    def add_number(self, number: int) -> int:
        """Add a 64-bit number to the hash."""
        _absorb_word(self.state, number, self.uses_fewer_rounds)
        return 0

    def add_bytes(self, text: bytes) -> int:
        """Add a byte string to the hash."""
        state = self.state
        v = [state[0], state[1], state[2], state[3]]
        p = text
        size = len(text)
        aligned_size = size & -8
        fewer_rounds = self.uses_fewer_rounds
        for offset in range(0, aligned_size, 8):
            _absorb_word(v, word_at(p, offset), fewer_rounds)
        _absorb_word(v, _last_word(p, aligned_size, size), fewer_rounds)
        state[0] = v[0]
        state[1] = v[1]
        state[2] = v[2]
        state[3] = v[3]
        return 0

    def finalize(self) -> int:
        """Finalise the hash and return its 64-bit value."""
        v = self.state
        v[2] ^= 0xFF
        _sip_round(v)
        _sip_round(v)
        _sip_round(v)
        if not self.uses_fewer_rounds:
            _sip_round(v)
        return v[0] ^ v[1] ^ v[2] ^ v[3]


_shared_hasher = SipHash()


def siphash(key0: int, key1: int, prefix_u64: int, data: bytes) -> int:
    """Return the SipHash-2-4 of a message that consists of `prefix_u64` (eight little-endian bytes) and then `data`."""
    _shared_hasher.reset_with_key(key0, key1, False)
    _shared_hasher.add_number(prefix_u64)
    _shared_hasher.add_bytes(data)
    return _shared_hasher.finalize()
