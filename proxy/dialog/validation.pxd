cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.record cimport read_leg_string, read_dialog_string
from proxy.shm.packed cimport get_u32
from proxy.sip.headers cimport parse_name_addr, split_commas
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int CALLER_CONTACT_INDEX, LEG_CALLER_CSEQ_OFFSET, LEG_CONTACT_INDEX, LEG_CALLEE_CSEQ_OFFSET
cdef int LEG_ROUTES_INDEX, CALLER_ROUTES_INDEX

cpdef bytes recipient_contact(Dialog dialog)
cpdef tuple recipient_target_and_routes(Dialog dialog)
cdef bytes _route_uri(bytes route)
@cython.locals(first=Uri, second=Uri)
cpdef bint is_same_user_and_host(bytes first_uri, bytes second_uri) except *
