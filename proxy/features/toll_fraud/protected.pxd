cimport cython
from proxy.core.local_names cimport ServerIdentity
from proxy.sip.address cimport Address


@cython.final
cdef class ProtectedAddresses:
    cdef readonly object table
    cdef public object gateways
    cdef readonly frozenset peers
    cdef list _entries
    cdef long long _revision
    cdef dict _groups
    @cython.locals(host=bytes)
    cpdef bint contains(self, ServerIdentity identity, Address address) except -1
    cpdef int address_group_id(self, bytes host) except -2
    cpdef bint is_trusted_source(self, Address source) except -1


cpdef bytes canonical_address_host(Address address)
