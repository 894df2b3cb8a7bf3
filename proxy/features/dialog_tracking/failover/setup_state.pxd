cimport cython

from proxy.core.branch cimport Branch
from proxy.core.fork cimport Fork
from proxy.core.reject_reasons cimport gateway_cdr_fields
from proxy.core.forwarding cimport ForwardingState
from proxy.core.request cimport ServerRequest
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.encoding.setup_blocks cimport read_strings, split_blocks
from proxy.features.dialog_tracking.call_setup.invoice_numbers cimport encode_invoice_numbers
from proxy.registrar.lookup cimport Target, target_for
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
from proxy.sip.address cimport Address
from proxy.sip.bytes_builder cimport put_bytes
from proxy.transaction.layer cimport Transaction

cdef bytes SETUP_STATE_FIELD, FAILURE_RESPONSE_FIELD, EMPTY_BYTES
cdef Py_ssize_t _MAX_SETUP_STATE_BYTES, CALL_HEADER_BYTES
cdef Py_ssize_t BRANCH_HEADER_BYTES, _MAX_FINAL_RESPONSE_BYTES
cdef int LISTENER_ID_FOR_OWN_REQUESTS
cdef bytearray _encode_buffer

@cython.locals(request=ServerRequest, encoded=bytes, last_branch=Branch, branch=Branch)
cpdef store_pending_invite_state(Dialog dialog, Fork fork, unsigned int worker_pid)
@cython.locals(branch=Branch)
cdef _store_remote_phones(Dialog dialog, Fork fork)
cpdef remove_pending_invite_on_next_write(Dialog dialog)
@cython.locals(server=Transaction, p="unsigned char *", offset=Py_ssize_t, text=bytes, branch=Branch)
cpdef end_dialog_with_final_response(Dialog dialog, Fork fork)
cpdef restore_target_uri_and_path(Target target, Target stored_target)
@cython.locals(
    p="unsigned char *", offset=Py_ssize_t, call_party=Py_ssize_t, branch=Branch, text=bytes
)
cdef bytes _encode_setup_state(ServerRequest request, Fork fork, unsigned int pid)
@cython.locals(target=Target, destination=Address, offset=Py_ssize_t, fits=bint)
cdef Py_ssize_t _put_branch(
    unsigned char *buffer, Py_ssize_t start, Branch branch, bytes gateway) except -1
cdef bint _needs_cancel(Branch branch) except -1
@cython.locals(size=Py_ssize_t)
cdef Py_ssize_t _put_string(unsigned char *buffer, Py_ssize_t offset, bytes text) except -1
@cython.locals(tried=tuple)
cdef bytes _gateway_name(ForwardingState forwarding_state, Target target)
@cython.locals(target=Target)
cdef Target _target_from_stored_strings(list strings, unsigned int methods)
