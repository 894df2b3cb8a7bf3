cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.flows cimport party_address_after_reconnect
from proxy.core.next_hop.locate cimport NextHop, copy_uri_with_default_transport, hop_address_if_ip_literal, next_hop
from proxy.core.next_hop.moved_phones cimport find_moved_party
from proxy.dialog.legs.local_requests cimport in_dialog_destination_of
from proxy.dialog.legs.nat cimport host_of, is_private_address
from proxy.dialog.view cimport Party
from proxy.sip.address cimport (
    Address, address_with_transport, parse_address, parse_hostport_with_uri_params, parse_ipv4_hostport,
)
from proxy.sip.uri cimport parse_uri

cdef int FLAG_SPIRALLED

@cython.final
cdef class LegRoute:
    cdef readonly WorkerContext worker
    cdef readonly bytes contact, route_set, socket, nat_address, aor, host, our_name
    cdef readonly object trunk, destination
    cdef readonly Address closed_flow
    cpdef LegRoute lead_to(self, bytes aor, bytes host=*, object trunk=*)
    @cython.locals(account=bytes)
    cpdef LegRoute lead_to_party(self, Party party)
    cdef _find_trunk_of(self, Party gateway)
    cpdef resolve(self, object on_resolved)

cpdef Address find_closed_flow(WorkerContext worker, bytes nat_address)
cpdef LegRoute route_to_party(WorkerContext worker, Party party)
cdef Address _parse_stream_address(bytes text)
