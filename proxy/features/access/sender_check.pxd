cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.registry cimport FeatureRegistry
from proxy.features.auth.sender cimport needs_authentication
from proxy.features.toll_fraud.protected cimport GatewayAndTrustedAddresses
from proxy.registrar.lookup cimport Target
from proxy.sip.address cimport Address
from proxy.sip.uri cimport parse_uri

@cython.locals(features=FeatureRegistry)
cpdef bint may_save(ProxyRequest request) except -1
@cython.locals(forwarding=ForwardingState, features=FeatureRegistry, is_for_phones=bint)
cpdef bint may_relay(ProxyRequest request, list targets, object gateways) except -1
@cython.locals(target=Target)
cpdef bint are_phones(list targets) except -1
@cython.locals(trusted=GatewayAndTrustedAddresses, source=Address)
cpdef bint is_trusted_sender(ForwardingState forwarding) except -1
cdef bint _poses_as_user(ProxyRequest request) except -1
@cython.locals(target=Target)
cdef bint _are_open_to_anyone(ForwardingState forwarding, list targets) except -1
cdef bint _is_named_service(ForwardingState forwarding, bytes target_uri) except -1
cdef bint _require_authentication(ProxyRequest request) except -1
@cython.locals(forwarding=ForwardingState)
cdef _undo_policy_changes(ProxyRequest request)
