cimport cython

from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport slice_equals

cdef int CSEQ_OFFSET, EXPIRES_OFFSET, FLAGS_OFFSET, STRING_LENGTHS_OFFSET, ALLOWED_METHODS_OFFSET
cdef int MODIFIED_TIME_OFFSET, ORIGIN_NODE_OFFSET, Q_VALUE_OFFSET
cdef int REG_ID_OFFSET, IS_UNRESPONSIVE_OFFSET, STRINGS_START_OFFSET, BINDING_VERSION_OFFSET
cdef int BINDING_HEADER_BYTES
cdef int CONTACT_STRING_INDEX, FORMAT_VERSION
cdef int HEADER_BYTES, SIP_INSTANCE_STRING_INDEX, BINDING_STRING_COUNT
cdef unsigned int NEVER_EXPIRES, NO_Q_VALUE, COUNT_INCREMENT_PER_UNREGISTERED_AOR, TOMBSTONE_FLAG
cdef unsigned int MIN_TOMBSTONE_AGE_S
cdef unsigned long long MAX_BINDING_VERSION
cdef BytesBuilder _record_buffer

cpdef Py_ssize_t binding_count(bytes payload) except -2
@cython.locals(
    count=Py_ssize_t, strings_offset=Py_ssize_t, offset=Py_ssize_t, start=Py_ssize_t, end=Py_ssize_t, field=int
)
cdef Py_ssize_t binding_count_in_buffer(const unsigned char *p, Py_ssize_t size) noexcept
@cython.locals(p="const unsigned char *")
cpdef Py_ssize_t offset_after_binding_strings(bytes payload, Py_ssize_t offset) except -1
@cython.locals(start=Py_ssize_t, i=int)
cpdef Py_ssize_t offset_of_binding_string(
    const unsigned char *record, Py_ssize_t offset, int string_index
) noexcept
@cython.locals(p="const unsigned char *", start=Py_ssize_t)
cdef int _append_binding_text_field(
    BytesBuilder draft, bytes payload, Py_ssize_t offset, int string_index
) except -1
@cython.locals(p="const unsigned char *", start=Py_ssize_t)
cpdef bytes read_binding_text_field(
    const unsigned char *location_record, Py_ssize_t binding_offset, int field_index
)
@cython.locals(p="const unsigned char *", length=Py_ssize_t, start=Py_ssize_t)
cpdef bint binding_text_field_equals(
    const unsigned char *payload, Py_ssize_t offset, int string_index, bytes value
) except -1
@cython.locals(expires="unsigned int")
cpdef bint is_binding_live(
    const unsigned char *payload, Py_ssize_t offset, unsigned int now
) noexcept
@cython.locals(offset=Py_ssize_t, _=Py_ssize_t)
cpdef Py_ssize_t find_contact_offset(bytes payload, Py_ssize_t count, bytes contact) except -2
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, earliest="unsigned int",
               expires="unsigned int", removable_at="unsigned long long", _=Py_ssize_t)
cpdef unsigned int next_binding_cleanup_time(
    bytes location_record, Py_ssize_t binding_count
) except? 0
cpdef bint _is_tombstone(const unsigned char *payload, Py_ssize_t offset) noexcept
@cython.locals(p="const unsigned char *", increment="unsigned int", offset=Py_ssize_t, _=Py_ssize_t)
cpdef unsigned int count_bindings_without_tombstones(
    bytes payload, Py_ssize_t entry_count
) except? 0
@cython.locals(p="unsigned char *", draft=BytesBuilder)
cpdef bytes copy_with_refreshed_binding(
    bytes payload, Py_ssize_t offset, unsigned long long version, unsigned int expires,
    unsigned int cseq, unsigned int modified, unsigned int methods, int q, unsigned int origin,
)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t, highest="unsigned long long",
               version="unsigned long long", _=Py_ssize_t)
cpdef unsigned long long highest_replication_version(
    bytes payload, Py_ssize_t binding_count
) except? 0
@cython.locals(live=Py_ssize_t, index=Py_ssize_t)
cpdef Py_ssize_t count_live_bindings(bytes payload, Py_ssize_t count, unsigned int now) except -1
@cython.locals(draft=BytesBuilder, offset=Py_ssize_t, _=Py_ssize_t)
cpdef bytes build_contact_header_lines(bytes payload, Py_ssize_t count, unsigned int now)
@cython.locals(p="const unsigned char *", expires="unsigned int", q="unsigned int",
               reg_id="unsigned int", remaining_s="long long")
cdef int _add_contact_line(
    BytesBuilder draft, bytes payload, Py_ssize_t offset, unsigned int now
) except -1
cpdef bytes format_q(int q)
