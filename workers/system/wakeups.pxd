cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.changes cimport ChangeRing
from proxy.shm.inbox cimport Inbox

@cython.final
cdef class ChangeRingReaders:
    cdef readonly ChangeRing changes
    cdef readonly list eventfds
    cdef unsigned long long last_wakeup_position
    @cython.locals(reader=Py_ssize_t)
    cpdef wake(self)

@cython.locals(inbox=Inbox, sleep=uint32_t)
cpdef wake_inbox_owners(dict idle_inboxes, list eventfds)
cpdef signal_eventfd(object eventfd)
