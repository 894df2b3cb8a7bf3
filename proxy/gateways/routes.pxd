cimport cython

from proxy.gateways.gateway cimport GatewaySet
from proxy.gateways.route_table cimport RouteTable


cdef class Routes(GatewaySet):
    cdef public object prefix, rule, attrs, set_name


cdef class DynamicRouter:
    cdef readonly RouteTable route_table
    cdef public dict gateways, carriers, group_id_by_user
    cdef object _rule_decoder, _is_carrier_enabled

    cpdef object find_caller_group(self, str user, str domain)
    @cython.locals(digits=bytes, prefix=bytes)
    cpdef tuple find_rule(self, str number, object group)
    @cython.locals(match=tuple, members=list)
    cpdef Routes select_gateways(self, str number, object group, object random_float)
    @cython.locals(names=list)
    cdef list _gateways_of_destination(self, str name, object random_float)


@cython.locals(remaining=list, ordered=list, threshold=double)
cpdef list order_destinations(object destinations, object order, object random_float)
