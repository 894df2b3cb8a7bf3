cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.request cimport ServerRequest
from proxy.shm.nonce_table cimport NonceTable
from proxy.sip.message cimport Message
from proxy.transaction.timers cimport TimerOwner

cdef int CHALLENGES_NOT_WATCHED, _MAX_WATCHED_SOURCES, _MAX_CHALLENGE_BYTES


@cython.final
cdef class OpenChallenge:
    cdef readonly Message message
    cdef readonly double deadline
    cdef readonly bytes header_lines


@cython.final
cdef class ChallengeWatch(TimerOwner):
    cdef WorkerContext _worker
    cdef NonceTable _used_nonces
    cdef dict _open_challenges
    cdef bint _is_timer_running

    @cython.locals(challenge=OpenChallenge)
    cpdef on_challenge(self, ServerRequest request, bytes header_lines)
    cpdef on_credentials(self, ServerRequest request)
    cdef _report(self, bytes source, Message message)
