cimport cython
from proxy.api.public.headers cimport format_header_lines
from proxy.api.public.reply cimport to_public_relay_result
from proxy.api.public.values cimport (
    parse_uri_from_policy, decode_text, encode_text, to_public_target,
)
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.runner cimport PolicyRunner
from proxy.features.policy_tools.ratelimit cimport check_rate_limit
from proxy.sip.grammar cimport as_bytes, ensure_str

@cython.final
cdef class MappedAwaitable:
    cdef object _wrapped_awaitable
    cdef object _convert_result

cdef class Server:
    cdef PolicyRunner _runner
    # Declared here to give `Request` the size of `Server`, which Cython's free list requires.
    cdef ProxyRequest _request

@cython.locals(view=Server)
cpdef Server create_public_server_api(PolicyRunner policy_runner)
