cimport cython

from proxy.dialog.billing.account cimport read_caller_account
from proxy.dialog.encoding.fields cimport copy_with_optional_field, read_optional_field_value
from proxy.dialog.encoding.header cimport count_legs, leg_offset_at, read_state
from proxy.dialog.encoding.record cimport (
    copy_with_added_leg, find_leg_offset, format_dialog_id, read_dialog_string, read_leg_field, replace_dialog_field,
    replace_leg_field, read_dialog_id,
)
from proxy.dialog.legs.nat cimport host_of
from proxy.shm.named_values cimport decode_pairs, encode_pairs, find_value_by_name
from proxy.shm.packed cimport get_u16, get_u32, get_u64, immutable_copy, mutable_copy
from proxy.sip.grammar cimport find_byte, slice_bytes

cdef int FLAGS_OFFSET, LEG_FLAGS_OFFSET, LEG_TAG_INDEX, VARIABLES_INDEX, FROM_URI_INDEX, TO_URI_INDEX, _DELETED
cdef int FLAG_CALLER_IS_GATEWAY, FLAG_HAS_BRIDGE_STATE, LEG_FLAG_GATEWAY

cdef class DialogView:
    cdef public bytes key, encoded_record, did
    cdef bint is_writable
    cdef unsigned int reload_count
    cpdef replace_record(self, bytes payload)
    cpdef bint has_flag(self, unsigned int flags) except -1
    cpdef bint has_bridge_state(self) except -1
    cpdef bytes get_optional_field(self, bytes name)
    cpdef bint put_optional_field(self, bytes name, bytes value) except -1
    cpdef bytes get_entry(self, bytes field, bytes name)
    cpdef Party find_party(self, bytes callee_tag, bint is_caller=*)
    @cython.locals(p="const unsigned char *")
    cdef bint has_gateway_at(self, Py_ssize_t leg, bint is_caller) noexcept
    @cython.locals(party=Party)
    cdef Party party_at(self, Py_ssize_t leg, bint is_caller)

@cython.final
cdef class Party:
    cdef readonly DialogView dialog
    cdef readonly bint is_caller
    cdef Py_ssize_t _leg
    cdef bytes _located_in
    cdef unsigned int _reload_count
    cdef Py_ssize_t leg_offset(self) except -2
    cdef _find_leg_again(self)
    cpdef bint is_gateway(self) except -1
    cpdef stored_trunk(self)

@cython.final
cdef class _Number:
    cdef int size, offset, caller_offset
    @cython.locals(leg=Py_ssize_t, party=Party)
    cdef Py_ssize_t _locate(self, object view) except -2

cdef class _Text:
    cdef int index, callee_index

cdef class _Optional:
    cdef bytes name

cdef DialogView _call_of(object view)
@cython.locals(party=Party)
cdef Py_ssize_t _own_leg_of(object view) except -2
@cython.locals(start=Py_ssize_t, end=Py_ssize_t)
cdef bytes _key_part(bytes key, int index)
cdef bytes _read_text(bytes record, Py_ssize_t leg, int index, int callee_index)
cdef unsigned long long _read_number(const unsigned char *p, Py_ssize_t offset, int size) noexcept
@cython.locals(index=Py_ssize_t)
cdef _write_number(DialogView call, Py_ssize_t offset, int size, unsigned long long value)
