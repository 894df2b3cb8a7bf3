"""Direct socket system calls on file descriptors.

No Python socket objects are created, and all reads share one buffer.
"""
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.errno cimport EAGAIN, EINTR, errno

import os

cdef extern from "sys/socket.h" nogil:
    ssize_t recv(int fd, void *buffer, size_t size, int flags)
    ssize_t send(int fd, const void *data, size_t size, int flags)
    ctypedef unsigned int socklen_t
    struct sockaddr:
        pass
    struct sockaddr_storage:
        pass
    int accept4(int fd, sockaddr *name, socklen_t *size, int flags)
    int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
    int setsockopt(int fd, int level, int name, const void *value, socklen_t size)
    int MSG_DONTWAIT, MSG_NOSIGNAL, SOCK_CLOEXEC, SOCK_NONBLOCK, SOL_SOCKET, SO_ERROR

cdef extern from "netinet/in.h" nogil:
    int IPPROTO_TCP

cdef extern from "netinet/tcp.h" nogil:
    int TCP_QUICKACK

cdef extern from "sys/epoll.h" nogil:
    ctypedef union epoll_data_t:
        int fd
    struct epoll_event:
        unsigned int events
        epoll_data_t data
    int epoll_wait(int poller, epoll_event *events, int max_events, int milliseconds)

cdef enum:
    BUFFER_BYTES = 65_536
    MAX_EVENTS = 256

cdef unsigned char _buffer[BUFFER_BYTES]
cdef epoll_event _events[MAX_EVENTS]


cpdef list wait_epoll(int poller, double seconds):
    """Wait up to `seconds` for epoll events; return each as mask << 32 | descriptor."""
    cdef int milliseconds = <int>(seconds * 1_000 + 0.999)
    cdef int count, i
    cdef list ready = []
    with nogil:
        count = epoll_wait(poller, _events, MAX_EVENTS, milliseconds)
    if count < 0 and errno != EINTR:
        raise OSError(errno, os.strerror(errno))
    for i in range(count):
        ready.append(<long long>_events[i].events << 32 | _events[i].data.fd)
    return ready


cpdef tuple accept_connection(int fd):
    """Accept a connection and return (descriptor, sockaddr), or None if none is pending."""
    cdef sockaddr_storage name
    cdef socklen_t size = sizeof(name)
    cdef int accepted_fd = accept4(fd, <sockaddr *>&name, &size, SOCK_NONBLOCK | SOCK_CLOEXEC)
    if accepted_fd < 0:  # the backlog is empty, or the client has gone
        return None
    return accepted_fd, PyBytes_FromStringAndSize(<char *>&name, size)


cpdef int connect_error(int fd) except -1:
    """Return the errno of a failed outbound connect (SO_ERROR), or 0 on success."""
    cdef int value = 0
    cdef socklen_t size = sizeof(value)
    if getsockopt(fd, SOL_SOCKET, SO_ERROR, &value, &size) < 0:
        return errno
    return value


cpdef send_quick_ack(int fd):
    """Send a TCP ACK immediately (TCP_QUICKACK), although there is no data to send.

    The peer's next write may wait for the ACK (Nagle's algorithm), which is otherwise delayed by 40
    ms.
    """
    cdef int value = 1
    setsockopt(fd, IPPROTO_TCP, TCP_QUICKACK, &value, sizeof(value))


cpdef bytes receive(int fd):
    """Read without blocking; return b"" at end of input or None if no data is ready."""
    cdef ssize_t size
    while True:
        size = recv(fd, _buffer, BUFFER_BYTES, MSG_DONTWAIT)
        if size >= 0:
            return PyBytes_FromStringAndSize(<char *>_buffer, size)
        if errno == EAGAIN:
            return None
        if errno != EINTR:
            raise OSError(errno, os.strerror(errno))


cpdef Py_ssize_t transmit(int fd, bytes data) except -1:
    """Write without blocking and return the number of bytes accepted; may raise OSError."""
    cdef ssize_t size
    cdef int flags = MSG_DONTWAIT | MSG_NOSIGNAL
    while True:
        size = send(fd, PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), flags)
        if size >= 0:
            return size
        if errno == EAGAIN:
            return 0
        if errno != EINTR:
            raise OSError(errno, os.strerror(errno))
