cimport cython
from proxy.core.reject_reasons cimport gateway_cdr_fields
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.toll_fraud.protected cimport ProtectedAddresses
from proxy.registrar.domains cimport Domains
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.uri cimport parse_uri

cdef bytes EMPTY_BYTES

cpdef set_callee_cdr_fields(
    Dialog dialog, ProtectedAddresses protected, ForwardingState forwarding, Target target,
    Address callee_address,
    int flags,
)
@cython.locals(uri=bytes, domains=Domains)
cdef bint _to_uri_matches_aor(ForwardingState forwarding, bytes aor) except -1
@cython.locals(tried=list)
cdef bint _is_gateway_already_stored(
    Dialog dialog, ForwardingState forwarding, Target target
) except -1
cpdef bint is_gateway_or_retargeted_uri(ForwardingState forwarding, Target target) except -1
