cimport cython

from proxy.dialog.fields cimport read_optional_field_value
from proxy.dialog.legs cimport read_party_routes
from proxy.dialog.record cimport read_dialog_string, read_leg_field
from proxy.shm.packed cimport get_u32, get_u64, put_u32
from proxy.sip.bytes_builder cimport BytesBuilder

cdef int ANSWERED_MS_OFFSET, FLAGS_OFFSET, NEXT_TIMER_CHECK_AT_S_OFFSET, STATE_OFFSET, TIMEOUT_AT_S_OFFSET
cdef int CALLER_CONTACT_INDEX, CALLER_NAT_ADDRESS_INDEX, FROM_URI_INDEX, TO_URI_INDEX
cdef int REWRITTEN_FROM_URI_INDEX, REWRITTEN_TO_URI_INDEX, FLAG_OPTIONS_PING_CALLEE, FLAG_OPTIONS_PING_CALLER
cdef int LEG_CALLEE_CSEQ_AT_OWN_REQUEST_OFFSET, LEG_CALLEE_CSEQ_OFFSET, LEG_OWN_CSEQ_TO_CALLEE_OFFSET
cdef int LEG_CALLER_CSEQ_AT_OWN_REQUEST_OFFSET, LEG_CALLER_CSEQ_OFFSET, LEG_OWN_CSEQ_TO_CALLER_OFFSET
cdef int LEG_PRIOR_CSEQ_DELTA_TO_CALLEE_OFFSET, LEG_PRIOR_CSEQ_DELTA_TO_CALLER_OFFSET
cdef int LEG_CONTACT_INDEX, LEG_NAT_ADDRESS_INDEX, LEG_TAG_INDEX, LEG_STATE_OFFSET
cdef int LEG_COUNT_OFFSET, LEG_HEADER_BYTES, RECORD_HEADER_BYTES, _AWAITING_ACK, _CONFIRMED, _UNUSUAL_FLAGS
cdef tuple _UNUSUAL_FIELDS
cdef BytesBuilder _builder

@cython.locals(p="const unsigned char *", answered_at="long long", last_due_at="long long", found=Py_ssize_t,
               index=Py_ssize_t, leg=Py_ssize_t)
cpdef Py_ssize_t find_leg_to_ping(bytes record, long long now, long long interval_s) except -2
@cython.locals(answered_at="long long")
cdef Py_ssize_t _last_round_at(bytes record, long long now, long long interval_s) except? -1
cpdef bint is_pinged(bytes record, bint is_caller) except -1
@cython.locals(draft=bytearray)
cpdef bytearray copy_with_next_round(bytes record, long long now, long long interval_s)
@cython.locals(received_at=Py_ssize_t, own_at=Py_ssize_t, base_at=Py_ssize_t, shift_at=Py_ssize_t)
cpdef Py_ssize_t allocate_ping_cseq(bytearray draft, Py_ssize_t leg, bint to_caller) except -1
cpdef bytes read_party_contact(bytes record, Py_ssize_t leg, bint is_caller)
cpdef bytes read_party_nat_address(bytes record, Py_ssize_t leg, bint is_caller)
@cython.locals(key_parts=list)
cpdef bytes build_ping(bytes key, bytes record, Py_ssize_t leg, bint to_caller, Py_ssize_t cseq, bytes via)
cdef _add(bytes prefix, bytes value)
cdef _add_name_addr(bytes prefix, bytes uri, bytes tag)
