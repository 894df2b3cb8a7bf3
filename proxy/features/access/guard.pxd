cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport Feature
from proxy.core.request cimport ServerRequest
from proxy.features.access.tenants cimport has_several_tenants
from proxy.features.topology_hiding.dialog_references cimport is_refer, may_reference_dialog
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport find_byte
from proxy.sip.message cimport Message

cdef int EVENT

cdef class AccessGuard(Feature):
    @cython.locals(message=Message, worker=WorkerContext)
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
    @cython.locals(received=ServerRequest, forwarding=ForwardingState, message=Message, may_replace=bint)
    cpdef before_relay(self, object request, list targets)
    cpdef on_relay_without_explicit_target(self, ForwardingState forwarding_state, Target target, bint has_own_route)
    @cython.locals(status=int)
    cpdef int check_destination(
        self, ForwardingState forwarding_state, Target target, Address address,
        bint is_from_dns) except -1

cdef bint _has_mailbox_check(ForwardingState forwarding) except -1
@cython.locals(index=Py_ssize_t)
cdef bint _has_parameter_with_i(bytes uri) except -1
@cython.locals(data=bytes, letter=int, index=int)
cdef bint _may_be_command(Message request) except -1
