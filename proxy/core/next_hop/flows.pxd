cimport cython

from proxy.registrar.lookup cimport Target, target_for
from proxy.core.context cimport WorkerContext
from proxy.shm.flows cimport FlowTables
from proxy.sip.address cimport Address, parse_hostport_with_uri_params
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri


@cython.locals(target=Target)
cpdef list filter_reachable_targets(WorkerContext worker, list targets)
@cython.locals(flows=FlowTables, address=Address)
cpdef bint is_reachable(WorkerContext worker, Target target) except -1
@cython.locals(user=bytes, phones=list, phone=Target)
cpdef switch_target_to_reconnected_flow(WorkerContext worker, bytes aor, Target target)
@cython.locals(target=Target)
cpdef bytes party_address_after_reconnect(WorkerContext worker, bytes aor, bytes contact,
    bytes nat_address)
@cython.locals(flows=FlowTables, current=Address)
cpdef Address phone_address_after_reconnect(
    WorkerContext worker, Message request, Address previous_address
)
cpdef bytes format_connection_id(Address source)
