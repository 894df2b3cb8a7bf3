cimport cython

from proxy.registrar.binding cimport Binding

cdef int TOMBSTONE_FLAG, EXPIRY_TIME_OF_TOMBSTONES
cdef Py_ssize_t _MAX_TOMBSTONES_PER_AOR

cpdef bytes binding_key(Binding binding)
@cython.locals(tombstone=Binding)
cpdef Binding make_binding_tombstone(Binding binding, unsigned int now, unsigned int node)
cpdef list make_bindings_for_wildcard_contact()
cpdef bint is_wildcard_tombstone(Binding binding) except -1
@cython.locals(binding=Binding)
cpdef list make_binding_tombstones(list bindings, unsigned int now, unsigned int node)
@cython.locals(
    binding=Binding, old=Binding, item=Binding, names=set, tombstone_by_key=dict, name=bytes,
    tombstones=list, wildcard=Binding, wildcard_version="unsigned long long",
)
cpdef list combine_bindings_and_tombstones(
    list live_bindings, list previous_entries, list new_tombstones, unsigned long long version
)
