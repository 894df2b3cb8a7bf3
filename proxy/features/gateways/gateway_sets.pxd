cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.forwarding cimport ForwardingState
from proxy.core.hooks cimport Feature
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.gateways.affinity cimport GatewayAuthChallengeTracker
from proxy.gateways.selection cimport GatewaySelector
from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.gateways.sources cimport GatewaysBySourceAddress
from proxy.shm.gateway_table cimport GatewayTable
from proxy.sip.address cimport Address

cdef int ORDER_BY_FREE_CAPACITY

@cython.final
cdef class FailoverTimeouts:
    cdef readonly double response_timeout, max_post_dial_delay
    cdef readonly bint is_183_ignored_as_ringing

cdef class Gateways(Feature):
    cdef public dict sets, timeouts_by_set_name, active_call_estimates, rate_tables
    cdef public GatewayTable state_table
    cdef public object random_float_function, dynamic_router, configured_host_names, roles
    cdef public GatewayAuthChallengeTracker digest_retry_affinity
    cdef public GatewaysBySourceAddress index_by_source_address
    cdef dict _by_name, _subsets_by_lb_resource
    cpdef bint is_recorder(self, Address address) except -1
    cpdef object on_in_dialog_request(self, ForwardingState forwarding_state, object policy)
    @cython.locals(gateway_set=GatewaySet)
    cpdef GatewaySet get_gateway_set(self, str name)
    @cython.locals(timeouts=FailoverTimeouts)
    cpdef FailoverTimeouts get_timeouts(self, str name)
    cpdef GatewaySelector create_gateway_selector(
        self, GatewaySet gateway_set, WorkerContext worker, object hash_key,
        str load_balancer_resource)

@cython.locals(gateways=Gateways, listener=Address)
cpdef Gateway find_source_gateway(ProxyRequest request)
