cimport cython
from proxy.versions.hlc cimport HybridClock
from proxy.dialog.tracker cimport Tracker
from proxy.limits.overload cimport Shedder
from proxy.registrar.save cimport Registrar
from proxy.core.signing.signer cimport Signer
from proxy.core.local_names cimport Identity
from proxy.core.pending cimport Pendings
from proxy.core.registry cimport Features
from proxy.shm.flows cimport Flows
from proxy.shm.process_table cimport Counters
from proxy.transaction.layer cimport TransactionLayer

@cython.final
cdef class WorkerContext:
    cdef readonly TransactionLayer layer
    cdef readonly Signer signer
    cdef public Identity identity
    cdef readonly Registrar registrar
    cdef readonly Counters counters
    cdef readonly object log
    cdef public object resolve
    cdef readonly type request_class
    cdef readonly Features features
    cdef public double timer_c
    cdef public double failover
    cdef public double trying_after
    cdef public double answer_time
    cdef public object emergency
    cdef readonly Pendings pendings
    cdef readonly object mistakes
    cdef readonly Shedder shedder
    cdef public object on_reply
    cdef readonly dict internal_messages
    cdef public object hand_over, tell_nodes
    cdef public object nat_pings
    cdef public Tracker dialogs
    cdef public Flows flows
    cdef public object large_requests
    cdef readonly HybridClock clock
    cdef readonly dict literals
    cdef readonly double now
    cdef readonly long long wall
    cdef readonly long long wall_ms
    cpdef set_time(self, double monotonic, long long wall_ms)
