cimport cython
from libc.stdint cimport uint64_t

from proxy.core.context cimport WorkerContext
from proxy.core.proxy_request cimport ProxyRequest
from proxy.dialog.billing.rate cimport Rate
from proxy.features.gateways.gateway_sets cimport Gateways as InstalledGateways
from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.gateways.rate_table cimport RateTable, pack_number
from proxy.gateways.selection cimport RankedGateways

@cython.locals(table=RateTable, number_key=uint64_t)
cpdef Rate find_deck_rate(ProxyRequest request, Gateway gateway)
@cython.locals(number_key=uint64_t, now=uint64_t, ranks=dict, has_rate=bint, unlisted=list, gateway=Gateway,
               table=RateTable, row=Py_ssize_t, rate=Rate)
cpdef GatewaySet order_by_cost(ProxyRequest request, InstalledGateways gateways, GatewaySet gateway_set)
cdef RateTable _find_table(InstalledGateways gateways, Gateway gateway)
cdef uint64_t _pack_called_number(ProxyRequest request) except? 0
@cython.locals(offset_ms="long long")
cdef uint64_t _read_time(WorkerContext worker) except? 0
