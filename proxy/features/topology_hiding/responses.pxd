cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.topology_hiding cimport Hidden, contact_here, parameter_in
from proxy.features.topology_hiding.b2bua_tags cimport names_meant, names_shown
from proxy.features.topology_hiding.call_ids cimport call_id_shown
from proxy.core.signing.encryption cimport opened
from proxy.features.topology_hiding.external_headers cimport contacts_shown, lines_of, rewritten
from proxy.core.signing.signer cimport Signer
from proxy.sip.grammar cimport cut, holds
from proxy.sip.headers cimport Via, parse_via, split_commas
from proxy.sip.message cimport Message, parse

cdef int CONTACT, RECORD_ROUTE, VIA, VIA_TEXTS

@cython.locals(at="int *", value=bytes, texts=list)
cdef list secrets(object worker, Message response)
@cython.locals(found=list, kind=bytes, ways=bytes, below=bytes, hidden=Hidden, top=int,
               changes=dict, lines=bytes)
cpdef Message revealed(object worker, Message response)
@cython.locals(found=list, kind=bytes, hidden=Hidden, message=Message, routes=list,
               changes=dict, lines=bytes, side=bytes)
cpdef bytes concealed(object worker, Message response, bytes datagram, Dialog dialog=*)
@cython.locals(below=Via)
cpdef Dialog dialog_of(object worker, Message response, Hidden hidden, bint is_new)
@cython.locals(start=Py_ssize_t, end=Py_ssize_t, above=list, ours=bytes, to_callee=bytes)
cdef Hidden with_callee(Hidden hidden, list routes)
@cython.locals(shown=bytes, call_id=bytes)
cdef keep(Signer signer, Message response, Hidden hidden, Dialog dialog)
