cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from proxy.registrar.ping_batch cimport SOCKADDR_OFFSET, SOCKADDR_SIZE_OFFSET, PingBatch
from proxy.shm.packed cimport get_u16, get_u32
from proxy.sip.address cimport Address
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.transaction.layer cimport Transaction
from workers.udp.datagram_calls cimport DatagramCalls, EpollCalls, read_monotonic_s, read_wall_ns
from workers.udp.loop_io cimport BatchSocket, Poller

cdef int _SEND_TIMEOUT_MS, _MAX_RUN_BYTES, _MAX_SEGMENT_BYTES, _MAX_UNSEGMENTED, _SORT_WINDOW
cdef int _IPV4_ADDRESS_OFFSET, _IPV6_ADDRESS_TAIL_OFFSET

cdef class SystemPoller(Poller):
    cdef EpollCalls _calls
    @cython.locals(count=int, index=int)
    cpdef int wait(self, double timeout_s) except -1
    cpdef double monotonic(self) except? -1
    cpdef int64_t wall_ns(self) except? -1

cdef class DatagramSocket(BatchSocket):
    cdef DatagramCalls _calls
    cdef public int unsegmented_count
    cdef int _segment_failure_count
    cdef unsigned char _ranks[256]  # by the lowest bits of a call's hash
    cdef uint64_t _sort_keys[256]
    @cython.locals(count=int)
    cpdef int read(self, int limit) except -1
    cpdef bytes data_at(self, int index)
    cpdef bytes source_at(self, int index)
    @cython.locals(calls=DatagramCalls, position=Py_ssize_t, first_run=int, sent=int)
    cpdef send(self, list outbox, list failed_entries)
    @cython.locals(
        entries="unsigned char *", offset=Py_ssize_t, start=Py_ssize_t, data_start=Py_ssize_t, end=Py_ssize_t,
        count=int, _=int,
    )
    cpdef int send_pings(self, PingBatch pings) except -1
    @cython.locals(
        calls=DatagramCalls, message_count=int, first_run=int, run=int, entry=tuple, data=bytes, address=Address
    )
    cdef int _fill_batch(self, list outbox, Py_ssize_t position) except -1
    @cython.locals(run=int, last_size=Py_ssize_t, entry=tuple, data=bytes)
    cdef int _extend_run(self, list outbox, Py_ssize_t position, Address address, Py_ssize_t size) except -1
    @cython.locals(ordered=list, window=Py_ssize_t, start=Py_ssize_t, count=int, index=int)
    cdef list _sort_into_runs(self, list outbox)
    @cython.locals(
        data=bytes, address=Address, transaction=Transaction, p="const unsigned char *",
        sockaddr="const unsigned char *", rank=uint64_t, call_hash=uint32_t, slot=uint32_t, host=uint32_t,
        destination=uint64_t,
    )
    cdef uint64_t _build_sort_key(self, tuple entry) except? 1
    @cython.locals(keys="uint64_t *", gap=int, index=int, slot=int, key=uint64_t)
    cdef _sort_keys_in_place(self, int count)
