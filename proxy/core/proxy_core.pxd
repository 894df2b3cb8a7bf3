cimport cython
from proxy.core.proxy_request cimport ProxyRequest, request_from
from proxy.core.hooks cimport topology_of
from proxy.limits.overload cimport Shedder
from proxy.core.context cimport WorkerContext
from proxy.core.overload cimport turns_away
from proxy.core.stateless cimport ack_passed_on, send_ack, send_back, send_on
from proxy.core.fast_response cimport is_awaited, passed_on
from proxy.sip.address cimport Address, address_from
from proxy.sip.message cimport Message, parse
from proxy.sip.patching cimport reason_lines
from proxy.sip.scanner cimport classify
from proxy.transaction.layer cimport Transaction, TransactionLayer

cdef object UNREAD
cdef int ABSORBED, BAD_MSG_HDR, BAD_URIS_RCVD, DROPPED_MALFORMED, DROP_REQUESTS, ERR_REPLIES
cdef int ERR_REQUESTS, INTERNAL_ERRORS, INTERNAL_LISTENER, INTERNAL_MESSAGES, KEEPALIVES
cdef int KIND_SIP, KIND_STUN, NEW_REQUEST, RCV_REPLIES, RCV_REQUESTS, RETRANSMISSIONS_ABSORBED
cdef int SL_CLASS_REPLIES, SL_SENT_ERR_REPLIES, SL_SENT_REPLIES, SPARE_RESPONSE, STAGE, STRAY_ACK
cdef int STRAY_RESPONSE, STUN, TM_RECEIVED_REPLIES

@cython.final
cdef class ProxyCore:
    cdef readonly WorkerContext worker
    cdef public object policy
    cdef public bint renames
    @cython.locals(listener=int, data=bytes, start=Py_ssize_t, part=list, found=list,
                   index=Py_ssize_t, answers="unsigned int", message=Message,
                   layer=TransactionLayer)
    cpdef receive_batch(self, list batch)
    @cython.locals(listener=int, sockaddr=bytes, data=bytes, shedder=Shedder, index=Py_ssize_t)
    cdef take_some(self, list part, list found, unsigned int which)
    cdef take(self, object found, bytes data, bytes sockaddr, int listener)
    cdef apologise(self, object error, bytes data, bytes sockaddr, int listener)
    cpdef run_internal_message(self, bytes data)
    cpdef receive(self, bytes data, Address source, int listener)
    @cython.locals(message=Message)
    cdef act(self, object found, bytes data, Address source, int listener)
    cdef answer_other(self, object found, bytes data, Address source, int listener)
    cpdef survive(self, object error, bytes message=*)
    cpdef refuse(self, bytes data, object error, Address source, int listener)
    cpdef bint answer_without_state(
        self, bytes data, object error, Address source, int listener) except *
    @cython.locals(worker=WorkerContext, found=int, request=ProxyRequest)
    cpdef receive_request(self, Message message, Address source, int listener)
    @cython.locals(worker=WorkerContext, found=int)
    cpdef receive_response(self, Message message, Address source, int listener)
    @cython.locals(worker=WorkerContext, server=Transaction)
    cpdef cancel(self, ProxyRequest request)

cdef object read(int listener, bytes data)
cdef bint is_of_call(Message cancel, Message invite) except *
