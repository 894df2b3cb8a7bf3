cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.changes cimport TableChangeRing
from proxy.shm.inbox cimport Inbox

@cython.final
cdef class ChangeReaderWaker:
    cdef readonly TableChangeRing change_ring
    cdef readonly list reader_eventfds
    cdef unsigned long long write_position_at_last_wakeup
    @cython.locals(reader=Py_ssize_t)
    cpdef wake(self)

@cython.locals(request_id=uint32_t)
cpdef wake_inbox_owner(Inbox inbox, object eventfd)
@cython.locals(inbox=Inbox)
cpdef wake_inbox_owners(dict inboxes, list eventfds)
cpdef signal_eventfd(object eventfd)
