cimport cython

from proxy.dialog.fields cimport read_optional_field_value
from proxy.dialog.record cimport read_dialog_string, read_leg_field
from proxy.shm.named_values cimport find_value_by_name
from proxy.shm.packed cimport get_u32

cdef int CALLER_ROUTES_INDEX, CALLER_SOCKET_INDEX, SOURCE_ADDRESS_INDEX, FLAGS_OFFSET, FLAG_CALLER_IS_GATEWAY
cdef int LEG_DESTINATION_INDEX, LEG_ROUTES_INDEX, LEG_SOCKET_INDEX, LEG_FLAGS_OFFSET, LEG_FLAG_GATEWAY

cpdef bint is_gateway_party(bytes record, Py_ssize_t leg, bint is_caller) except -1
cpdef bint has_gateway_party(bytes record, Py_ssize_t leg) except -1
cpdef bytes read_party_address(bytes record, Py_ssize_t leg, bint is_caller)
cpdef bytes read_party_socket(bytes record, Py_ssize_t leg, bint is_caller)
cpdef bytes read_party_routes(bytes record, Py_ssize_t leg, bint is_caller)
@cython.locals(trunks=bytes)
cpdef bytes read_party_trunk(bytes record, Py_ssize_t leg, bint is_caller)
@cython.locals(p="const unsigned char *", end=Py_ssize_t, i=Py_ssize_t)
cpdef bytes host_of(bytes address)
