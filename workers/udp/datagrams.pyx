"""Batched UDP I/O with recvmmsg and sendmmsg.

One system call receives a batch of datagrams. Outgoing datagrams are sorted by destination and
size, and runs of equal size to one destination (a trunk, a load balancer) pass through the kernel
once (UDP_SEGMENT); each still arrives as a separate datagram.

A worker has one thread, so it holds the GIL during system calls.
"""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EAGAIN, ECONNREFUSED, EINTR, errno
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memset

from proxy.registrar.ping_batch cimport SOCKADDR_OFFSET, SOCKADDR_SIZE_OFFSET, PingBatch
from proxy.shm.packed cimport get_u16, get_u32
from proxy.sip.address cimport Address
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.transaction.layer cimport Transaction
from workers.udp.loop_io cimport BatchSocket, Poller

import os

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

cdef extern from "sys/uio.h":
    struct iovec:
        void *iov_base
        size_t iov_len

cdef extern from "time.h":
    struct timespec:
        int64_t tv_sec
        int64_t tv_nsec
    int clock_gettime(int clock, timespec *time)
    int CLOCK_MONOTONIC, CLOCK_REALTIME

cdef extern from "sys/epoll.h" nogil:
    ctypedef union epoll_data_t:
        int fd
    struct epoll_event:
        uint32_t events
        epoll_data_t data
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
    MAX_EPOLL_EVENTS = 16  # as in loop_io.py
    BUFFER_BYTES = 65536 + 1088  # not a power of two, or all buffers would share a few cache lines
    MAX_RUN = 64  # UDP_MAX_SEGMENTS of every kernel that has the option
    MAX_RUN_BYTES = 60000
    MAX_SEGMENT_BYTES = 1400  # a larger datagram may exceed the path's MTU, which segments must not
    MAX_IOVECS = 512
    SORT_WINDOW = 256  # entries sorted at a time: rank and index must each fit in one byte
    CONTROL_BYTES = 32
    SEND_TIMEOUT_MS = 20
    MAX_UNSEGMENTED = 65536  # maximum datagrams sent singly after segmentation fails repeatedly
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


cdef class SystemPoller(Poller):
    """A `Poller` that calls the C library directly."""
    cdef int epoll_fd

    def __init__(self, epoll):
        Poller.__init__(self, epoll)
        self.epoll_fd = epoll.fileno()

    cpdef int wait(self, double timeout_s) except -1:
        cdef epoll_event events[MAX_EPOLL_EVENTS]
        cdef int count, i
        cdef int timeout_ms = <int>(timeout_s * 1000 + 0.999)
        cdef PyThreadState *thread = PyThreadState_Get()
        if thread.prev == NULL and thread.next == NULL:
            count = epoll_wait(self.epoll_fd, events, MAX_EPOLL_EVENTS, timeout_ms)
        else:  # the policy has started a thread
            with nogil:
                count = epoll_wait(self.epoll_fd, events, MAX_EPOLL_EVENTS, timeout_ms)
        if count < 0:
            if errno != EINTR:
                raise OSError(errno, os.strerror(errno))
            PyErr_CheckSignals()
            return 0
        for i in range(count):
            self.ready_fds[i] = events[i].data.fd
            self.ready_event_masks[i] = events[i].events
        return count

    cpdef double monotonic(self) except? -1:
        cdef timespec now
        clock_gettime(CLOCK_MONOTONIC, &now)
        return <double>(now.tv_sec * 1000000000 + now.tv_nsec) / 1e9

    cpdef int64_t wall_ns(self) except? -1:
        cdef timespec now
        clock_gettime(CLOCK_REALTIME, &now)
        return now.tv_sec * 1000000000 + now.tv_nsec


cdef class DatagramSocket(BatchSocket):
    """One bound UDP socket of one worker."""
    cdef public int plain  # datagrams to send singly before segmentation is tried again
    cdef int segment_failures  # segmentation failures since the last success
    cdef mmsghdr *incoming
    cdef mmsghdr *outgoing
    cdef iovec *in_iovecs
    cdef iovec *out_iovecs
    cdef sockaddr_storage *sources
    cdef char *buffers
    cdef char *controls
    cdef bytes last_source
    cdef int used_headers  # headers of `incoming` whose length the kernel may have changed
    cdef char *timestamp_buffer

    def __cinit__(self, int fd, int listener):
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
        self.first_received_ns = self.stamped_ns(self.first_received_ns)
        return count

    cpdef bytes data_at(self, int i):
        return PyBytes_FromStringAndSize(self.buffers + i * BUFFER_BYTES, self.incoming[i].msg_len)

    cdef int64_t stamped_ns(self, int64_t default_ns) noexcept:
        """Return the kernel's wall-clock receive time of the first datagram, or `default_ns`."""
        cdef cmsghdr *control = CMSG_FIRSTHDR(&self.incoming[0].msg_hdr)
        cdef timespec *timestamp
        if (control == NULL or control.cmsg_level != SOL_SOCKET
                or control.cmsg_type != SO_TIMESTAMPNS):
            return default_ns
        timestamp = <timespec *>CMSG_DATA(control)
        return timestamp.tv_sec * 1000000000 + timestamp.tv_nsec

    cpdef bytes source_at(self, int i):
        """Consecutive datagrams from one sender share one object."""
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

    cpdef send(self, list outbox, list failed_entries):
        """Send (data, address, listener, transaction) entries, keeping each call's order.

        Entries that fail permanently are appended to `failed_entries`. A full send buffer is waited
        for at most SEND_TIMEOUT_MS.
        """
        cdef Py_ssize_t position = 0
        cdef Py_ssize_t end = len(outbox)
        cdef int header_count, sent, run, i
        outbox = in_runs(outbox)
        while position < end:
            header_count = self.load(outbox, position, end)
            sent = sendmmsg(self.fd, self.outgoing, header_count, MSG_DONTWAIT)
            if sent > 0:
                for i in range(sent):
                    run = <int>self.outgoing[i].msg_hdr.msg_iovlen
                    position += run
                    if run > 1:
                        self.segment_failures = 0
                    elif self.plain:
                        self.plain -= 1
            elif errno == EINTR or (errno == EAGAIN and self.writable()):
                continue
            elif self.outgoing[0].msg_hdr.msg_iovlen > 1:
                # The device cannot segment (EIO) or the path MTU is small (EINVAL): send these
                # singly, and back off exponentially while the failures continue.
                run = <int>self.outgoing[0].msg_hdr.msg_iovlen
                self.plain = min(run << min(self.segment_failures, 16), MAX_UNSEGMENTED)
                self.segment_failures += 1
            else:
                self.last_send_errno = errno
                failed_entries.append(outbox[position])
                position += 1

    cpdef int send_pings(self, PingBatch pings) except -1:
        cdef unsigned char *entries = pings.builder.buffer
        cdef Py_ssize_t start, offset = pings.unsent_offset
        cdef int _, count = 0
        cdef msghdr *header
        while count < MAX_DATAGRAMS_PER_READ and pings.listener_at(offset) == self.listener:
            header = &self.outgoing[count].msg_hdr
            header.msg_name = entries + offset + SOCKADDR_OFFSET
            header.msg_namelen = get_u16(entries, offset + SOCKADDR_SIZE_OFFSET)
            header.msg_control, header.msg_controllen = NULL, 0
            header.msg_iov, header.msg_iovlen = &self.out_iovecs[count], 1
            start = offset + SOCKADDR_OFFSET + header.msg_namelen
            offset += get_u32(entries, offset)
            self.out_iovecs[count].iov_base, self.out_iovecs[count].iov_len = entries + start, offset - start
            count += 1
        count = max(sendmmsg(self.fd, self.outgoing, count, MSG_DONTWAIT), 0)
        for _ in range(count):
            pings.unsent_offset += get_u32(entries, pings.unsent_offset)
        return count

    cdef int load(self, list outbox, Py_ssize_t position, Py_ssize_t end) except -1:
        """Fill the sendmmsg() headers from the outbox entries, and return how many were filled.

        Consecutive datagrams of equal size and destination share one header. The data is not
        copied, so the outbox must stay alive until it is sent.
        """
        cdef int header_count = 0
        cdef int used = 0
        cdef int run
        cdef msghdr *header
        while (position < end and header_count < MAX_DATAGRAMS_PER_READ
               and used + MAX_RUN <= MAX_IOVECS):
            header = &self.outgoing[header_count].msg_hdr
            run = self.load_run(
                outbox, position, end, &self.out_iovecs[used], header_count >= self.plain
            )
            header.msg_iov = &self.out_iovecs[used]
            header.msg_iovlen = run
            self.address(header, <tuple>outbox[position])
            if run > 1:
                self.segment(header, header_count, <uint16_t>self.out_iovecs[used].iov_len)
            position += run
            used += run
            header_count += 1
        return header_count

    cdef int load_run(self, list outbox, Py_ssize_t position, Py_ssize_t end, iovec *iovecs,
                      bint may_segment) except -1:
        """Collect consecutive outbox entries that can be sent as one UDP_SEGMENT message.

        They start at index `position` and must have the same destination and size; only the last
        may be shorter. Point `iovecs` at their data and return their number.
        """
        cdef tuple entry = <tuple>outbox[position]
        cdef bytes data = <bytes>entry[0]
        cdef object address = entry[1]
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        cdef Py_ssize_t length = size
        cdef Py_ssize_t max_run = 1
        cdef int run = 1
        iovecs[0].iov_base = PyBytes_AS_STRING(data)
        iovecs[0].iov_len = size
        if may_segment and 0 < size <= MAX_SEGMENT_BYTES:
            max_run = min(end - position, MAX_RUN, MAX_RUN_BYTES // size)
        while run < max_run and length == size:
            entry = <tuple>outbox[position + run]
            data = <bytes>entry[0]
            length = PyBytes_GET_SIZE(data)
            if entry[1] is not address or length > size or not length:
                break
            iovecs[run].iov_base = PyBytes_AS_STRING(data)
            iovecs[run].iov_len = length
            run += 1
        return run

    cdef address(self, msghdr *header, tuple entry):
        """Set a message header's destination address and clear its control data."""
        cdef bytes sockaddr = (<Address>entry[1]).sockaddr
        header.msg_name = PyBytes_AS_STRING(sockaddr)
        header.msg_namelen = <socklen_t>PyBytes_GET_SIZE(sockaddr)
        header.msg_control = NULL
        header.msg_controllen = 0

    cdef void segment(self, msghdr *header, int index, uint16_t size) noexcept:
        """Ask the kernel to cut a message into datagrams of `size` bytes."""
        cdef cmsghdr *control = <cmsghdr *>(self.controls + index * CONTROL_BYTES)
        header.msg_control = control
        header.msg_controllen = CMSG_SPACE(sizeof(uint16_t))
        control.cmsg_level = SOL_UDP
        control.cmsg_type = UDP_SEGMENT
        control.cmsg_len = CMSG_LEN(sizeof(uint16_t))
        (<uint16_t *>CMSG_DATA(control))[0] = size

    cdef bint writable(self) noexcept:
        """Wait briefly for space in the send buffer; return True if there is some."""
        cdef pollfd request
        request.fd = self.fd
        request.events = POLLOUT
        request.revents = 0
        return poll(&request, 1, SEND_TIMEOUT_MS) > 0


cdef list in_runs(list outbox):
    """Sort outgoing datagrams so that those of equal size and destination are adjacent.

    Such a run can be passed to the kernel in one piece (UDP_SEGMENT). Each call's messages keep
    their order, because the first sort key is the number of earlier datagrams of the same call.
    Among equals, larger datagrams come first, because a run may end with a shorter one.
    """
    cdef Py_ssize_t start
    cdef list ordered
    if len(outbox) < 3:
        return outbox
    ordered = []
    for start in range(0, len(outbox), SORT_WINDOW):
        order_window(outbox, start, min(len(outbox) - start, SORT_WINDOW), ordered)
    return ordered


cdef order_window(list outbox, Py_ssize_t start, int count, list ordered):
    """Sort `count` outgoing datagrams, starting at index `start`, and append them to `ordered`.

    Datagrams of equal size and destination become adjacent, and each call's messages keep their
    order.
    """
    cdef unsigned char ranks[SORT_WINDOW]  # by the lowest bits of a call's hash
    cdef uint64_t keys[SORT_WINDOW]
    cdef uint64_t rank, destination, size
    cdef uint32_t call_hash
    cdef int i
    cdef tuple entry
    cdef bytes data
    cdef Transaction transaction
    memset(ranks, 0, SORT_WINDOW)
    for i in range(count):
        entry = <tuple>outbox[start + i]
        data = <bytes>entry[0]
        transaction = <Transaction>entry[3]
        rank = 0
        # a stateless response has no ordering constraint with other messages
        if transaction is not None or (<const unsigned char *>data)[0] != c"S":
            call_hash = 0 if transaction is None else transaction.call_id_hash
            if not call_hash:
                call_hash = datagram_call_id_hash(data)
            rank = ranks[call_hash % SORT_WINDOW]
            ranks[call_hash % SORT_WINDOW] += 1
        destination = (<uint64_t><size_t><void *>entry[1] >> 4) & 0xFFFFFFFFu
        size = 0xFFFF - min(PyBytes_GET_SIZE(data), 0xFFFF)
        keys[i] = rank << 56 | destination << 24 | size << 8 | <uint64_t>i
    sort(keys, count)
    for i in range(count):
        ordered.append(outbox[start + (keys[i] & 0xFF)])


cdef void sort(uint64_t *keys, int count) noexcept:
    """Sort `keys` in place with Shell sort, which suits few, mostly ordered keys."""
    cdef int gap = 1
    cdef int i, j
    cdef uint64_t key
    while gap < count // 3:
        gap = 3 * gap + 1
    while gap:
        for i in range(gap, count):
            key = keys[i]
            j = i
            while j >= gap and keys[j - gap] > key:
                keys[j] = keys[j - gap]
                j -= gap
            keys[j] = key
        gap //= 3
