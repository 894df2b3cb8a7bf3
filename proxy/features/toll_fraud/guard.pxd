cimport cython
from proxy.registrar.lookup cimport Target
from proxy.core.relay cimport Relay
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address

@cython.locals(worker=WorkerContext, is_suspect=bint, to_protected=bint, from_trusted=bint)
cpdef bint may_forward(Relay relay, Target target, Address address, bint resolved) except -1
