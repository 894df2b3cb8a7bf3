cimport cython
from libc.stdint cimport int64_t
from proxy.limits.source_keys cimport source_key_from_sockaddr
from proxy.registrar.nat_pings cimport parse_ping_response
from proxy.registrar.ping_batch cimport PingBatch
from proxy.shm.flood_guard cimport FloodGuard
from proxy.sip.scanner cimport can_any_worker_handle_request, datagram_call_id_hash
from workers.udp.dispatch cimport CallToWorkerDispatcher

cdef int MAX_DATAGRAMS_PER_READ, _OVERLOADED_AFTER_FULL_BATCH_COUNT

cdef class Poller:
    cdef public object epoll
    cdef int ready_fds[16]
    cdef unsigned int ready_event_masks[16]
    @cython.locals(events=list, count=int, index=int)
    cpdef int wait(self, double timeout_s) except -1
    cpdef double monotonic(self) except? -1
    cpdef int64_t wall_ns(self) except? -1

cdef class BatchSocket:
    cdef public int fd, listener, last_send_errno
    cdef public int64_t first_received_ns, last_batch_queue_delay_ns
    cdef public FloodGuard flood_guard
    cdef public object anycast_router
    cdef int _consecutive_full_batch_count
    @cython.locals(count=int, index=int, received_ns=int64_t, shared_received_ns=object, data=bytes, source=bytes)
    cpdef int receive(
        self, CallToWorkerDispatcher dispatch, int64_t now_ns, int64_t max_wait_ns, list batch,
        int limit
    ) except -1
    @cython.locals(ping_response="long long", is_overloaded=bint)
    cdef bint _intercept(
        self, CallToWorkerDispatcher dispatch, bytes source, int64_t received_ns, bytes data
    ) except -1
    cpdef int read(self, int limit) except -1
    cpdef bytes data_at(self, int index)
    cpdef bytes source_at(self, int index)
    cpdef send(self, list outbox, list failed_entries)
    cpdef int send_pings(self, PingBatch pings) except -1
