cimport cython
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.privacy cimport asks_for_identity_privacy
from proxy.sip.grammar cimport find_byte
from proxy.sip.headers cimport NameAddr, parse_name_addr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int FROM

@cython.locals(start=int, uri_end=int, new_from=bytes)
cpdef bint is_withheld(Message message, HeaderChanges changes) except -1
@cython.locals(uri=Uri, user=bytes)
cpdef bint is_withheld_address(NameAddr sender) except -1
cdef bint _may_withhold(bytes data, Py_ssize_t start, Py_ssize_t end) except -1
@cython.locals(offset=Py_ssize_t)
cdef bint _has_pair(bytes data, Py_ssize_t start, Py_ssize_t end, int first, int second) except -1
