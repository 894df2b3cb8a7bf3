cimport cython

from proxy.registrar.record cimport (
    binding_count,
    offset_after_binding_strings,
    read_binding_text_field,
    offset_of_binding_string,
)
from proxy.shm.packed cimport get_u16, get_u32, get_u64, put_u16, put_u32, put_u64
from proxy.shm.named_values cimport encode_pairs, decode_pairs, validate_and_count_name_value_pairs

cdef int CSEQ_OFFSET, EXPIRES_OFFSET, FLAGS_OFFSET, STRING_LENGTHS_OFFSET, ALLOWED_METHODS_OFFSET
cdef int MODIFIED_TIME_OFFSET, ORIGIN_NODE_OFFSET, Q_VALUE_OFFSET
cdef int REG_ID_OFFSET, IS_UNRESPONSIVE_OFFSET, STRINGS_START_OFFSET, BINDING_VERSION_OFFSET
cdef int BINDING_HEADER_BYTES
cdef int FORMAT_VERSION, HEADER_BYTES
cdef int CALL_ID_STRING_INDEX, CONTACT_STRING_INDEX, SIP_INSTANCE_STRING_INDEX, PATH_STRING_INDEX
cdef int RECEIVED_ADDRESS_STRING_INDEX
cdef int SOCKET_STRING_INDEX
cdef int BINDING_STRING_COUNT, SHARING_TAG_STRING_INDEX, USER_AGENT_STRING_INDEX
cdef unsigned int NO_Q_VALUE
cdef unsigned long long MAX_BINDING_VERSION

cdef int _MAX_BINDINGS_PER_RECORD, _MAX_STRING_BYTES


@cython.final
cdef class LocationErrorCounts:
    cdef public unsigned long long corrupt_records
    cdef public unsigned long long commit_conflicts
    cdef public unsigned long long table_full_errors
    cdef public unsigned long long lock_timeouts


@cython.final
cdef class Binding:
    cdef public bytes contact, call_id, received, path, socket, instance, user_agent, sharing_tag
    cdef public unsigned long long replication_version
    cdef public unsigned int cseq, expires_at, modified_at, allowed_methods_mask, reg_id
    cdef public unsigned short flags, origin_node
    cdef public int q
    cdef public bint is_unresponsive
    cdef public dict optional_fields

    cpdef bint is_live(self, unsigned int now)


@cython.locals(count=Py_ssize_t, index=Py_ssize_t)
cpdef list decode_bindings(bytes payload)
@cython.locals(p="const unsigned char *", binding=Binding, q="unsigned int", start=Py_ssize_t,
               end=Py_ssize_t)
cdef Binding _decode_binding(bytes payload, Py_ssize_t offset)
@cython.locals(head=bytearray, pieces=list, size=Py_ssize_t, offset=Py_ssize_t, count=Py_ssize_t,
               binding=Binding)
cpdef bytes encode_bindings(list bindings)
@cython.locals(p="unsigned char *", field=Py_ssize_t, length=Py_ssize_t, text=bytes,
               extensions=bytes)
cdef Py_ssize_t _encode_binding(
    bytearray header, list string_parts, Py_ssize_t offset, Py_ssize_t record_size, Binding binding
) except -1
