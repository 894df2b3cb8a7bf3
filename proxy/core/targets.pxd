cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.nat cimport is_inside
from proxy.dialog.record cimport find_leg, key_of, leg_string, string
from proxy.dialog.validation cimport remote_target, same_place
from proxy.registrar.lookup cimport Target, lookup, target_for
from proxy.core.next_hop.flows cimport find_again, is_reachable, reached_now
from proxy.core.relay cimport Relay
from proxy.core.context cimport WorkerContext
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, aor_key, parse_uri, uri_with

cdef int IN_DIALOG
cdef int CONTACT, FROM_URI, LEG_CONTACT, LEG_REACHED, REACHED, REPLACES, SIP_PORT, TO_URI

@cython.locals(target=Target, dialog=Dialog)
cpdef Target target_within(Relay relay)
cdef follow_phone(Relay relay, Target target)
cdef Target phone_behind(Relay relay, Target target)
@cython.locals(uri=Uri, caller=Uri, known=Uri, key=bytes, phone=Target)
cpdef Target target_called(WorkerContext worker, Message request, bytes request_uri)
@cython.locals(dialog=Dialog, leg=Py_ssize_t, contact=bytes, reached=bytes, target=Target)
cdef Target side_replaced(WorkerContext worker, bytes replaces, bytes request_uri)
