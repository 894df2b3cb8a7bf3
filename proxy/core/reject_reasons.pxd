cimport cython
from proxy.core.branch cimport Branch
from proxy.core.forwarding cimport ForwardingState
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int TARGET_DENIED_AS_TOLL_FRAUD_FLAG, REASON, WARNING

@cython.locals(fields=dict)
cpdef dict record_rejection(
    ForwardingState forwarding_state, Branch branch, bytes rejected_by, int status, bytes phrase, bytes cause=*
)
cpdef dict record_branch_failure(ForwardingState forwarding_state, Branch branch)
cpdef bint is_challenge_meant_for_caller(ForwardingState forwarding_state, Branch branch) except -1
@cython.locals(response=Message)
cdef bytes _failure_details(Branch branch)
@cython.locals(target=Target)
cdef bytes _rejected_by_cdr_value(ForwardingState forwarding_state, Branch branch)
@cython.locals(fields=dict, names=list, number=bytes)
cpdef dict gateway_cdr_fields(ForwardingState forwarding_state, Target target)
cdef bytes _truncate_cdr_field(bytes text)
