cimport cython

from proxy.shm.packed cimport immutable_copy, get_u16, get_u32, put_u16, put_u32, zeroed_buffer
from proxy.sip.bytes_builder cimport put_bytes
from proxy.sip.grammar cimport slice_equals

cdef int LEG_COUNT_OFFSET, RECORD_LENGTH_OFFSET, STRING_LENGTHS_OFFSET, OPTIONAL_FIELDS_INDEX
cdef int RECORD_HEADER_BYTES, LEG_STRINGS_OFFSET, LEG_HEADER_BYTES
cdef int PROFILE_COUNT_OFFSET, PROFILES_INDEX
cdef Py_ssize_t _NAME_VALUE_HEADER_BYTES, _MAX_FIELD_NAME_BYTES, _MAX_NAME_VALUE_LIST_BYTES
cdef bytes EMPTY_BYTES

@cython.locals(p="const unsigned char *", start=Py_ssize_t, end=Py_ssize_t, offset=Py_ssize_t)
cpdef bytes read_optional_field_value(bytes encoded_dialog, bytes name)
@cython.locals(draft=bytearray)
cpdef bytes copy_with_optional_field(bytes encoded_dialog, bytes name, bytes value)
@cython.locals(start=Py_ssize_t, end=Py_ssize_t, offset=Py_ssize_t, old_end=Py_ssize_t,
               old_value_at=Py_ssize_t)
cpdef bytearray mutable_copy_with_optional_field(
    const unsigned char *record, Py_ssize_t record_size, bytes name, bytes value
)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, end=Py_ssize_t, next_offset=Py_ssize_t)
cpdef bint is_in_dialog_profile(bytes encoded_dialog, bytes name, bytes value) except -1
@cython.locals(end=Py_ssize_t, draft=bytearray)
cpdef bytearray copy_dialog_with_profile_added(
    bytes encoded_dialog, bytes profile_name, bytes profile_value
)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, end=Py_ssize_t, next_offset=Py_ssize_t,
               value_at=Py_ssize_t, key=bytearray, keys=list)
cpdef list list_profile_keys(bytes encoded_dialog)
@cython.locals(q="unsigned char *", draft=bytearray, new_end=Py_ssize_t, growth=Py_ssize_t,
               length=Py_ssize_t, leg=Py_ssize_t)
cdef bytearray _splice_name_value_pair(
    const unsigned char *record, Py_ssize_t size, int string_index, Py_ssize_t offset,
    Py_ssize_t old_end,
    bytes name, bytes value
)
@cython.locals(start=Py_ssize_t, i=int)
cdef Py_ssize_t _dialog_string_offset(const unsigned char *record, int string_index) noexcept
@cython.locals(next_offset=Py_ssize_t)
cdef Py_ssize_t find_name_value_pair(
    const unsigned char *record, Py_ssize_t offset, Py_ssize_t end, bytes name
) except -1
@cython.locals(value_at=Py_ssize_t, pair_end=Py_ssize_t)
cdef Py_ssize_t _name_value_pair_end(
    const unsigned char *record, Py_ssize_t offset, Py_ssize_t end
) except -1
@cython.locals(end=Py_ssize_t)
cdef Py_ssize_t _extension_list_end(
    const unsigned char *record, Py_ssize_t size, Py_ssize_t start
) noexcept
