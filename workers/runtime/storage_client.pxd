cimport cython
from proxy.core.context cimport WorkerContext
from proxy.core.async_operations cimport AsyncOperation
from workers.runtime.mailbox cimport enqueue_message_and_wake_reader

@cython.final
cdef class InFlightStorageQuery:
    cdef AsyncOperation result_future
    cdef list rows
    cdef double expires_at

@cython.final
cdef class StorageClient:
    cdef readonly object process_context
    cdef readonly WorkerContext worker
    cdef public double query_timeout_s
    cdef public bint has_storage_process
    cdef readonly long long last_query_id
    cdef readonly dict in_flight_queries
    @cython.locals(message=bytes)
    cpdef query(self, object kind, list fields, AsyncOperation result_future, double timeout_s=*)
    cpdef enqueue_query(self, bytes message, AsyncOperation result_future)
    @cython.locals(in_flight=InFlightStorageQuery)
    cpdef on_result_part(self, bytes data)
    @cython.locals(in_flight=InFlightStorageQuery)
    cdef _drop_expired_queries(self)
