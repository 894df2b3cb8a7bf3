cimport cython

from proxy.core.signing.signer cimport BranchAndRouteSigner, format_fixed_width_hex
from proxy.core.forwarding cimport ForwardingState
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.headers cimport Via
from proxy.sip.message cimport Message

cdef int OWN_VIA_BRANCH_LENGTH, MAX_SPIRALS, VIA

@cython.locals(
    message=Message, loop_hash=bytes, values=list, index=Py_ssize_t, via=Via, next_via=Via,
    is_own_via=bint,
)
cpdef bint has_looped(ForwardingState forwarding_state, Address source) except *
@cython.locals(origin=bytes)
cdef bint _is_same_sender(Via earlier_via, Via current_via, Address source) except *
@cython.locals(count=int, via=Via)
cpdef int spiral_count(ForwardingState forwarding_state) except -1
@cython.locals(worker=WorkerContext, values=list, via=Via, next_via=Via, origin=bytes,
               index=Py_ssize_t)
cpdef bytes original_via_branch_of_spiral(ForwardingState forwarding_state)
