cimport cython
from proxy.limits.overload cimport LoadShedder, load_shedding_hash
from proxy.core.context cimport WorkerContext
from proxy.shm.location_table cimport LocationTable
from proxy.sip.address cimport Address
from proxy.core.hooks cimport Feature
from proxy.core.proxy_request cimport make_proxy_request
from proxy.sip.message cimport Message
from proxy.sip.uri cimport parse_uri

cdef int VERDICT_ADMIT, VERDICT_REJECT, REQUEST_KIND_ESTABLISHED_CALL, REQUEST_KIND_NEW_REGISTER
cdef int REQUEST_KIND_REGISTER_REFRESH, REQUEST_KIND_OTHER, _RETRY_AFTER_JITTER_MASK
cdef int SHED_WITH_503, SHED_AFTER_LONG_QUEUEING
cdef dict REQUEST_KIND_BY_METHOD, _REJECTION_COUNTER_BY_REQUEST_KIND

@cython.locals(shedder=LoadShedder, kind=int, request_hash="unsigned int", verdict=int)
cpdef bint reject_if_overloaded(
    WorkerContext worker, Message message, Address source, int listener
) except -1
@cython.locals(min_delay_s="unsigned int")
cpdef bytes retry_after_header(LoadShedder shedder, unsigned int random_bits)
@cython.locals(kind=int)
cpdef int classify_for_load_shedding(
    WorkerContext worker, Message message, Address source
) except -1
@cython.locals(feature=Feature)
cpdef bint _is_known_registrant(WorkerContext worker, Message message, Address source) except -1
