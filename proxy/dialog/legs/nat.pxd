cimport cython

from proxy.sip.address cimport Address
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, uri_has_host, parse_uri

cdef int CONTACT, RECORD_ROUTE, SIP_PORT
cdef tuple _PRIVATE_IPV6_PREFIXES

@cython.locals(private_uri=Uri)
cpdef bytes nat_address_for_contact(bytes contact, bytes known_private_uri, Address source)
@cython.locals(uri=Uri, port=int, is_source_host=bint, is_behind_nat=bint)
cdef bytes _choose_nat_address(bytes contact, bytes private_host, int private_port, Address source)
@cython.locals(value=bytes, port=int)
cpdef bytes caller_nat_address(Message request, Address source)
@cython.locals(port=int, host=bytes, is_via_wrong=bint)
cpdef bytes sender_nat_address(bytes contact, Message request, Address source)
@cython.locals(first_octet=bytes, rest=bytes, second_octet=bytes)
cpdef bint is_private_address(bytes host) except -1
@cython.locals(p="const unsigned char *", end=Py_ssize_t, i=Py_ssize_t)
cpdef bytes host_of(bytes address)
