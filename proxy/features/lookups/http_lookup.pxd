cimport cython
from proxy.core.async_operations cimport AsyncOperation, RunningAsyncOperations

cdef class HttpLookup(AsyncOperation):
    cdef HttpLookupClient client
    cdef object lookup_id, url
    cpdef object outcome(self)
    cpdef on_timer(self, int timer, double now)

cdef class HttpLookupClient:
    cdef public object worker_index, last_lookup_id, send_to_lookups_process, counters, log
    cdef RunningAsyncOperations pending_policy_operations
    cdef readonly dict lookups_by_id
    @cython.locals(lookup=HttpLookup)
    cpdef HttpLookup start_lookup(
        self, object url, object body, object content_type, double seconds, double now, object headers=*)
    @cython.locals(lookup=HttpLookup)
    cpdef on_result(self, bytes data)
    cdef _complete_lookup(self, HttpLookup lookup, object result)
    cdef on_timeout(self, HttpLookup lookup)
    cdef _report_failure(self, HttpLookup lookup, object reason)
