cimport cython
from proxy.sip.headers cimport parse_contacts, split_commas
from proxy.sip.message cimport Message

cdef int CONTACT, PATH, REQUIRE, SUPPORTED

cpdef bytes build_require_outbound_header(Message request, bint accepts_path)
@cython.locals(line=bytes, options=bytes)
cdef bint _has_outbound_option_tag(Message request, int header) except -1
