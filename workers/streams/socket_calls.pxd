cpdef list wait_epoll(int poller, double seconds)
cpdef tuple accept_connection(int fd)
cpdef int connect_error(int fd) except -1
cpdef send_quick_ack(int fd)
cpdef bytes receive(int fd)
cpdef Py_ssize_t transmit(int fd, bytes data) except -1
