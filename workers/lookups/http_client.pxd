cimport cython
from workers.lookups.http_response cimport HttpResponseParser

@cython.final
cdef class PendingHttpRequest:
    cdef readonly object origin, callback
    cdef public object connect_task
    cdef bytes request
    cdef double deadline
    cdef bint may_retry
    cdef HttpConnection connection
    cpdef abort(self)

@cython.final
cdef class HttpConnection:
    cdef HttpClient client
    cdef object origin, sock
    cdef bint is_open
    cdef bytes unsent_request_data
    cdef PendingHttpRequest exchange
    cdef HttpResponseParser parser
    cdef readonly double idle_since
    cpdef send_http_request(self, PendingHttpRequest pending_request)
    cdef _write(self, bytes data)
    @cython.locals(data=bytes, exchange=PendingHttpRequest, parser=HttpResponseParser)
    cpdef on_readable(self)
    @cython.locals(exchange=PendingHttpRequest, parser=HttpResponseParser, client=HttpClient)
    cdef _on_connection_lost(self, bint is_clean_close)
    cpdef close(self)

@cython.final
cdef class HttpClient:
    cdef public Py_ssize_t max_body_bytes
    cdef object _connector, _timer
    cdef set _connect_tasks, _active_exchanges
    cdef double _timeout_check_at
    cdef dict _idle_connections
    cdef Py_ssize_t _idle_connection_count
    @cython.locals(exchange=PendingHttpRequest, idle=list, connection=HttpConnection)
    cpdef request(
        self, str url, bytes body, str content_type, double seconds, object callback,
        bint may_retry, str headers=*)
    cdef complete_request(
        self, PendingHttpRequest pending_request, int status, bytes body, object error
    )
    cdef _schedule_timeout_check(self, double deadline)
    @cython.locals(now=double, earliest=double, exchange=PendingHttpRequest)
    cpdef _on_timer(self)
    cdef send_on_new_connection(self, PendingHttpRequest pending_request)
    cdef keep_connection_for_reuse(self, HttpConnection connection)

@cython.locals(target=str)
cpdef tuple build_request(str url, bytes body, str content_type, str headers=*)
