cimport cython
from libc.stdint cimport uint32_t

from proxy.shm.draining_calls cimport CallIdsOfDrainingWorker
from proxy.shm.inbox cimport InterProcessQueue
from proxy.shm.process_table cimport Counters
from proxy.shm.shards cimport CallIdToWorkerMap
from proxy.sip.address cimport Address
from proxy.sip.scanner cimport datagram_call_id_hash
from workers.system.wakeups cimport wake_inbox_owners

cdef int LISTENER_ID_FOR_IPC_MESSAGES, DATAGRAMS_TO_OTHER_WORKERS, IPC_MESSAGES_LOST_TO_FULL_INBOX
cdef bytes SIP_STATUS_LINE_PREFIX, _PREFIX_OF_SEND_FAILURE_REPORT


@cython.final
cdef class WorkerDispatcher:
    cdef readonly object process_context
    cdef readonly object worker_table
    cdef readonly list inboxes
    cdef readonly CallIdToWorkerMap call_id_shard_table
    cdef readonly Counters counters
    cdef readonly list draining_workers
    cdef set _serving_workers
    cdef readonly dict inboxes_to_wake
    cdef readonly object seen_worker_table_version
    cpdef dispatch(self, uint32_t call_id_hash, int listener, Address source, long long received_ns,
                  bytes data)
    cpdef notify_worker_of_send_failure(self, bytes raw_message)
    @cython.locals(worker_index=int, inbox=InterProcessQueue)
    cdef _push_to_worker_inbox(self, uint32_t call_id_hash, int listener, bytes sockaddr,
        long long received_ns, bytes data)
    @cython.locals(worker_index=int, shard_owner=int, draining_calls=CallIdsOfDrainingWorker)
    cdef int _find_owning_worker(self, uint32_t call_id_hash) except -1
    cpdef wake_workers(self)
