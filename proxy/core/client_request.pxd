from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.leg_route cimport LegRoute
from proxy.core.next_hop.locate cimport copy_uri_with_default_transport, next_hop
from proxy.sip.address cimport Address, parse_hostport_with_uri_params
from proxy.sip.message cimport Message, parse
from proxy.sip.patching cimport build_cancel
from proxy.sip.uri cimport parse_uri
from proxy.transaction.layer cimport Transaction, TransactionUser

cdef int CLIENT_TRANSACTIONS_CREATED

cdef class UacRequest(TransactionUser):
    cdef public WorkerContext worker
    cdef public str method
    cdef public bytes via_branch, advertised_name, ack_datagram
    cdef public object request_builder, final_status_callback, is_destination_allowed, on_undeliverable
    cdef public Py_ssize_t preferred_listener, address_index
    cdef public tuple addresses
    cdef public Transaction client_transaction
    cdef public bint is_finished, _tries_all_addresses
    cpdef send_on_leg(self, LegRoute route)
    cpdef _send(self, Address address)
    cpdef bytes _build_via_line(self, int listener, bytes branch_suffix)
    cpdef on_response_received(self, Transaction client, Message response, double now)
    cpdef on_transaction_timeout(self, Transaction transaction, double now)
    cpdef on_transport_error(self, Transaction transaction, double now)
    cpdef on_transaction_released(self, Transaction transaction)
    cpdef on_timer(self, int timer, double now)
    cpdef report_final_status(self, int status)
