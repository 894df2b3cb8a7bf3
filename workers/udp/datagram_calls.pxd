from libc.stdint cimport int64_t, uint32_t

cdef extern from "sys/socket.h":
    ctypedef unsigned int socklen_t
    struct sockaddr_storage:
        pass
    struct msghdr:
        void *msg_name
        socklen_t msg_namelen
        void *msg_iov
        size_t msg_iovlen
        void *msg_control
        size_t msg_controllen
        int msg_flags
    struct mmsghdr:
        msghdr msg_hdr
        unsigned int msg_len

cdef extern from "sys/uio.h":
    struct iovec:
        void *iov_base
        size_t iov_len

cdef extern from "sys/epoll.h" nogil:
    ctypedef union epoll_data_t:
        int fd
    struct epoll_event:
        uint32_t events
        epoll_data_t data

cdef enum:
    MAX_EPOLL_EVENTS = 16  # as in loop_io.py

cpdef double read_monotonic_s() noexcept
cpdef int64_t read_wall_ns() noexcept

cdef class EpollCalls:
    cdef int fd
    cdef epoll_event events[MAX_EPOLL_EVENTS]
    cpdef int wait(self, double timeout_s) except -1
    cpdef int fd_at(self, int i) noexcept
    cpdef uint32_t mask_at(self, int i) noexcept

cdef class DatagramCalls:
    cdef int fd
    cdef public bint can_segment
    cdef readonly int sent_message_count
    cdef int message_count, iovec_count  # of the outgoing batch
    cdef int used_headers  # headers of `incoming` whose length the kernel may have changed
    cdef mmsghdr *incoming
    cdef mmsghdr *outgoing
    cdef iovec *in_iovecs
    cdef iovec *out_iovecs
    cdef sockaddr_storage *sources
    cdef char *buffers
    cdef char *controls
    cdef char *timestamp_buffer
    cdef bytes last_source
    cpdef int read(self, int limit) except -1
    cpdef bytes data_at(self, int i)
    cpdef int64_t first_received_ns(self, int64_t default_ns) except? -1
    cpdef bytes source_at(self, int i)
    cpdef bint add_message(self, bytes sockaddr, bytes data) except -1
    cpdef bint add_packed_message(
        self, bytearray packed, Py_ssize_t sockaddr_start, Py_ssize_t data_start, Py_ssize_t end
    ) except -1
    cdef bint _add(self, char *sockaddr, Py_ssize_t sockaddr_size, char *data, Py_ssize_t size) noexcept
    cpdef bint add_segment(self, bytes data) except -1
    cpdef int flush(self) except? -1
    cpdef bint wait_until_writable(self, int timeout_ms) except -1
