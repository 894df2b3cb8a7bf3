cimport cython

from proxy.registrar.lookup cimport Target, is_sips, is_tls, target_for
from proxy.core.signing.signer cimport Signer
from proxy.core.next_hop.flows cimport is_reachable, reachable
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message

cdef int RECORD_ROUTE, ROUTE
cdef bytes PARAM, WOKEN
cdef double SILENCE

@cython.locals(phone=Target, each=Target)
cpdef list ways_to(WorkerContext worker, object request, bytes called, list phones)

@cython.locals(phone=Target)
cpdef list still_there(WorkerContext worker, list phones)

cdef class Homes:
    cdef readonly Signer signer
    cdef readonly bytes own
    cdef readonly dict others
    @cython.locals(best=dict, here=list, target=Target, home=bytes, q=int)
    cpdef list reach(self, object request, bytes called, list targets)
    @cython.locals(home=bytes)
    cpdef Target towards(self, Message message, bytes called, Target phone)
    @cython.locals(target=Target)
    cdef Target _towards(self, bytes home, int q, object message, bytes called)
    @cython.locals(wanted=bytes)
    cpdef bint vouches_for(self, Message message) except *
    cdef bytes _mac(self, object message, bytes home)
