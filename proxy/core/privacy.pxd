cimport cython

from proxy.core.header_changes cimport HeaderChanges
from proxy.sip.credentials cimport Credentials, parse_credentials
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri

cdef int P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, PRIVACY, PROXY_AUTHORIZATION
cdef int FROM, IDENTITY, REMOTE_PARTY_ID
cdef tuple _IDENTITY_HIDING_PRIVACY_VALUES, _ANONYMOUS_USERS

cpdef bint has_privacy_header(Message message) except *
cpdef bint may_need_identity_edits(Message response) except *
@cython.locals(is_added=bint)
cpdef bint asks_for_identity_privacy(Message message, HeaderChanges changes) except *
@cython.locals(new_from=bytes)
cpdef bint has_passport_of_anonymous_caller(Message message, HeaderChanges changes) except *
@cython.locals(user=bytes, is_number=bint)
cpdef bint is_anonymous_uri(Uri uri) except *
@cython.locals(uri=Uri, value=bytes, claimed_uri=bytes)
cpdef Uri claimed_caller_uri(Message message)
@cython.locals(credentials=Credentials)
cpdef bytes proxy_authorization_realm(Message message)
