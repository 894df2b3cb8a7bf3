cimport cython
from proxy.core.privacy cimport claimed_caller_uri, is_anonymous_uri
from proxy.core.request cimport ServerRequest
from proxy.core.user cimport User
from proxy.features.auth.authentication cimport Authentication
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri

cdef int DIVERSION, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID

cdef bint _is_own_or_anonymous(ServerRequest request, Authentication auth, User user, Uri uri) except -1
@cython.locals(message=Message, received=Uri, has_further_identity=bint)
cpdef bint claims_only_own_address(ServerRequest request, Authentication auth, User user, Uri uri) except -1
