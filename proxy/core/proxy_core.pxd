cimport cython
from proxy.core.proxy_request cimport ProxyRequest, make_proxy_request
from proxy.core.hooks cimport get_topology_hiding_hooks
from proxy.limits.overload cimport LoadShedder
from proxy.core.context cimport WorkerContext
from proxy.core.probes cimport PendingProbes
from proxy.core.overload cimport reject_if_overloaded
from proxy.core.stateless cimport (
    handle_unmatched_ack,
    handle_unmatched_response,
    forward_unmatched_cancel,
)
from proxy.sip.address cimport Address, address_from_sockaddr
from proxy.sip.message cimport Message, parse
from proxy.sip.patching cimport reason_header_lines
from proxy.sip.scanner cimport classify_datagram
from proxy.transaction.layer cimport Transaction, TransactionLayer

cdef object _POSSIBLE_PROBE_RESPONSE
cdef int ABSORBED_BY_TRANSACTION, MESSAGES_WITH_BAD_HEADER, MESSAGES_WITH_BAD_URI, DROPPED_MALFORMED
cdef int REQUESTS_DROPPED
cdef int MALFORMED_RESPONSES
cdef int MALFORMED_REQUESTS, INTERNAL_ERRORS, LISTENER_ID_FOR_IPC_MESSAGES
cdef int IPC_MESSAGES_RECEIVED, KEEPALIVES_RECEIVED
cdef int DATAGRAM_KIND_SIP, DATAGRAM_KIND_STUN, _REQUEST_FOR_NEW_TRANSACTION, RESPONSES_RECEIVED
cdef int REQUESTS_RECEIVED
cdef int RETRANSMISSIONS_ABSORBED
cdef int BASE_COLUMN_OF_STATELESS_NXX_SENT, PARSE_ERROR_RESPONSES_SENT, STATELESS_RESPONSES_SENT
cdef int _RESPONSE_AFTER_FINAL_RESPONSE
cdef int _MESSAGES_PER_PARSE_BATCH
cdef int _ACK_WITHOUT_TRANSACTION
cdef int _RESPONSE_WITHOUT_TRANSACTION, STUN_REQUESTS_RECEIVED, STATEFUL_RESPONSES_RECEIVED

@cython.final
cdef class ProxyCore:
    cdef readonly WorkerContext worker
    cdef public object policy
    cdef public bint policy_rewrites_caller_id
    cdef public object ack_router
    cdef PendingProbes probes
    @cython.locals(listener=int, data=bytes, start=Py_ssize_t, part=list, messages=list,
                   index=Py_ssize_t, response_mask="unsigned int", message=Message,
                   layer=TransactionLayer)
    cpdef receive_batch(self, list batch)
    @cython.locals(listener=int, sockaddr=bytes, data=bytes, shedder=LoadShedder, index=Py_ssize_t)
    cdef _handle_datagrams_in_bit_mask(
        self, list datagrams, list parsed, unsigned int selection_mask
    )
    cdef _handle_datagram(self, object parsed, bytes data, bytes sockaddr, int listener)
    cdef _on_internal_error(self, object error, bytes data, bytes sockaddr, int listener)
    cpdef _dispatch_internal_message(self, bytes data)
    cpdef receive(self, bytes data, Address source, int listener)
    @cython.locals(message=Message)
    cdef _dispatch_parsed_message(self, object parsed, bytes data, Address source, int listener)
    cdef _handle_non_sip(self, object parsed, bytes data, Address source, int listener)
    cpdef log_internal_error(self, object error, bytes message=*)
    cpdef _reject_malformed(self, bytes data, object error, Address source, int listener)
    cpdef bint _reply_stateless(
        self, bytes data, object error, Address source, int listener) except *
    @cython.locals(worker=WorkerContext, match=int, request=ProxyRequest)
    cpdef _receive_request(self, Message message, Address source, int listener)
    cdef _receive_unmatched_ack(self, ProxyRequest ack)
    @cython.locals(worker=WorkerContext, match=int)
    cpdef _receive_response(self, Message message, Address source, int listener)
    @cython.locals(worker=WorkerContext, server=Transaction)
    cpdef _receive_cancel(self, ProxyRequest request)

cdef object _parse_datagram(int listener, bytes data)
cdef bint _cancel_matches_invite(Message cancel, Message invite) except *
