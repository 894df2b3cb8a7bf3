cimport cython
from proxy.api.public.headers cimport header_lines
from proxy.api.public.reply cimport wrap_result
from proxy.api.public.values cimport checked_uri, decode_text, encode_text, wrap_target
from proxy.api.request cimport Request as InternalRequest
from proxy.core.runner cimport PolicyRunner

@cython.final
cdef class ResultConvertingAwaitable:
    cdef object _awaitable
    cdef object _convert_result

cdef class Server:
    cdef PolicyRunner _runner
    # Declared here to give `Request` the size of `Server`, which Cython's free list requires.
    cdef InternalRequest _request

@cython.locals(view=Server)
cpdef Server wrap_server(PolicyRunner runner)
