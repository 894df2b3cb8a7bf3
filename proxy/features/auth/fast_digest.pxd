"""Cython declarations for the digest authentication fast path."""

cimport cython

from proxy.features.auth.result_cache cimport UserCache
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.core.request cimport ServerRequest
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message

cdef enum:
    # digest parameters, as indexes into `Parameters`
    USERNAME, REALM, NONCE, URI, RESPONSE, ALGORITHM, CNONCE, QOP, NC, KNOWN
    LONGEST = 200  # maximum parameter length, so that all of them fit into the hash buffer
    SHORTEST = 4  # minimum length of name plus value; limits reading past the end
    # cached subscriber record: state, two timestamps, presence bitmap, MD5 and SHA-256 HA1
    RECORD_BYTES = 90
    HASHES_AT = 9
    MD5_AT = 10
    SHA_256_AT = 26

cdef struct Parameters:
    int at[KNOWN]
    int size[KNOWN]


@cython.final
cdef class DigestFastPath:
    cdef frozenset served  # the served domains at the time `home` was found among them
    cdef bytes home
    cdef bytes uri  # digest URI of the last request; its HA2 is cached in `target`
    cdef str method
    cdef int hashed_by
    cdef unsigned char target[64]
    cdef bint applies
    cdef bint offers[4]  # indexed by algorithm number

    cdef User authenticate(self, ServerRequest request, Authentication auth, bint is_register)
    cdef int accepted_algorithm(self, Message message, Parameters *found) except -1
    cdef bint is_own_aor(
        self, WorkerContext worker, Message message, int *party, Parameters *found) except -1
    cdef User verify_credentials(
        self, ServerRequest request, Authentication auth, Parameters *found, int algorithm)
    cdef bint verify_response(
        self, UserCache answers, long long now, Message message, Parameters *found, int algorithm
    ) except -1


cpdef User authenticate_fast(ServerRequest request, Authentication auth, bint is_register)
