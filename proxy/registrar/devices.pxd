cimport cython

from proxy.registrar.binding cimport Binding
from proxy.sip.uri cimport Uri, parse_uri

@cython.locals(uri=Uri)
cpdef bytes contact_hostport(bytes contact)
cpdef bytes device_address(Binding binding)
@cython.locals(binding=Binding, old=Binding)
cpdef record_moves(list previous, list changed, long long now_ms)
@cython.locals(binding=Binding, best=Binding, rank=tuple, best_rank=tuple)
cpdef Binding find_device(list bindings, bytes address, bytes contact)
cpdef arrival_time_ms(Binding binding)
@cython.locals(binding=Binding, latest=Binding)
cdef Binding _find_latest_binding(list bindings, Binding device)
cdef list _former_addresses(Binding binding)
cdef bytes _checksum(bytes address)
