cimport cython

from proxy.api.public.headers cimport format_header_lines
from proxy.api.public.operations cimport follow_if_redirected, make_authorization, save_and_respond
from proxy.api.public.reply cimport RelayResult, unwrap_relay_result, to_public_relay_result
from proxy.api.public.request_pbx cimport RequestPbx
from proxy.api.public.server cimport MappedAwaitable
from proxy.api.public.values cimport (
    validate_and_encode_next_hop,
    copy_target,
    decode_text,
    encode_text,
    to_internal_target,
    to_public_target,
)
from proxy.core.default_target cimport find_default_target
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.relay_future cimport RelayFuture
from proxy.features.access.sender_check cimport may_relay, may_save
from proxy.features.auth.address_groups cimport AddressGroups
from proxy.features.caller_id.presentation cimport protect_caller_id
from proxy.features.dialog_tracking.profiles cimport track_call
from proxy.features.gateways.failover cimport relay_to as relay_to_gateways
from proxy.registrar.lookup cimport Target as InternalTarget
from proxy.sip.grammar cimport as_bytes, ensure_str

@cython.final
cdef class Request(RequestPbx):
    pass

@cython.locals(view=Request)
cpdef Request to_public_request(ProxyRequest request)
@cython.locals(unwrapped=list)
cdef list _unwrap_targets(object targets)
@cython.locals(target=InternalTarget)
cdef list _set_next_hop_and_socket(
    ProxyRequest request, list targets, object next_hop, object socket
)
@cython.locals(outcome=RelayFuture)
cdef RelayFuture _result_for_empty_targets(ProxyRequest request)
cdef _write_identities(ProxyRequest request, list targets, object gateways)
cdef bint _is_ack(ProxyRequest request) except -1
cdef object _unwrap_gateways(object gateways)
@cython.locals(groups=AddressGroups)
cdef object _find_address_row(ProxyRequest request, object group, object pattern)
