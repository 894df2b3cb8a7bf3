cimport cython
from proxy.features.auth.result_cache cimport CachedAnswer, AnswerCache
from proxy.features.auth.user_queries cimport UserQuestion
from proxy.core.context cimport WorkerContext
from proxy.core.pending cimport Pending

cdef double FETCH_SECONDS, AWAY_SECONDS
cdef int WAITERS, ASKED_ANEW, ASK_AGAIN_SECONDS


cdef class Inquiry(Pending):
    cdef readonly UserLookup user_lookup
    cdef readonly UserQuestion question
    cpdef finish(self, object result)


@cython.final
cdef class UserLookup:
    cdef readonly WorkerContext worker
    cdef public AnswerCache answers
    cdef readonly object ask
    cdef readonly object tell
    cdef readonly dict waiting
    cdef readonly set asking
    cdef readonly bint away
    cdef readonly double away_until
    cdef readonly double heard_at
    cdef long long anew_at
    cdef int asked_anew

    @cython.locals(now="long long", answer=CachedAnswer)
    cpdef CachedAnswer known(self, UserQuestion question)
    cpdef fetch(self, UserQuestion question, CachedAnswer answer)
    cpdef bint may_ask(self, bytes key) except *
    cpdef put(self, UserQuestion question)
    cpdef answered(self, bytes key, bytes body)
    cpdef failed(self, bytes key, int why)
    cpdef give_up(self, bytes key, int why)
    cpdef told(self, bytes news)
    cpdef bint is_heard_of(self) except *
    cpdef is_away(self)
    cpdef is_back(self)
    cpdef go_on(self, bytes key, CachedAnswer answer)
