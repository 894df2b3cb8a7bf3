cimport cython
from proxy.core.reject_reasons cimport gateway_cdr_fields
from proxy.core.forwarding cimport ForwardingState
from proxy.dialog.dialog cimport Dialog
from proxy.features.dialog_tracking.call_setup.invoice_numbers cimport encode_invoice_numbers
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.registrar.domains cimport Domains
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.uri cimport parse_uri

cdef bytes EMPTY_BYTES

cpdef set_callee_cdr_fields(
    Dialog dialog, GatewayAndTrustedAddresses trusted_addresses, ForwardingState forwarding_state,
    Target target,
    Address callee_address,
    int flags,
)
@cython.locals(numbers=bytes, stored=bytes)
cpdef set_invoice_numbers(Dialog dialog, ForwardingState forwarding_state, bint is_current)
@cython.locals(uri=bytes, domains=Domains)
cdef bint _to_uri_matches_aor(ForwardingState forwarding_state, bytes aor) except -1
@cython.locals(tried=list)
cdef bint _is_gateway_already_stored(
    Dialog dialog, ForwardingState forwarding_state, Target target
) except -1
cpdef bint is_gateway_or_rewritten_request_uri(
    ForwardingState forwarding_state, Target target
) except -1
