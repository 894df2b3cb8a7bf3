cimport cython

from proxy.core.branch cimport Branch
from proxy.core.forwarding cimport ForwardingState
from proxy.gateways.gateway cimport Gateway
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message

@cython.locals(has_credentials=bint)
cpdef bint can_retry_with_credentials(Gateway gateway, Branch branch) except -1

@cython.final
cdef class TrunkAuthentication:
    cdef readonly object worker_gateways, digest_client
    cdef readonly ForwardingState forwarding
    cdef readonly Gateway gateway
    cdef readonly Target target
    cdef bytes credentials
    @cython.locals(forwarding=ForwardingState, message=Message, response=Message)
    cpdef bint prepare_retry(self, Branch branch) except -1
    cpdef restore_original_cseq(self)
