cimport cython

from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport find_text, slice_bytes, slice_equals
from proxy.sip.message cimport Message
from proxy.transaction.layer cimport TransactionLayer
from proxy.transaction.timers cimport TimerOwner

cdef int BRANCH_BYTES, RESPONSES_RECEIVED, STATEFUL_RESPONSES_RECEIVED
cdef bytes _OK_STATUS_LINE, _BRANCH_PARAMETER

cdef class Probe:
    cdef bytes datagram
    cdef Address address
    cdef int listener
    cdef double sent_at
    cpdef on_final_status(self, int status)
    cpdef on_no_response(self)

cdef class PendingProbes(TimerOwner):
    cdef WorkerContext worker
    cdef readonly dict probe_by_branch
    cdef bint _has_timer
    @cython.locals(layer=TransactionLayer)
    cpdef send(self, bytes branch, Probe probe)
    @cython.locals(size=Py_ssize_t)
    cpdef bint may_match(self, bytes data) except -1
    @cython.locals(start=Py_ssize_t)
    cpdef bint receive_unparsed(self, bytes data) except -1
    cpdef bint receive(self, Message response) except -1
    @cython.locals(probe=Probe)
    cdef bint _finish(self, bytes branch, int status) except -1
    @cython.locals(layer=TransactionLayer, probe=Probe)
    cpdef on_timer(self, int timer, double now)
