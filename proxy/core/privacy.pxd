cimport cython

from proxy.core.header_changes cimport HeaderChanges
from proxy.sip.credentials cimport Credentials, parse_credentials
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, PRIVACY, PROXY_AUTHORIZATION
cdef int REMOTE_PARTY_ID
cdef tuple WISHES, NOBODY

cpdef bint may_withhold(Message message) except *
cpdef bint withholds_identity(Message message, HeaderChanges changes) except *
cpdef bint is_nobody(Uri uri) except *
@cython.locals(uri=Uri, value=bytes, said=bytes)
cpdef Uri caller_of(Message message)
@cython.locals(given=Credentials)
cpdef bytes realm_shown(Message message)
