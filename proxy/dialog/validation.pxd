cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.sip.headers cimport parse_name_addr, split_commas
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri


cpdef tuple remote_target_and_route_set(Dialog dialog)
cdef bytes _route_uri(bytes route)
@cython.locals(first=Uri, second=Uri)
cpdef bint is_same_user_host_and_port(bytes first_uri, bytes second_uri) except *
