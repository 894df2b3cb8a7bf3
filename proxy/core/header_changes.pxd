cimport cython
from proxy.core.local_names cimport ServerIdentity
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef frozenset PROTECTED_HEADERS
cdef int CONTACT
cdef Py_ssize_t DIALOG_CONTACT_BYTES

@cython.final
cdef class HeaderChanges:
    cdef readonly Message message
    cdef readonly list lines
    cdef readonly tuple edits
    cpdef bytes added_lines(self)
    @cython.locals(line=bytes)
    cpdef add(self, bytes name, bytes value)
    @cython.locals(kept=list, gone=set, removed=int)
    cpdef int remove(self, bytes name) except -1
    @cython.locals(found=list)
    cpdef replace(self, bytes name, bytes value)
    cpdef set_line_value(self, int index, bytes value)
    @cython.locals(made=HeaderChanges)
    cpdef HeaderChanges copy_without(self, tuple names)

    @cython.locals(first=int, index=int, value=bytes, line=bytes, name=bytes)
    cpdef bytes changed_value(self, int header)

@cython.locals(value=bytes, uri=bytes, ours=bint)
cpdef bytes contact_set_by_policy(HeaderChanges changes, ServerIdentity identity)
cpdef _check_name(bytes name)
cpdef validate_header_value(bytes value)
