cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.inbox cimport Inbox

@cython.locals(request_id=uint32_t)
cpdef bint push_and_wake(Inbox inbox, object eventfd, bytes data) except -1
