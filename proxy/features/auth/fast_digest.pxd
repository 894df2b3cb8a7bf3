"""Cython declarations for the digest authentication fast path."""

cimport cython

from proxy.features.auth.result_cache cimport UserCache
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.core.request cimport ServerRequest
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message

cdef enum:
    # digest parameters, as indexes into `DigestParams`
    USERNAME, REALM, NONCE, URI, RESPONSE, ALGORITHM, CNONCE, QOP, NC, PARAM_COUNT
    MAX_PARAM_BYTES = 200  # maximum parameter length, so that all of them fit into the hash buffer
    MIN_PARAM_BYTES = 4  # minimum length of name plus value; limits reading past the end
    # cached subscriber record: state, two timestamps, presence bitmap, MD5 and SHA-256 HA1
    RECORD_BYTES = 90
    HA1_BITMAP_OFFSET = 9
    MD5_HA1_OFFSET = 10
    SHA_256_HA1_OFFSET = 26

cdef struct DigestParams:
    int start[PARAM_COUNT]
    int size[PARAM_COUNT]


@cython.final
cdef class DigestFastPath:
    cdef frozenset served  # the served domains at the time `realm` was found among them
    cdef bytes realm
    cdef bytes ha2_uri  # digest URI of the last request; its HA2 is cached in `ha2`
    cdef str ha2_method
    cdef int ha2_algorithm
    cdef unsigned char ha2[64]
    cdef bint is_applicable
    cdef bint is_offered[4]  # indexed by algorithm number

    cdef User authenticate(self, ServerRequest request, Authentication auth, bint is_register)
    cdef int accepted_algorithm(self, Message message, DigestParams *params) except -1
    cdef bint is_own_aor(
        self, WorkerContext worker, Message message, int *name_addr, DigestParams *params) except -1
    cdef User verify_credentials(
        self, ServerRequest request, Authentication auth, DigestParams *params, int algorithm)
    cdef bint verify_digest_response(
        self, UserCache cache, long long now, Message message, DigestParams *params, int algorithm
    ) except -1


cpdef User authenticate_fast(ServerRequest request, Authentication auth, bint is_register)
