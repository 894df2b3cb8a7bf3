cimport cython

from proxy.dialog.topology_hiding cimport Hidden, contact_here
from proxy.core.signing.encryption cimport sealed
from proxy.core.signing.signer cimport Signer
from proxy.sip.draft cimport Draft
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message

cdef int CONTACT
cdef Draft _draft

@cython.locals(info=bytes)
cpdef bytes contact_shown(Signer signer, Hidden hidden, bytes side, bytes contact)
@cython.locals(changes=dict, contact=bytes)
cpdef dict contacts_shown(Signer signer, Hidden hidden, bytes side, Message message)
@cython.locals(data=bytes, draft=Draft, at=int, index=int, changed=bytes)
cpdef bytes rewritten(Message message, dict changes, bytes lines=*)
@cython.locals(index=int, found=list)
cpdef list lines_of(Message message, int header)
