cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.request cimport ServerRequest
from proxy.sip.address cimport Address

cdef tuple _TRANSPORT_NAMES

cdef class AddressGroups(Feature):
    cdef readonly list entries, bad_row_errors
    cdef readonly long long bad_row_count
    cdef list _networks_by_prefix_length
    cpdef bint is_in_trust_domain(self, Address address) except -1
    cpdef object find_source_entry(self, object group, Address source, str pattern)
    cpdef Py_ssize_t group_id_for_address(self, Address address) except -2
    @cython.locals(raw=bytes, offset=int, index=int, number="unsigned int")
    cpdef list entries_for_host(self, Address address)
    @cython.locals(rows=list, networks=dict, version=int, mask=int)
    cdef list _entries_for_ip_integer(self, int ip_version, object ip_integer, int address_bits)

cdef object _first_matching_entry(list entries, object group, object port, str proto, str pattern)
cdef Py_ssize_t _first_group_id_for_port(list entries, object port) except -2
@cython.locals(groups=AddressGroups)
cpdef Py_ssize_t source_group(ServerRequest request) except -2
