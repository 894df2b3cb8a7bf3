cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.privacy cimport has_privacy_header
from proxy.core.forwarding cimport ForwardingState
from proxy.core.targets cimport target_for_request_uri
from proxy.registrar.lookup cimport Target

@cython.locals(target=Target, feature=Feature)
cpdef Target default_target(ForwardingState forwarding, bint has_own_route)
