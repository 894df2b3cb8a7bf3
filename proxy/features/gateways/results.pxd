cimport cython

from proxy.core.branch cimport Branch
from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.gateways.gateway_sets cimport Gateways
from proxy.gateways.gateway cimport Gateway
from proxy.gateways.health cimport record_gateway_success
from proxy.shm.gateway_table cimport GatewayTable
from proxy.sip.message cimport Message

cdef size_t CALLS_ANSWERED_COUNTER, CALLS_ATTEMPTED_COUNTER, CALLS_RINGING_OR_ANSWERED_COUNTER
cdef size_t POST_DIAL_DELAY_MS_COUNTER

@cython.locals(worker=WorkerContext, table=GatewayTable, row=int, status=int, response=Message,
               now_ms="long long", wall_ms="long long", will_be_retried=bint, has_changed=bint)
cpdef record_gateway_result(
    ProxyRequest request, Gateways gateways, Gateway gateway, Branch branch, double started_at)
@cython.locals(is_answered=bint, delay_ms="long long")
cdef _count_gateway_call(GatewayTable table, int row, Branch branch, double started_at, double now)
