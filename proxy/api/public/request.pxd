cimport cython
from proxy.api.public.headers cimport format_header_lines
from proxy.api.public.reply cimport RelayResult, unwrap_relay_result, to_public_relay_result
from proxy.api.public.request_editor cimport RequestEditor
from proxy.api.public.server cimport MappedAwaitable
from proxy.api.public.values cimport (
    validate_and_encode_next_hop,
    parse_uri_from_policy,
    copy_target,
    decode_text,
    encode_text,
    to_internal_target,
    to_public_target,
    to_public_user,
)
from proxy.api.request cimport Request as InternalRequest
from proxy.api.request cimport try_authenticate_fast
from proxy.api.slots cimport known
from proxy.core.default_target cimport find_default_target
from proxy.core.relay_future cimport RelayFuture
from proxy.features.gateways.failover cimport relay_to as relay_to_gateways
from proxy.registrar.lookup cimport Target as InternalTarget
from proxy.sip.grammar cimport ensure_str

@cython.final
cdef class Request(RequestEditor):
    pass

@cython.final
cdef class DigestAuthAwaitable:
    cdef InternalRequest _request
    cdef bytes _realm
    cdef object _uses_www_authenticate
    cdef bint _requires_matching_user

@cython.locals(view=Request)
cpdef Request to_public_request(InternalRequest request)
@cython.locals(awaitable=DigestAuthAwaitable)
cdef DigestAuthAwaitable _make_authorization(
    InternalRequest request, bytes realm, object www, bint check_user
)
@cython.locals(unwrapped=list)
cdef list _unwrap_targets(object targets)
@cython.locals(target=InternalTarget)
cdef list _set_next_hop_and_socket(
    InternalRequest request, list targets, object next_hop, object socket
)
@cython.locals(outcome=RelayFuture)
cdef RelayFuture _result_for_empty_targets(InternalRequest request)
cdef bint _is_ack(InternalRequest request) except -1
cdef object _unwrap_gateways(object gateways)
