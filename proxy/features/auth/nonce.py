"""Stateless digest nonces, which every node with the cluster secret can validate.

Nonce layout:

    <time: 12 hex, milliseconds> <serial: 16 hex> <mac: 16 hex>

`serial` makes the nonce unique. `mac` is a keyed hash of time, serial, realm, algorithm and,
optionally, the source host. Nonce use is recorded in `NonceTable`. If a phone's requests can reach
different nodes, `serial` starts with the issuing node's ID (4 hex digits), and only that node
records the use of the nonce.
"""

from __future__ import annotations

import cython

from proxy.core.signing.signer import format_fixed_width_hex
from proxy.core.signing.siphash import SipHash, siphash

NONCE_BYTES = 44
MAX_CLOCK_SKEW_MS = 10_000  # tolerated clock skew between nodes
_NONCE_BYTES = NONCE_BYTES
_MAX_CLOCK_SKEW_MS = MAX_CLOCK_SKEW_MS
_NONCE_TABLE_PAGE_MASK = 0xFFFF << 3  # a page of `NonceTable` has eight buckets
_CONSECUTIVE_NONCES_PER_MEMORY_PAGE = 8
_mac_hasher = SipHash()

if not cython.compiled:
    from proxy.core.signing.signer import matches_hex16
    from proxy.sip.grammar import parse_hex, slice_bytes, word_at

    def fold_multiply(a: int, b: int) -> int:
        """Multiply two 64-bit numbers and XOR the two halves of the 128-bit product."""
        return (a * b >> 64) ^ (a * b & 0xFFFFFFFFFFFFFFFF)


class DigestNonceIssuer:
    """Generator for one worker's digest nonces, and validator for those of all workers."""

    def __init__(
        self, secret: bytes, issuer_id: int, *, lifetime_ms: int, binds_nonce_to_source: bool = False, node_id: int = 0
    ) -> None:
        if len(secret) < 16:
            raise ValueError("the secret must have at least 16 bytes")
        self.siphash_key0 = siphash(0x6E6F6E6365, 1, 0, secret)
        self.siphash_key1 = siphash(0x6E6F6E6365, 2, 0, secret)
        self.issuer_id = issuer_id  # different for each worker of each node
        self.lifetime_ms = lifetime_ms
        self.binds_nonce_to_source = binds_nonce_to_source
        self.node_id = node_id  # this node's ID if its nonces can reach other nodes, else 0
        self._issued_count = self._serial_bits_selecting_memory_page = 0

    def generate(self, now_ms: int, realm: bytes, algorithm: int, source: bytes) -> bytes:
        """Return a new signed nonce for a digest challenge with this realm and algorithm. `source`
        is the host that is being challenged.
        """
        head = slice_bytes(format_fixed_width_hex(now_ms, 16), 4, 16) + format_fixed_width_hex(
            self._new_serial(now_ms), 16
        )
        return head + format_fixed_width_hex(self._mac(head, realm, algorithm, source), 16)

    def _new_serial(self, now_ms: int) -> int:
        """Return a pseudorandom serial number for a new nonce.

        The low bits of the serial select where the nonce is stored in the replay protection table.
        A few consecutive nonces are placed in the same memory page of that table, because the first
        write to a clean page costs a page fault.
        """
        _mac_hasher.reset_with_key(self.siphash_key0, self.siphash_key1, False)
        _mac_hasher.add_number(now_ms)
        _mac_hasher.add_number(self.issuer_id)
        _mac_hasher.add_number(self._issued_count)
        serial = _mac_hasher.finalize()
        if self.node_id:
            serial = self.node_id << 48 | serial >> 16
        if self._issued_count % _CONSECUTIVE_NONCES_PER_MEMORY_PAGE == 0:
            self._serial_bits_selecting_memory_page = serial & _NONCE_TABLE_PAGE_MASK
        self._issued_count += 1
        return serial & ~_NONCE_TABLE_PAGE_MASK | self._serial_bits_selecting_memory_page

    def verified_issue_time_ms(self, nonce: bytes, realm: bytes, algorithm: int, source: bytes) -> int:
        """Verify a nonce and return the time at which it was issued, in milliseconds.

        Return 0 if the nonce was not issued by this cluster for this realm, algorithm and source.
        """
        if len(nonce) != _NONCE_BYTES:
            return 0
        head = slice_bytes(nonce, 0, 28)
        if not matches_hex16(nonce, 28, self._mac(head, realm, algorithm, source)):
            return 0
        return parse_hex(nonce, 0, 12)

    def was_issued_by_this_node(self, nonce: bytes) -> bool:
        """Return True if this node issued the nonce, or if this node's nonces carry no node ID.
        Only then does this node check the nonce for replay.
        """
        return self.node_id == 0 or parse_hex(nonce, 12, 16) == self.node_id

    def is_fresh(self, issued_ms: int, now_ms: int) -> bool:
        """Return True if a nonce issued at `issued_ms` has not expired."""
        return issued_ms - _MAX_CLOCK_SKEW_MS <= now_ms < issued_ms + self.lifetime_ms

    def hash_datagram_and_source(self, data: bytes, hostport: bytes) -> int:
        """Return a hash of a datagram and its source, used to recognise retransmissions.

        The hash is keyed, because an attacker could otherwise force a collision by varying the
        body.
        """
        p = data
        aligned_size = len(data) & -16
        hash_value = self.siphash_key0
        # a sixth of the cost of SipHash; the value is never exposed
        for offset in range(0, aligned_size, 16):
            hash_value = fold_multiply(hash_value ^ word_at(p, offset), self.siphash_key1 ^ word_at(p, offset + 8))
        _mac_hasher.reset_with_key(self.siphash_key0, self.siphash_key1, True)
        _mac_hasher.add_number(hash_value)
        _mac_hasher.add_bytes(slice_bytes(data, aligned_size, len(data)))
        _mac_hasher.add_bytes(hostport)
        return _mac_hasher.finalize()

    def _mac(self, time_and_serial: bytes, realm: bytes, algorithm: int, source: bytes) -> int:
        signed_data = time_and_serial + b"\0" + realm
        if self.binds_nonce_to_source:
            signed_data += b"\0" + source
        return siphash(self.siphash_key1, self.siphash_key0, algorithm, signed_data)


def nonce_serial(nonce: bytes) -> int:
    """Return the non-zero serial number under which a valid nonce's use is recorded."""
    serial = parse_hex(nonce, 12, 28)
    return serial if serial else 1
