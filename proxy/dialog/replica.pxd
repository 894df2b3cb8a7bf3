cimport cython

from proxy.versions.record_codec cimport RecordCodec
from proxy.dialog.record cimport did_of, end_all, find_leg, leg_string, with_leg
from proxy.dialog.record_checks cimport is_plausible_key, is_plausible_record
from proxy.shm.mixing cimport mix
from proxy.shm.packed cimport (
    drafted, fixed, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64,
)

cdef int AT_ANSWERED, AT_CREATED, AT_DID, AT_DUE, AT_FLAGS, AT_LEGS, AT_LENGTH, AT_LENGTHS
cdef int AT_NODE, AT_OWNER, AT_PROFILES, AT_STATE, AT_VERSION, HEAD, STRINGS
cdef int DIALOG_LEGS, LEG, LEG_ANSWERED, LEG_CALLER_CSEQ, LEG_CONTACT, LEG_DESTINATION
cdef int LEG_END_REASON, LEG_ENDED, LEG_FLAGS, LEG_HAS_BYE, LEG_REACHED, LEG_ROUTES, LEG_SOCKET
cdef int LEG_STATE, LEG_TAG, UNCONFIRMED, EARLY, CONFIRMED_NA, CONFIRMED, DELETED, KEPT_S
cdef unsigned int SEALED, WRITTEN, CLOSED, NO_DUE

@cython.locals(draft=bytearray, p="unsigned char *", field=int)
cpdef bytearray buried(bytes payload)
@cython.locals(p="const unsigned char *")
cpdef bint is_buried(bytes payload) noexcept
@cython.locals(left="unsigned long long", right="unsigned long long", did=bytes, our_did=bytes)
cpdef bint is_newer(bytes theirs, bytes ours) except -1
@cython.locals(number="unsigned long long")
cpdef bint are_one_call(bytes theirs, bytes ours) except -1
@cython.locals(flags="unsigned int", known=int)
cpdef int certainty(bytes payload) except -1
@cython.locals(w="const unsigned char *", p="const unsigned char *", draft=bytearray,
               at=Py_ssize_t, leg=Py_ssize_t)
cpdef bytes with_ends(bytes winner, bytes loser)
@cython.locals(p="const unsigned char *", at=Py_ssize_t, tag=bytes)
cdef bytes with_hung_up(bytes winner, bytes loser)
@cython.locals(state=int, answered="unsigned long long")
cdef bint has_gone_on(const unsigned char *w, Py_ssize_t leg,
                      const unsigned char *p, Py_ssize_t at) except -1
@cython.locals(state=int)
cdef int copy_end(bytearray draft, Py_ssize_t leg, const unsigned char *p, Py_ssize_t at) except -1
@cython.locals(p="unsigned char *", most=int, last=Py_ssize_t, at=Py_ssize_t, state=int,
               ended_ms="unsigned long long", reason=int)
cdef int settle(bytearray draft) except -1


cdef class DialogCodec(RecordCodec):
    cpdef bint names(self, bytes key) except -1
    @cython.locals(flags="unsigned int")
    cpdef bint sound(self, bytes body) except -1
    cpdef unsigned long long newest(self, bytes body) except? 0
    @cython.locals(told="unsigned long long", version="unsigned long long",
                   stamp="unsigned long long", ended=bint)
    cpdef int look(self, bytes body) except -1
    cpdef bytes merge(self, bytes ours, bytes theirs)
    cpdef bytes prune(self, bytes body, unsigned int me, unsigned long long now_s,
                      unsigned long long grace_s, unsigned long long before)
