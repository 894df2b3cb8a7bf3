cimport cython

from proxy.shm.table cimport SharedHashTable
from proxy.registrar.binding cimport LocationErrorCounts
from proxy.shm.named_values cimport validate_and_count_name_value_pairs
from proxy.shm.packed cimport get_u16, get_u32, get_u64
from proxy.registrar.record cimport (
    binding_count,
    offset_after_binding_strings,
    is_binding_live,
    read_binding_text_field,
    offset_of_binding_string,
)

cdef int FLAGS_OFFSET, ALLOWED_METHODS_OFFSET, ORIGIN_NODE_OFFSET, Q_VALUE_OFFSET, REG_ID_OFFSET
cdef int IS_UNRESPONSIVE_OFFSET, BINDING_VERSION_OFFSET
cdef int BINDING_HEADER_BYTES, CONTACT_STRING_INDEX, HEADER_BYTES, SIP_INSTANCE_STRING_INDEX
cdef int PATH_STRING_INDEX
cdef int RECEIVED_ADDRESS_STRING_INDEX
cdef int SOCKET_STRING_INDEX, BINDING_STRING_COUNT
cdef int TARGET_FROM_REGISTRATION_FLAG, _MIN_BYTES_OF_REGISTER_SOURCE_FIELD
cdef unsigned int NO_Q_VALUE

cdef bytes PUSH_CONTACT_URI_SUFFIX
cdef int DEFAULT_Q, _UNRESPONSIVE_CONTACT_Q_VALUE
cdef dict METHOD_BITS
cdef unsigned int OTHER_METHOD_BIT


@cython.final
cdef class Target:
    cdef readonly bytes uri, received, path, our_name
    cdef public bytes next_hop, socket, headers
    cdef public tuple removed_headers
    cdef readonly int q
    cdef readonly unsigned int methods
    cdef readonly unsigned short flags
    cdef readonly bytes instance_id
    cdef readonly unsigned long long version
    cdef readonly unsigned short origin
    cdef readonly double response_timeout_s
    cdef readonly Target fallback_outbound_flow, remote_binding
    cdef public object push_notification_data, forward
    cdef readonly bytes aor, source_hosts_of_register
    cdef public int uri_source_flags
    cdef readonly bint is_fixed_contact


@cython.locals(payload=bytes, targets=list, count=Py_ssize_t, _=Py_ssize_t, offset=Py_ssize_t,
               flows=int, method_bit="unsigned int", methods="unsigned int", target=Target,
               q="unsigned int")
cpdef list lookup(
    SharedHashTable table, bytes aor_key, str method, unsigned int now,
    LocationErrorCounts error_counts=*,
)
@cython.locals(by_instance=dict, superseded=list, target=Target, newer=Target)
cdef list _one_flow_per_phone(list targets)
@cython.locals(target=Target, q="unsigned int")
cdef Target _target_from_binding(bytes payload, Py_ssize_t offset, unsigned int methods)
@cython.locals(start=Py_ssize_t, end=Py_ssize_t)
cpdef bytes read_source_hosts_of_binding(bytes location_record, Py_ssize_t binding_offset)
@cython.locals(p="const unsigned char *")
cpdef bint is_sips(bytes uri) except -1
cpdef bint has_tls_transport(bytes address) except -1
cpdef bint has_live_binding(SharedHashTable table, bytes aor_key, unsigned int now) except -1
@cython.locals(target=Target)
cpdef Target target_for(bytes uri, bytes next_hop=*, bytes socket=*)
@cython.locals(target=Target)
cpdef Target target_for_fixed_contact(bytes uri, bytes aor, double response_timeout_s)
cpdef link_spare_contact(Target target, Target spare)
