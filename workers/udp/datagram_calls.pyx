"""The system calls of datagrams.py: recvmmsg, sendmmsg, epoll_wait and the clocks.

A worker has one thread, so it holds the GIL during system calls.
"""
from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EAGAIN, ECONNREFUSED, EINTR, errno
from libc.stdint cimport int64_t, uint16_t, uint32_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp

import os

cdef extern from "sys/socket.h":
    struct cmsghdr:
        size_t cmsg_len
        int cmsg_level
        int cmsg_type
    unsigned char *CMSG_DATA(cmsghdr *)
    size_t CMSG_LEN(size_t)
    size_t CMSG_SPACE(size_t)
    int recvmmsg(int fd, mmsghdr *messages, unsigned int count, int flags, void *timeout)
    int sendmmsg(int fd, mmsghdr *messages, unsigned int count, int flags)
    ssize_t recv(int fd, void *buffer, size_t size, int flags)
    ssize_t c_send "send"(int fd, const void *data, size_t size, int flags)
    cmsghdr *CMSG_FIRSTHDR(msghdr *)
    int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
    int setsockopt(int fd, int level, int name, const void *value, socklen_t size)
    int SOL_SOCKET, MSG_DONTWAIT

cdef extern from "time.h":
    struct timespec:
        int64_t tv_sec
        int64_t tv_nsec
    int clock_gettime(int clock, timespec *time)
    int CLOCK_MONOTONIC, CLOCK_REALTIME

cdef extern from "sys/epoll.h" nogil:
    int epoll_wait(int fd, epoll_event *events, int count, int timeout_ms)

cdef extern from "Python.h":
    ctypedef struct PyThreadState:
        PyThreadState *prev
        PyThreadState *next
    PyThreadState *PyThreadState_Get()

cdef extern from "poll.h":
    struct pollfd:
        int fd
        short events
        short revents
    int poll(pollfd *fds, unsigned long count, int timeout)
    int POLLOUT

cdef enum:
    MAX_DATAGRAMS_PER_READ = 64
    BUFFER_BYTES = 65536 + 1088  # not a power of two, or all buffers would share a few cache lines
    MAX_RUN = 64  # UDP_MAX_SEGMENTS of every kernel that has the option
    MAX_IOVECS = 512
    CONTROL_BYTES = 32
    SOL_UDP = 17
    UDP_SEGMENT = 103  # linux/udp.h
    TIMESTAMP_BYTES = 64  # buffer for the kernel's receive timestamp
    SO_TIMESTAMPNS = 35  # asm-generic/socket.h
    SO_MEMINFO = 55  # asm-generic/socket.h
    MEMINFO_RMEM_ALLOC = 0  # linux/sock_diag.h
    MEMINFO_RCVBUF = 1
    MEMINFO_DROPS = 8
    MEMINFO_VALUES = 9


cdef char datagram_buffer[BUFFER_BYTES]


def receive_datagram(int fd):
    """Return the next datagram of a connected socket.

    The result is empty if the peer's port is closed, and None if there is no datagram or after another error.
    """
    cdef ssize_t size = recv(fd, datagram_buffer, BUFFER_BYTES, MSG_DONTWAIT)
    if size < 0:
        return b"" if errno == ECONNREFUSED else None
    return PyBytes_FromStringAndSize(datagram_buffer, size)


def send_datagram(int fd, bytes data not None):
    """Send a datagram on a connected socket. Return False if the peer's port is closed; ignore other errors."""
    return c_send(fd, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), MSG_DONTWAIT) >= 0 or errno != ECONNREFUSED


cpdef double read_monotonic_s() noexcept:
    """Return the monotonic time."""
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return <double>(now.tv_sec * 1000000000 + now.tv_nsec) / 1e9


cpdef int64_t read_wall_ns() noexcept:
    """Return the wall-clock time."""
    cdef timespec now
    clock_gettime(CLOCK_REALTIME, &now)
    return now.tv_sec * 1000000000 + now.tv_nsec


cdef class EpollCalls:
    """An epoll set whose events are read without creating objects."""

    def __init__(self, int fd):
        self.fd = fd

    cpdef int wait(self, double timeout_s) except -1:
        """Wait for events, and return their number."""
        cdef int count
        cdef int timeout_ms = <int>(timeout_s * 1000 + 0.999)
        cdef PyThreadState *thread = PyThreadState_Get()
        if thread.prev == NULL and thread.next == NULL:
            count = epoll_wait(self.fd, self.events, MAX_EPOLL_EVENTS, timeout_ms)
        else:  # the policy has started a thread
            with nogil:
                count = epoll_wait(self.fd, self.events, MAX_EPOLL_EVENTS, timeout_ms)
        if count < 0:
            if errno != EINTR:
                raise OSError(errno, os.strerror(errno))
            PyErr_CheckSignals()
            return 0
        return count

    cpdef int fd_at(self, int i) noexcept:
        """Return the descriptor of an event of the last `wait`."""
        return self.events[i].data.fd

    cpdef uint32_t mask_at(self, int i) noexcept:
        """Return the mask of an event of the last `wait`."""
        return self.events[i].events


cdef class DatagramCalls:
    """A bound UDP socket, with the buffers for a batch in each direction. It does not own the descriptor.

    A message is a datagram, or a run of datagrams that the kernel cuts into segments. The `add` methods copy no
    data, so their arguments must stay alive until `flush`.
    """

    def __init__(self, int fd):
        self.fd = fd
        self.can_segment = True
        self.last_source = b""
        self.incoming = <mmsghdr *>calloc(MAX_DATAGRAMS_PER_READ, sizeof(mmsghdr))
        self.outgoing = <mmsghdr *>calloc(MAX_DATAGRAMS_PER_READ, sizeof(mmsghdr))
        self.in_iovecs = <iovec *>calloc(MAX_DATAGRAMS_PER_READ, sizeof(iovec))
        self.out_iovecs = <iovec *>calloc(MAX_IOVECS, sizeof(iovec))
        self.sources = <sockaddr_storage *>calloc(MAX_DATAGRAMS_PER_READ, sizeof(sockaddr_storage))
        self.buffers = <char *>calloc(MAX_DATAGRAMS_PER_READ, BUFFER_BYTES)
        self.controls = <char *>calloc(MAX_DATAGRAMS_PER_READ, CONTROL_BYTES)
        self.timestamp_buffer = <char *>calloc(1, TIMESTAMP_BYTES)
        if (not self.incoming or not self.outgoing or not self.in_iovecs or not self.out_iovecs
                or not self.sources or not self.buffers or not self.controls
                or not self.timestamp_buffer):
            raise MemoryError("no memory for the datagram buffers")
        cdef int i
        cdef int on = 1
        setsockopt(fd, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof(on))
        for i in range(MAX_DATAGRAMS_PER_READ):
            self.in_iovecs[i].iov_base = self.buffers + i * BUFFER_BYTES
            self.in_iovecs[i].iov_len = BUFFER_BYTES
            self.incoming[i].msg_hdr.msg_iov = &self.in_iovecs[i]
            self.incoming[i].msg_hdr.msg_iovlen = 1
            self.incoming[i].msg_hdr.msg_name = &self.sources[i]
        self.used_headers = MAX_DATAGRAMS_PER_READ
        self.incoming[0].msg_hdr.msg_control = self.timestamp_buffer

    def __dealloc__(self):
        free(self.incoming)
        free(self.outgoing)
        free(self.in_iovecs)
        free(self.out_iovecs)
        free(self.sources)
        free(self.buffers)
        free(self.controls)
        free(self.timestamp_buffer)

    cpdef int read(self, int limit) except -1:
        """Read up to `limit` datagrams, and return their number."""
        cdef int i, count
        self.incoming[0].msg_hdr.msg_controllen = TIMESTAMP_BYTES
        for i in range(self.used_headers):
            self.incoming[i].msg_hdr.msg_namelen = sizeof(sockaddr_storage)
        count = recvmmsg(self.fd, self.incoming, min(limit, MAX_DATAGRAMS_PER_READ), MSG_DONTWAIT, NULL)
        self.used_headers = max(count, 0)
        if count < 0:
            if errno in (EAGAIN, EINTR, ECONNREFUSED):  # the last is an ICMP error for an earlier send
                return 0
            raise OSError(errno, os.strerror(errno))
        return count

    cpdef bytes data_at(self, int i):
        """Return a datagram of the last `read`."""
        return PyBytes_FromStringAndSize(self.buffers + i * BUFFER_BYTES, self.incoming[i].msg_len)

    cpdef int64_t first_received_ns(self, int64_t default_ns) except? -1:
        """Return the kernel's wall-clock receive time of the first datagram, or `default_ns`."""
        cdef cmsghdr *control = CMSG_FIRSTHDR(&self.incoming[0].msg_hdr)
        cdef timespec *timestamp
        if (control == NULL or control.cmsg_level != SOL_SOCKET
                or control.cmsg_type != SO_TIMESTAMPNS):
            return default_ns
        timestamp = <timespec *>CMSG_DATA(control)
        return timestamp.tv_sec * 1000000000 + timestamp.tv_nsec

    cpdef bytes source_at(self, int i):
        """Return the sockaddr of a datagram's sender. Consecutive datagrams from one sender share one object."""
        cdef socklen_t size = self.incoming[i].msg_hdr.msg_namelen
        cdef bytes last = self.last_source
        if PyBytes_GET_SIZE(last) != <Py_ssize_t>size or memcmp(
            PyBytes_AS_STRING(last), &self.sources[i], size
        ):
            self.last_source = PyBytes_FromStringAndSize(<char *>&self.sources[i], size)
        return self.last_source

    def kernel_drop_count(self):
        """Return the number of datagrams the kernel dropped because the receive buffer was full."""
        return self._read_meminfo()[MEMINFO_DROPS]

    def receive_buffer_fill(self):
        """Return the used fraction of the receive buffer."""
        values = self._read_meminfo()
        return values[MEMINFO_RMEM_ALLOC] / values[MEMINFO_RCVBUF]

    def _read_meminfo(self):
        cdef uint32_t values[MEMINFO_VALUES]
        cdef socklen_t size = sizeof(values)
        if getsockopt(self.fd, SOL_SOCKET, SO_MEMINFO, values, &size) < 0:
            raise OSError(errno, os.strerror(errno))
        return values

    cpdef bint add_message(self, bytes sockaddr, bytes data) except -1:
        """Add a message to the outgoing batch. Return False if the batch is full."""
        return self._add(
            PyBytes_AS_STRING(sockaddr), PyBytes_GET_SIZE(sockaddr), PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)
        )

    cpdef bint add_packed_message(
        self, bytearray packed, Py_ssize_t sockaddr_start, Py_ssize_t data_start, Py_ssize_t end
    ) except -1:
        """Add a message whose sockaddr is followed by its data. Return False if the batch is full."""
        cdef char *p = PyByteArray_AS_STRING(packed)
        return self._add(p + sockaddr_start, data_start - sockaddr_start, p + data_start, end - data_start)

    cdef bint _add(self, char *sockaddr, Py_ssize_t sockaddr_size, char *data, Py_ssize_t size) noexcept:
        cdef msghdr *header
        if self.message_count == MAX_DATAGRAMS_PER_READ or self.iovec_count + MAX_RUN > MAX_IOVECS:
            return False
        header = &self.outgoing[self.message_count].msg_hdr
        header.msg_name, header.msg_namelen = sockaddr, <socklen_t>sockaddr_size
        header.msg_control, header.msg_controllen = NULL, 0
        header.msg_iov, header.msg_iovlen = &self.out_iovecs[self.iovec_count], 1
        self.out_iovecs[self.iovec_count].iov_base, self.out_iovecs[self.iovec_count].iov_len = data, size
        self.message_count += 1
        self.iovec_count += 1
        return True

    cpdef bint add_segment(self, bytes data) except -1:
        """Append a datagram to the last message (UDP_SEGMENT). Return False if the message is full.

        All but the last datagram of a message must have the same size.
        """
        cdef msghdr *header = &self.outgoing[self.message_count - 1].msg_hdr
        cdef cmsghdr *control
        if header.msg_iovlen == MAX_RUN:
            return False
        if header.msg_iovlen == 1:
            control = <cmsghdr *>(self.controls + (self.message_count - 1) * CONTROL_BYTES)
            header.msg_control, header.msg_controllen = control, CMSG_SPACE(sizeof(uint16_t))
            control.cmsg_level, control.cmsg_type = SOL_UDP, UDP_SEGMENT
            control.cmsg_len = CMSG_LEN(sizeof(uint16_t))
            (<uint16_t *>CMSG_DATA(control))[0] = <uint16_t>self.out_iovecs[self.iovec_count - 1].iov_len
        self.out_iovecs[self.iovec_count].iov_base = PyBytes_AS_STRING(data)
        self.out_iovecs[self.iovec_count].iov_len = PyBytes_GET_SIZE(data)
        self.iovec_count += 1
        header.msg_iovlen += 1
        return True

    cpdef int flush(self) except? -1:
        """Send the batch up to its first failure, and empty it. Set `sent_message_count`.

        Return the number of sent datagrams, or the negative errno if the first message has failed.
        """
        cdef int sent = sendmmsg(self.fd, self.outgoing, self.message_count, MSG_DONTWAIT)
        cdef int datagram_count = self.iovec_count
        if sent < 0:
            datagram_count = -errno
        elif sent < self.message_count:
            datagram_count = <int>(<iovec *>self.outgoing[sent].msg_hdr.msg_iov - self.out_iovecs)
        self.sent_message_count = max(sent, 0)
        self.message_count = self.iovec_count = 0
        return datagram_count

    cpdef bint wait_until_writable(self, int timeout_ms) except -1:
        """Wait for space in the send buffer; return True if there is some."""
        cdef pollfd request
        request.fd = self.fd
        request.events = POLLOUT
        request.revents = 0
        return poll(&request, 1, timeout_ms) > 0
