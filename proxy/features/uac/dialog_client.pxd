from proxy.core.client_request cimport UacRequest
from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.leg_route cimport LegRoute, route_to_party
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.legs.local_requests cimport build_in_dialog_request
from proxy.dialog.tracker cimport DialogTracker
from proxy.dialog.view cimport Party
from proxy.features.topology_hiding.b2bua_tags cimport header_changes_for_cseq_shift, unmask_tags_in_response
from proxy.features.topology_hiding.external_headers cimport rewrite_message
from proxy.sip.message cimport Message, parse
from proxy.transaction.layer cimport Transaction

cdef class DialogRequest:
    cdef public Party recipient
    cdef public str method
    cdef public object cseq, attempt, content, on_status, on_response, on_undeliverable, on_no_response, digest_client
    cdef public object next_cseq, on_accepted

cdef class _RoutedRequest:
    cdef Party recipient
    cdef LegRoute route
    cdef str method
    cdef object cseq, content

cdef class DialogClient:
    cdef readonly WorkerContext worker
    cdef readonly DialogTracker tracker
    cpdef Dialog load_owned_dialog(self, bytes key)
    cpdef Party load_owned_party(self, object reference)
    cpdef bint send(self, DialogRequest request) except -1

cdef class _DialogTransactionUser(UacRequest):
    cdef DialogClient sender
    cdef DialogRequest request
    cdef bint is_overdue
    cpdef on_response_overdue(self, Transaction client_transaction, double now)
    cpdef on_transaction_timeout(self, Transaction transaction, double now)
    cpdef on_response_received(self, Transaction client, Message response, double now)

cpdef bytes via_branch_hash_input(Party party, str method, object cseq)
