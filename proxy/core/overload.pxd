cimport cython
from proxy.limits.overload cimport Shedder, draw
from proxy.core.context cimport WorkerContext
from proxy.shm.location_table cimport LocationTable
from proxy.sip.address cimport Address
from proxy.core.hooks cimport Feature
from proxy.core.proxy_request cimport request_from
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int ADMIT, REFUSE, ESTABLISHED, REGISTER, REFRESH, OTHER, LOWER
cdef int SHED_ANSWERED, SHED_LATE
cdef dict KINDS, COUNTED

@cython.locals(shedder=Shedder, kind=int, drawn="unsigned int", verdict=int)
cpdef bint turns_away(WorkerContext worker, Message message, Address source, int listener) except -1
@cython.locals(earliest="unsigned int")
cpdef bytes come_back(Shedder shedder, unsigned int drawn)
@cython.locals(kind=int)
cpdef int kind_of(WorkerContext worker, Message message, Address source) except -1
@cython.locals(feature=Feature)
cpdef bint is_known(WorkerContext worker, Message message, Address source) except -1
