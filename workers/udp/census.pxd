cimport cython

from proxy.shm.draining_calls cimport CallIdsOfDrainingWorker
from proxy.sip.scanner cimport datagram_call_id_hash
from proxy.transaction.layer cimport Transaction
from proxy.transaction.matching cimport TransactionTable
from proxy.transaction.timers cimport prefetch_item

cdef int _STATE_COMPLETED
cdef Py_ssize_t _PREFETCH_DISTANCE

@cython.final
cdef class TransactionCensus:
    cdef readonly Py_ssize_t pending_count, pending_invite_count
    @cython.locals(buckets=list, index=Py_ssize_t, transaction=Transaction, is_pending=bint, is_completed_ping=bint)
    cdef _scan(self, TransactionTable table, bint is_server, CallIdsOfDrainingWorker calls)
