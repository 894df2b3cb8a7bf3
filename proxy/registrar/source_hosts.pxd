cimport cython
from proxy.sip.address cimport Address
from proxy.sip.headers cimport Via, parse_via
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

@cython.locals(hosts=list, via=Via)
cpdef bytes source_and_via_hosts(Message request, Address source)
@cython.locals(uri=Uri)
cpdef bint is_next_hop_the_register_sender(
    bytes contact, bytes received, bytes path, Address source
) except -1
