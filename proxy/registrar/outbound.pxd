cimport cython
from proxy.sip.grammar cimport equals_ignore_case
from proxy.sip.headers cimport parse_contacts
from proxy.sip.message cimport Message

cdef int CONTACT, PATH, REQUIRE, SUPPORTED

cpdef bytes build_require_outbound_header(Message request, bint accepts_path)
@cython.locals(data=bytes, index=int, start=int)
cdef bint _has_outbound_option_tag(Message request, int header) except -1
