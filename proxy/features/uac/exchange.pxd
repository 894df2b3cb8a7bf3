cimport cython
from proxy.core.context cimport WorkerContext
from proxy.dialog.view cimport Party
from proxy.features.uac.dialog_client cimport DialogRequest, via_branch_hash_input
from proxy.sip.message cimport Message
from proxy.sip.sdp cimport extract_sdp
from proxy.transaction.timer_heap cimport Timer, TimerHeap

@cython.final
cdef class Exchange:
    cdef public object change, state, cseq, result
    cdef readonly list deferred
    cdef object _leg, _min_interval_s, _party_cseq
    cdef WorkerContext _worker
    cdef Party _party
    cdef str _method
    cdef bytes _sent_sdp
    cdef Message _first_rejection, _response
    cdef Timer _timer
    cdef int _retries
    cdef double _waited_s
    @cython.locals(timers=TimerHeap)
    cdef _enter(self, object state, double retry_delay_s=*)
    @cython.locals(party=Party)
    cdef bint _reload_party(self) except -1
    cpdef _reserve_cseq(self)
    @cython.locals(request=DialogRequest)
    cdef DialogRequest _build_request(self)
    cpdef _report(self, object result)
    cdef _close(self, object on_closed=*)
    cdef _run_deferred(self)
