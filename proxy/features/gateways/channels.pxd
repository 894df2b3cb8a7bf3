cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.dialog_tracking.profiles cimport add_to_profile, remove_from_profile
from proxy.gateways.gateway cimport Gateway
from proxy.shm.gateway_table cimport GatewayTable

cdef bytes GATEWAY_CALLS_PROFILE
cdef long long _UNLIMITED_CALLS
cdef size_t CALL_LIMIT_OVERRIDE_FIELD

cdef bytes _gateway_profile_value(Gateway gateway, str load_balancer_resource)
cdef long long _call_limit_row_index(
    GatewayTable table, Gateway gateway, str load_balancer_resource
) except -2
@cython.locals(row="long long", override="long long")
cdef long long _call_limit(
    GatewayTable table, Gateway gateway, str load_balancer_resource
) except -2
@cython.locals(worker=WorkerContext, limit="long long", value=bytes)
cpdef bint acquire_channel(
    ProxyRequest request, GatewayTable gateway_table, Gateway gateway, str load_balancer_resource,
    bint enforces_limits
) except -1
cpdef release_channel(ProxyRequest request, Gateway gateway, str load_balancer_resource)
