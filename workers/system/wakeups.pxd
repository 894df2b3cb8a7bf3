cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.changes cimport ChangeLogRingBuffer
from proxy.shm.inbox cimport InterProcessQueue

@cython.final
cdef class ChangeLogNotifier:
    cdef readonly ChangeLogRingBuffer change_ring
    cdef readonly list reader_eventfds
    cdef unsigned long long write_position_at_last_wakeup
    @cython.locals(reader=Py_ssize_t)
    cpdef wake_readers(self)

@cython.locals(request_id=uint32_t)
cpdef wake_process_reading_inbox(InterProcessQueue inbox, object eventfd)
@cython.locals(inbox=InterProcessQueue)
cpdef wake_inbox_owners(dict inboxes, list eventfds)
cpdef signal_eventfd(object eventfd)
