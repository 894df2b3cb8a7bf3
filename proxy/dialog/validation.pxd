cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.record cimport read_leg_field, read_dialog_string
from proxy.shm.packed cimport get_u32
from proxy.sip.headers cimport parse_name_addr, split_commas
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int CALLER_CONTACT_INDEX, LEG_CALLER_CSEQ_OFFSET, LEG_CONTACT_INDEX, LEG_CALLEE_CSEQ_OFFSET
cdef int LEG_ROUTES_INDEX, CALLER_ROUTES_INDEX

cpdef bytes contact_of_request_recipient(Dialog dialog)
cpdef tuple remote_target_and_route_set(Dialog dialog)
cdef bytes _route_uri(bytes route)
@cython.locals(first=Uri, second=Uri)
cpdef bint is_same_user_host_and_port(bytes first_uri, bytes second_uri) except *
