"""Cython declarations for digest authentication."""

cimport cython

from proxy.sip.credentials cimport Credentials
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int _MAX_HA2_CACHE_KEY_BYTES, _QOP_AUTH_INT, _HA2_CACHE_SIZE
cdef tuple _HASH_BY_ALGORITHM
cdef tuple _COPY_EMPTY_HASH
cdef object _SESS_ALGORITHMS
cdef BytesBuilder _hash_input_buffer

cdef bytes _hash_hex(int hash_index, bytes text)
cdef int _add_field(BytesBuilder draft, bytes text) except -1
cpdef bytes compute_ha1(int algorithm_index, bytes username, bytes realm, bytes password)
cpdef tuple compute_all_ha1s(bytes username, bytes realm, bytes password)
@cython.locals(draft=BytesBuilder)
cpdef bytes build_challenge(bytes realm, bytes nonce, int algorithm, bytes qop, bint stale)


@cython.final
cdef class DigestVerifier:
    cdef readonly unsigned long long hashes_computed_over_secrets
    cdef tuple _ha2_caches

    @cython.locals(kind=int, a2=bytes, draft=BytesBuilder)
    cpdef bytes expected_response(self, Credentials credentials, bytes method, bytes body,
        bytes ha1)
    cpdef bint is_response_correct(
        self, Credentials credentials, bytes method, bytes body, bytes ha1
    ) except *
    @cython.locals(text=bytes, cache=dict, a2=bytes)
    cdef bytes _compute_ha2(self, Credentials credentials, int hash_index, bytes method, bytes body)
