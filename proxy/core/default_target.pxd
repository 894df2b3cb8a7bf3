cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.privacy cimport has_privacy_header
from proxy.core.forwarding cimport ForwardingState
from proxy.core.targets cimport target_for_request_uri
from proxy.registrar.lookup cimport Target

@cython.locals(target=Target, feature=Feature)
cpdef Target find_default_target(ForwardingState forwarding_state, bint has_own_route)
