cimport cython

from proxy.core.relay cimport Relay
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.topology_hiding cimport Hidden, hidden_in
from proxy.dialog.record cimport key_of
from proxy.dialog.route_set cimport target_of
from proxy.features.topology_hiding.b2bua_tags cimport names_shown, ways_shown
from proxy.features.topology_hiding.external_headers cimport contacts_shown, lines_of, rewritten
from proxy.core.signing.encryption cimport sealed
from proxy.core.signing.signer cimport Signer
from proxy.shm.packed cimport get_u32
from proxy.sip.grammar cimport holds
from proxy.sip.message cimport Message, parse

cdef int AT_FLAGS, AT_LEGS, HEAD, JOINT, RECORD_ROUTE, VIA

@cython.locals(hidden=Hidden, there=Hidden, message=Message, came=Message, dialog=Dialog,
               signer=Signer, from_caller=bint, to_callee=bint, side=bytes, kind=bytes, vias=list,
               changes=dict, below=bytes, asker=bytes, asked=bytes, secret=bytes, lines=bytes,
               texts=list, back=bytes)
cpdef bytes build_hidden(Relay relay, object target, bytes branch, int listener, int breadth)
cdef Hidden hidden_there(Dialog dialog, Hidden hidden)
@cython.locals(routes=list, flags=bytes, own=int, ours=bytes, to_caller=bytes, cseq="long long")
cdef Hidden hidden_by(Message request, Hidden hidden, Relay relay)
