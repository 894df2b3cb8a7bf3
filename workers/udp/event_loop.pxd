cimport cython
from proxy.limits.overload cimport Shedder
from proxy.core.proxy_core cimport ProxyCore
from proxy.core.context cimport WorkerContext
from proxy.shm.flood_guard cimport FloodGuard
from proxy.shm.inbox cimport Inbox
from proxy.shm.process_table cimport Counters
from proxy.transaction.layer cimport Transaction, TransactionLayer
from workers.udp.dispatch cimport Dispatch
from workers.udp.stream_sender cimport StreamSender
from workers.udp.traffic cimport Traffic
from workers.system.wakeups cimport Readers

cdef int HANDED_IN, INBOX_WAKEUPS, NEIGHBOUR_DATAGRAMS, RECEIVED_DATAGRAMS
cdef int SEND_ERRORS, SENT_DATAGRAMS, STALE_DATAGRAMS, TURNS
cdef int BATCH, EVENTS, TRANSPORT_ERROR
cdef double BRIEF, NAP, OFTEN, SECOND, STALE_SECONDS, LONG_TURN
cdef Py_ssize_t FEWEST

@cython.final
cdef class EventLoop:
    cdef readonly ProxyCore core
    cdef readonly WorkerContext worker
    cdef readonly TransactionLayer layer
    cdef readonly Counters counters
    cdef readonly list sockets
    cdef public list reading
    cdef public dict by_descriptor
    cdef list found
    cdef readonly dict senders
    cdef readonly Dispatch dispatch
    cdef readonly Inbox inbox
    cdef readonly int wake_fd
    cdef readonly Readers readers
    cdef readonly object resolver
    cdef readonly FloodGuard guard
    cdef readonly list waits
    cdef double waits_at
    cdef readonly list each_second
    cdef double second_at
    cdef public double taken_at
    cdef double emptied_at
    cdef readonly Traffic traffic
    cdef readonly long long waited_ns
    cdef readonly long long standing_ns
    cdef readonly double heard_at
    cdef double passed_at
    cdef public double longest
    cdef public StreamSender streams
    cdef public object keeping
    cdef Py_ssize_t pongs
    cdef bint may_nap
    cdef readonly Py_ssize_t most
    cdef double worked
    cdef public dict neighbours
    cdef public list lent
    @cython.locals(batch=list, count=Py_ssize_t, more=bint, handed_in=list, stood_still=double,
                   received_ns="long long", handed_ns="long long")
    cpdef bint take(self) except *
    @cython.locals(pongs=Py_ssize_t)
    cdef gather_pongs(self, Py_ssize_t count, bint more)
    @cython.locals(count=Py_ssize_t, received=Py_ssize_t, now=double, most_ns="long long",
                   reading=list)
    cdef Py_ssize_t receive(self, long long now_ns, list batch) except -1
    cdef look_at(self, long long waited_ns, bint is_full)
    @cython.locals(before=double, took=double)
    cdef fit(self, bint is_full)
    @cython.locals(shedder=Shedder, waited=double, standing=double)
    cdef watch_queues(self, long long now_ns)
    cdef object tell_time(self)
    @cython.locals(count=Py_ssize_t)
    cdef Py_ssize_t help_out(self, long long now_ns, long long most_ns, list batch) except -1
    @cython.locals(count=Py_ssize_t)
    cdef discard(self, double stood_still)
    cpdef let_time_pass(self, double now)
    @cython.locals(outbox=list, datagrams=list, failed=list)
    cpdef flush(self)
    @cython.locals(transaction=Transaction)
    cpdef report(self, list failed)
    @cython.locals(ready=list, others=list, event=tuple)
    cpdef list rest(self, object poll)
    @cython.locals(wait=double)
    cpdef double poll_timeout(self) except *

