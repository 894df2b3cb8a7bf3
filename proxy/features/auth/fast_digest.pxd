"""Types of the short way of digest."""

cimport cython

from proxy.features.auth.result_cache cimport AnswerCache
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.core.request cimport ServerRequest
from proxy.core.context cimport WorkerContext
from proxy.sip.grammar cimport Bytes
from proxy.sip.message cimport Message

cdef enum:
    # parameters, by their place in `Parameters`
    USERNAME, REALM, NONCE, URI, RESPONSE, ALGORITHM, CNONCE, QOP, NC, KNOWN
    LONGEST = 200  # of a parameter, so that all fit into the room for a hash
    SHORTEST = 4  # with name and value: so much less is read behind the end
    # a cached password: state, two times, which hashes there are, MD5 and SHA-256
    RECORD_BYTES = 90
    HASHES_AT = 9
    MD5_AT = 10
    SHA_256_AT = 26

cdef struct Parameters:
    int at[KNOWN]
    int size[KNOWN]


@cython.final
cdef class UsualDigest:
    cdef frozenset served  # the domains when `home` was found among them
    cdef bytes home
    cdef bytes uri  # of the last REGISTER; what is signed of it, as its hash
    cdef int hashed_by
    cdef unsigned char target[64]
    cdef bint applies
    cdef bint offers[4]  # by the number of an algorithm

    cdef User user_of(self, ServerRequest request, Authentication auth)
    cdef int usable(self, Message message, Parameters *found) except -1
    cdef bint is_own(self, WorkerContext worker, Message message, Parameters *found) except -1
    cdef User judged(
        self, ServerRequest request, Authentication auth, Parameters *found, int algorithm)
    cdef bint proves(
        self, AnswerCache answers, long long now, Bytes p, Parameters *found, int algorithm
    ) except -1


cpdef User usual_user(ServerRequest request, Authentication auth)
