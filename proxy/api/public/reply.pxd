cimport cython
from proxy.api.public.headers cimport create_headers_view
from proxy.api.public.values cimport decode_text, encode_text, to_public_address, to_public_target
from proxy.constants cimport reason_phrase
from proxy.core.context cimport WorkerContext
from proxy.core.async_operations cimport AsyncOperation
from proxy.core.reply cimport Reply as InternalReply
from proxy.core.request cimport ServerRequest
from proxy.core.runner cimport PolicyRunner
from proxy.sip.message cimport Message, parse

cdef class Response:
    cdef Message _received_message
    cdef InternalReply _internal_reply
    cdef object _worker, _fork
    cpdef Message _message(self)

@cython.final
cdef class Reply(Response):
    @cython.locals(outgoing=Message)
    cdef _set_status_line(self, bytes line)

@cython.final
cdef class RelayResult:
    cdef object _internal_result, _worker, _fork
    cdef int _first_branch_index

@cython.locals(view=Reply)
cpdef Reply to_public_reply(ServerRequest request, InternalReply reply)
@cython.locals(view=Response)
cdef Response _wrap_response(RelayResult result, Message message)
@cython.locals(view=RelayResult, request=ServerRequest)
cpdef RelayResult to_public_relay_result(PolicyRunner policy_runner, object outcome)
cpdef object unwrap_relay_result(RelayResult result)
cdef bytes _status_line(Message message)
