cimport cython

from proxy.registrar.lookup cimport Target, target_for
from proxy.core.context cimport WorkerContext
from proxy.shm.flows cimport Flows
from proxy.sip.address cimport Address, address_reached
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri


@cython.locals(target=Target)
cpdef list reachable(WorkerContext worker, list targets)
@cython.locals(flows=Flows, address=Address)
cpdef bint is_reachable(WorkerContext worker, Target target) except -1
@cython.locals(user=bytes, phones=list, phone=Target)
cpdef find_again(WorkerContext worker, bytes aor, Target target)
@cython.locals(target=Target)
cpdef bytes reached_now(WorkerContext worker, bytes aor, bytes contact, bytes reached)
@cython.locals(flows=Flows, found=Address)
cpdef Address address_now(WorkerContext worker, Message request, Address address)
cpdef bytes flow_name(Address source)
