cimport cython
from proxy.sip.address cimport Address
from proxy.sip.headers cimport Via, parse_via
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

@cython.locals(hosts=list, via=Via)
cpdef bytes hosts_passed(Message request, Address source)
@cython.locals(uri=Uri)
cpdef bint leads_to_source(bytes contact, bytes received, bytes path, Address source) except -1
