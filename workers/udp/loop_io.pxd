cimport cython
from libc.stdint cimport int64_t
from proxy.registrar.ping_batch cimport PingBatch
from proxy.shm.flood_guard cimport FloodGuard
from workers.udp.dispatch cimport CallToWorkerDispatcher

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
    cdef public int64_t last_batch_queue_delay_ns
    cdef public FloodGuard flood_guard
    cpdef int receive(
        self, CallToWorkerDispatcher dispatch, int64_t now_ns, int64_t max_wait_ns, list batch,
        int limit
    ) except -1
    cpdef send(self, list outbox, list failed_entries)
    cpdef int send_pings(self, PingBatch pings) except -1
