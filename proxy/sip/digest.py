"""Server-side digest authentication: challenges and verification (RFC 7616, RFC 8760)."""

from __future__ import annotations

import hashlib
from binascii import hexlify
from hmac import compare_digest

from proxy.limits import bounds
from proxy.sip.bytes_builder import BytesBuilder
from proxy.sip.credentials import Credentials
from proxy.sip.digest_algorithms import (
    ALGORITHM_NAME_BY_ID,
    HASH_BY_ALGORITHM,
    HASH_NAMES,
    MD5_SESS,
    SHA_256_SESS,
    SHA_512_256_SESS,
)

_MAX_HA2_CACHE_KEY_BYTES = bounds.MAX_MEMOIZED_INPUT_BYTES
_QOP_AUTH_INT = 2
_HASH_BY_ALGORITHM = HASH_BY_ALGORITHM
_HA2_CACHE_SIZE = 1_024
_SESS_ALGORITHMS = frozenset({MD5_SESS, SHA_256_SESS, SHA_512_256_SESS})
# Copying a hash object costs less than creating one.
_COPY_EMPTY_HASH = tuple(hashlib.new(name, usedforsecurity=False).copy for name in HASH_NAMES)
_hash_input_buffer = BytesBuilder()
DUMMY_HA1S = (b"0" * 32, b"0" * 64, b"0" * 64)  # placeholder HA1s for an unknown user


def _hash_hex(hash_index: int, text: bytes) -> bytes:
    """Return the hex digest of `text` by the hash function at `hash_index` in `HASH_NAMES`."""
    state = _COPY_EMPTY_HASH[hash_index]()
    state.update(text)
    return hexlify(state.digest())


def _add_field(draft: BytesBuilder, text: bytes) -> int:
    draft.add(text)
    return draft.add(b":")


def compute_ha1(algorithm_index: int, username: bytes, realm: bytes, password: bytes) -> bytes:
    """Compute HA1 (RFC 7616 §3.4.2) with the hash function at `algorithm_index` in `HASH_NAMES`."""
    return _hash_hex(algorithm_index, b":".join((username, realm, password)))


def compute_all_ha1s(username: bytes, realm: bytes, password: bytes) -> tuple[bytes, bytes, bytes]:
    """Compute a password's HA1 with MD5, SHA-256 and SHA-512-256."""
    return (
        compute_ha1(0, username, realm, password),
        compute_ha1(1, username, realm, password),
        compute_ha1(2, username, realm, password),
    )


def build_challenge(realm: bytes, nonce: bytes, algorithm: int, qop: bytes, stale: bool) -> bytes:
    """Build the value of a WWW-Authenticate or Proxy-Authenticate header.

    `opaque` is omitted: the nonce carries all necessary state, and a challenge must not be much
    larger than the request. Without `qop`, the result has the RFC 2069 form.
    """
    draft = _hash_input_buffer
    draft.reset()
    draft.add(b'Digest realm="')
    draft.add(realm)
    draft.add(b'", nonce="')
    draft.add(nonce)
    if qop:
        draft.add(b'", qop="')
        draft.add(qop)
    draft.add(b'", algorithm=')
    draft.add(ALGORITHM_NAME_BY_ID[algorithm])
    if stale:
        draft.add(b", stale=true")
    return draft.to_bytes()


class DigestVerifier:
    """Verifier of the digest responses in Authorization and Proxy-Authorization headers.

    It caches H(A2), the hash of the method and URI, which contains no secret.
    """

    def __init__(self) -> None:
        self.hashes_computed_over_secrets = 0  # number of hashes computed over a secret
        self._ha2_caches: tuple[dict[bytes, bytes], ...] = ({}, {}, {})

    def expected_response(self, credentials: Credentials, method: bytes, body: bytes, ha1: bytes) -> bytes:
        """Compute the digest response expected from a client with this HA1 (RFC 7616 §3.4.1)."""
        kind = _HASH_BY_ALGORITHM[credentials.algorithm]
        if credentials.algorithm in _SESS_ALGORITHMS:
            self.hashes_computed_over_secrets += 1
            ha1 = _hash_hex(kind, b":".join((ha1, credentials.nonce, credentials.cnonce)))
        a2 = self._compute_ha2(credentials, kind, method, body)
        draft = _hash_input_buffer
        draft.reset()
        _add_field(draft, ha1)
        _add_field(draft, credentials.nonce)
        if credentials.qop:
            _add_field(draft, credentials.nc_as_received)
            _add_field(draft, credentials.cnonce)
            _add_field(draft, credentials.qop_as_received)
        draft.add(a2)
        self.hashes_computed_over_secrets += 1
        return _hash_hex(kind, draft.to_bytes())

    def is_response_correct(self, credentials: Credentials, method: bytes, body: bytes, ha1: bytes) -> bool:
        """Return True if the digest response was made with this HA1, comparing in constant time."""
        return compare_digest(self.expected_response(credentials, method, body, ha1), credentials.response)

    def _compute_ha2(self, credentials: Credentials, hash_index: int, method: bytes, body: bytes) -> bytes:
        """Return H(A2), cached because all phones that register at one domain share it."""
        text = method + b":" + credentials.uri
        if credentials.qop == _QOP_AUTH_INT:
            text += b":" + _hash_hex(hash_index, body)
            return _hash_hex(hash_index, text)
        cache = self._ha2_caches[hash_index]
        a2 = cache.get(text)
        if a2 is None:
            a2 = _hash_hex(hash_index, text)
            if len(text) <= _MAX_HA2_CACHE_KEY_BYTES:
                if len(cache) >= _HA2_CACHE_SIZE:
                    cache.clear()
                cache[text] = a2
        return a2
