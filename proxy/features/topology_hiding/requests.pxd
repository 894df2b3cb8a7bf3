cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.topology_hiding cimport Hidden, hidden_in, with_parameters
from proxy.dialog.record cimport leg_string, string
from proxy.features.topology_hiding.b2bua_tags cimport Party, names_meant, party_of, ways_shown
from proxy.features.topology_hiding.external_headers cimport lines_of, rewritten
from proxy.core.signing.encryption cimport opened
from proxy.core.signing.signer cimport Signer
from proxy.sip.grammar cimport holds
from proxy.sip.headers cimport split_commas
from proxy.sip.message cimport Message, parse
from proxy.sip.uri cimport Uri, parse_uri

cdef int CONTACT, LEG_CONTACT, REPLACES, ROUTE

@cython.locals(party=Party, shown=bytes, uri=Uri, ways=bytes, meant=Message, from_callee=bint)
cpdef tuple uncovered(object worker, Message request)
cdef bint is_bare(Uri uri, Hidden hidden) except -1
cdef Message as_sent(Signer signer, Message request, bytes ways)
@cython.locals(lines=bytes, within=Hidden, changes=dict, first=bytes, data=bytes)
cdef tuple restored(Signer signer, Message request, bytes side, bytes contact, Hidden hidden)
cdef tuple in_contact(object worker, Uri uri)
@cython.locals(dialog=Dialog, hidden=Hidden, is_caller=bint, payload=bytes, leg=Py_ssize_t,
               contact=bytes)
cdef tuple in_record(object worker, Message request, bytes did, bytes side)
@cython.locals(ours=bytes, behind=bytes)
cdef bytes route_to(Hidden hidden, bytes side)
