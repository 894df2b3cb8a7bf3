cimport cython
from proxy.core.local_names cimport ServerIdentity
from proxy.sip.grammar cimport TOKEN_CHARS, Bytes, equals_ignore_case, find_byte, header_id_at
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef frozenset _HEADERS_POLICY_CANNOT_CHANGE
cdef int CONTACT
cdef Py_ssize_t MAX_ADDED_HEADERS_BYTES, MAX_DIALOG_CONTACT_BYTES, MAX_ADDED_HEADERS
cdef Py_ssize_t MAX_HEADER_NAME_BYTES

@cython.final
cdef class HeaderChanges:
    cdef readonly Message message
    cdef readonly list lines_to_insert
    cdef readonly tuple line_edits
    cpdef bytes added_lines(self)
    @cython.locals(line=bytes, added_line=bytes, size=Py_ssize_t)
    cpdef add(self, bytes name, bytes value)
    @cython.locals(index=Py_ssize_t)
    cpdef add_first(self, bytes name, bytes value)
    @cython.locals(remaining=list, removed=int)
    cpdef int remove(self, bytes name) except -1
    @cython.locals(indexes=list)
    cpdef replace(self, bytes name, bytes value)
    @cython.locals(other_edits=list)
    cpdef set_line_value(self, int index, bytes value)
    @cython.locals(header_changes=HeaderChanges)
    cpdef HeaderChanges copy_with_headers_removed(self, tuple header_names)

    @cython.locals(values=list, line=bytes)
    cpdef list values_after_changes(self, bytes name)
    cpdef bint has_added_header(self, int header) except -1
    @cython.locals(first_index=int, index=int, value=bytes, line=bytes)
    cpdef bytes new_header_value(self, int header_id)

@cython.locals(value=bytes, uri=bytes, is_unusable=bint)
cpdef bytes contact_uri_set_by_policy(HeaderChanges changes, ServerIdentity server_identity)
cpdef object header_name_key(bytes name)
cdef int _header_id_of_name(bytes name) except -1
cdef int _header_id_of_line(bytes line) except -1
@cython.locals(header=int, end=int)
cdef bint _line_has_header_name(bytes line, bytes name) except -1
@cython.locals(p=Bytes, end=Py_ssize_t)
cdef _validate_header_name(bytes name)
@cython.locals(p=Bytes, offset=Py_ssize_t)
cpdef validate_header_value(bytes value)
