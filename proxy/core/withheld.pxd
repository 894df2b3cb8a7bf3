cimport cython
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.privacy cimport asks_for_identity_privacy
from proxy.sip.headers cimport NameAddr, parse_name_addr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int FROM

@cython.locals(index=int, new_from=bytes)
cpdef bint is_withheld(Message message, HeaderChanges changes) except -1
@cython.locals(uri=Uri, user=bytes)
cpdef bint is_withheld_address(NameAddr sender) except -1
@cython.locals(p="const unsigned char *", offset=int, first=int, second=int)
cdef bint _may_withhold(bytes data, int start, int end) except -1
