cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.shm.flows cimport FlowTables
from proxy.shm.inbox cimport InterProcessQueue
from proxy.sip.address cimport Address
from proxy.streams.header_scan cimport is_response
from workers.system.wakeups cimport wake_inbox_owners

cdef int STREAMS_PROCESS_STATE_ACCEPTING


@cython.final
cdef class StreamSender:
    cdef readonly FlowTables open_connection_tables
    cdef readonly list inboxes
    cdef readonly list streams_process_eventfds
    cdef readonly dict processes_to_wake
    cdef list deferred_responses
    @cython.locals(datagrams=list, entry=tuple, address=Address, data=bytes)
    cpdef list send_requests(self, list outbox, list failed_entries)
    @cython.locals(responses=list)
    cpdef send_responses(self, list failed_entries)
    @cython.locals(
        address=Address, fallback=Address, flow=uint64_t, process_index=int, inbox=InterProcessQueue
    )
    cdef queue_for_connection_owner(self, tuple outbox_entry, list failed_entries)
    cdef int _select_streams_process(self, Address address) except -2
