"""Nonces that need no memory: any node with the cluster's secret knows its own and its siblings'.

A nonce is

    <time: 12 hex, milliseconds> <serial: 16 hex> <mac: 16 hex>

where `serial` sets it apart from every other nonce, and `mac` is a keyed hash over the two, the
realm, the algorithm and, if bound to it, the host it was given to. What a nonce has been used for
is in `proxy/shm/nonce_table.py`. Where each request of a phone may reach another node, `serial`
begins with the number of the node that has made the nonce, as 4 hex digits: that one alone counts
what it is used for.
"""

from __future__ import annotations

import cython

from proxy.core.signing.signer import hex_digits
from proxy.core.signing.siphash import SipHash, siphash

NONCE_BYTES = 44
FROM_THE_FUTURE_MS = 10_000  # a sibling's clock may lead by so much
_BYTES = NONCE_BYTES
_AHEAD = FROM_THE_FUTURE_MS
_hash = SipHash()

if not cython.compiled:
    from proxy.sip.grammar import cut, word_at

    def folded(a: int, b: int) -> int:
        """Both halves of a product of 128 bits, one over the other."""
        return (a * b >> 64) ^ (a * b & 0xFFFFFFFFFFFFFFFF)


class Nonces:
    """Makes nonces for one worker, and knows those of all."""

    def __init__(
        self,
        secret: bytes,
        origin: int,
        *,
        lifetime_ms: int,
        binds_source: bool = False,
        node: int = 0,
    ) -> None:
        if len(secret) < 16:
            raise ValueError("the secret has to have at least 16 bytes")
        self.key0 = siphash(0x6E6F6E6365, 1, 0, secret)
        self.key1 = siphash(0x6E6F6E6365, 2, 0, secret)
        self.origin = origin  # different for each worker of each node
        self.lifetime_ms = lifetime_ms
        self.binds_source = binds_source
        self.node = node  # ours, if our nonces come to others as well
        self._count = 0

    def make(self, now_ms: int, realm: bytes, algorithm: int, source: bytes) -> bytes:
        """A new nonce for one realm and algorithm."""
        self._count += 1
        name = b"%d %d" % (self.origin, self._count)
        serial = siphash(self.key0, self.key1, now_ms, name)
        if self.node:
            serial = self.node << 48 | serial >> 16
        head = hex_digits(now_ms, 12) + hex_digits(serial, 16)
        return head + hex_digits(self._mac(head, realm, algorithm, source), 16)

    def issued_ms(self, nonce: bytes, realm: bytes, algorithm: int, source: bytes) -> int:
        """When a nonce of ours was made for this realm, algorithm and source; 0: it was not."""
        if len(nonce) != _BYTES:
            return 0
        head = nonce[:28]
        if nonce[28:] != hex_digits(self._mac(head, realm, algorithm, source), 16):
            return 0
        return int(head[:12], 16)

    def counts(self, nonce: bytes) -> bool:
        """Whether it is known here what a nonce of ours or a sibling's has been used for."""
        return self.node == 0 or int(nonce[12:16], 16) == self.node

    def is_fresh(self, issued_ms: int, now_ms: int) -> bool:
        """Whether a nonce of that age may still be used."""
        return issued_ms - _AHEAD <= now_ms < issued_ms + self.lifetime_ms

    def twin(self, data: bytes, hostport: bytes) -> int:
        """What a retransmission shares with its original: a datagram and where it came from.

        Keyed: a hash that anybody can compute, anybody can steer, by a body that nobody reads.
        """
        p = data
        whole = len(data) & -16
        mark = self.key0
        for at in range(0, whole, 16):  # a sixth of SipHash's work, for what nobody is shown
            mark = folded(mark ^ word_at(p, at), self.key1 ^ word_at(p, at + 8))
        _hash.begin(self.key0, self.key1, True)
        _hash.add_number(mark)
        _hash.add(cut(data, whole, len(data)))
        _hash.add(hostport)
        return _hash.end()

    def _mac(self, head: bytes, realm: bytes, algorithm: int, source: bytes) -> int:
        bound = head + b"\0" + realm
        if self.binds_source:
            bound += b"\0" + source
        return siphash(self.key1, self.key0, algorithm, bound)


def serial_of(nonce: bytes) -> int:
    """The number under which the uses of a genuine nonce are counted; never 0."""
    serial = int(nonce[12:28], 16)
    return serial if serial else 1
