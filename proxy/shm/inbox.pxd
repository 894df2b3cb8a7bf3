cimport cython
from libc.stdint cimport uint16_t, uint32_t, uint64_t

from proxy.shm.arena cimport Arena

cdef size_t _LOCK_OFFSET, _WRITE_POSITION_OFFSET, _READ_POSITION_OFFSET, _WAKEUP_REQUEST_OFFSET
cdef size_t _RING_DATA_OFFSET, _MESSAGE_HEADER_BYTES, _RESTART_EMPTY_RING_AFTER_BYTES
cdef uint32_t _RING_WRAP_MARKER, _CLEAR_LOW_BIT_MASK
cdef int _LOCK_RESULT_BUSY, _LOCK_RESULT_OWNER_DIED


@cython.final
cdef class InterProcessQueue:
    cdef readonly Arena arena
    cdef readonly size_t capacity_bytes
    cdef readonly uint64_t corruption_count
    cdef readonly uint16_t last_read_listener
    cdef readonly bytes last_read_sockaddr
    cdef readonly uint64_t last_read_received_ns
    cdef uint64_t read_position_after_peek
    cdef bint is_lock_stuck

    @cython.locals(total_bytes="size_t", is_queued="bint")
    cpdef bint push(self, uint16_t listener_id, bytes source_sockaddr, uint64_t received_at_ns,
                    bytes data) except -1
    cdef bint _lock(self) except -1
    @cython.locals(
        head="uint64_t", tail="uint64_t", offset="size_t", bytes_to_end="size_t", padding="size_t",
        header="uint64_t", length="size_t",
    )
    cdef bint _append(self, size_t total_bytes, uint16_t listener, bytes sockaddr,
        uint64_t received_ns,
                      bytes data) except -1
    @cython.locals(messages="list", data="bytes")
    cpdef list pop_batch(self, Py_ssize_t limit)
    @cython.locals(data="bytes")
    cpdef bytes pop_next(self)
    @cython.locals(
        head="uint64_t", tail="uint64_t", offset="size_t", bytes_to_end="size_t",
        total_bytes="size_t", header="uint64_t", address_length="size_t", length="size_t",
        data="bytes",
    )
    cpdef bytes peek(self)
    @cython.locals(lock_result=int, offset=size_t)
    cdef uint64_t _rewind_empty_ring(self, uint64_t tail) except? 0
    cpdef int remove_peeked_message(self) except -1
    @cython.locals(request_id=uint32_t)
    cpdef bint request_wakeup(self) except -1
    cpdef int cancel_wakeup_request(self) except -1
    @cython.locals(request_id=uint32_t)
    cpdef uint32_t pending_wakeup_id(self) except? 0
    cpdef mark_reader_as_woken(self, uint32_t wakeup_id)
