cimport cython
from libc.stdint cimport uint32_t, uint64_t

from proxy.registrar.ping_counts cimport PingResponses
from proxy.shm.inbox cimport InterProcessQueue
from proxy.shm.draining_calls cimport CallIdsOfDrainingWorker
from proxy.shm.shards cimport CallIdToWorkerMap
from proxy.shm.process_table cimport Counters
from proxy.sip.scanner cimport datagram_call_id_hash
from workers.system.wakeups cimport wake_inbox_owners

cdef int FIRST_STREAM_LISTENER_ID, _PASSED_TO_OTHER_WORKER_COUNTER_ID, _INBOX_FULL_COUNTER_ID


@cython.final
cdef class DrainingWorker:
    cdef readonly int worker_index
    cdef readonly CallIdsOfDrainingWorker call_id_hashes
    cdef readonly InterProcessQueue inbox
    cdef readonly tuple old_listener_id_by_current_id


@cython.final
cdef class CallToWorkerDispatcher:
    cdef readonly int worker_index
    cdef public CallIdToWorkerMap call_id_shard_table
    cdef readonly list inboxes
    cdef readonly list worker_wakeup_fds
    cdef readonly Counters counters
    cdef readonly dict workers_to_wake
    cdef readonly list draining_workers
    cdef public PingResponses received_keepalive_responses
    cpdef bint pass_stateful_request_to_owner_worker(
        self, int listener, bytes sockaddr, bytes data
    ) except *
    @cython.locals(call_id_hash="uint32_t", owner=int)
    cpdef bint pass_to_owner_worker(
        self, int listener, bytes sockaddr, uint64_t received_ns, bytes data
    ) except *
    @cython.locals(draining=DrainingWorker, old_listener=int)
    cpdef bint pass_to_draining_worker(
        self, uint32_t call_id_hash, int listener, bytes sockaddr, uint64_t received_ns, bytes data
    ) except *
    cdef _push_to_inbox(
        self, int worker_index, InterProcessQueue inbox, int listener, bytes sockaddr,
        uint64_t received_ns,
        bytes data
    )
    cpdef wake_sleeping_workers(self)
