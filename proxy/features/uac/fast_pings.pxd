cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.locate cimport copy_uri_with_default_transport, hop_address_if_ip_literal, next_hop
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs cimport (
    has_gateway_party, host_of, is_gateway_party, read_party_address, read_party_routes, read_party_socket,
)
from proxy.dialog.record cimport find_leg_offset, read_leg_field
from proxy.dialog.routine_pings cimport (
    allocate_ping_cseq, build_ping, copy_with_next_round, find_leg_to_ping, is_pinged, read_party_contact,
    read_party_nat_address,
)
from proxy.sip.address cimport Address, parse_hostport_with_uri_params, parse_ipv4_hostport
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri
from proxy.transaction.layer cimport Transaction, TransactionUser

cdef int CLIENT_TRANSACTIONS_CREATED, DIALOG_PINGS, LEG_TAG_INDEX
cdef tuple _CONCLUSIVE_STATUSES

cdef class _Ping(TransactionUser):
    cdef object handler
    cdef bint to_caller
    cdef Py_ssize_t cseq
    cdef Address address
    cdef int listener
    cdef bytes key, callee_tag
    cdef unsigned long long sent_epoch
    cdef bint find_route(self, WorkerContext worker, bytes record, Py_ssize_t leg) except -1
    cdef send(self, WorkerContext worker, Dialog dialog, Py_ssize_t leg)
    cpdef on_response_received(self, Transaction client, Message response, double now)
    cpdef on_transaction_timeout(self, Transaction transaction, double now)
    cpdef on_transport_error(self, Transaction transaction, double now)
    @cython.locals(dialog=Dialog, leg=Py_ssize_t)
    cdef bint _record_response(self) except -1

@cython.locals(leg=Py_ssize_t, ping=_Ping, pings=list)
cpdef bint send_routine_pings(WorkerContext worker, Dialog dialog, object handler) except -1
cdef Address _find_address(WorkerContext worker, bytes record, Py_ssize_t leg, bint to_caller, int listener)
