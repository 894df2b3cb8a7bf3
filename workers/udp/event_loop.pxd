cimport cython
from proxy.core.proxy_core cimport ProxyCore
from proxy.core.context cimport WorkerContext
from proxy.shm.flood_guard cimport FloodGuard
from proxy.shm.inbox cimport InterProcessQueue
from proxy.shm.process_table cimport Counters
from proxy.transaction.layer cimport Transaction, TransactionLayer
from workers.udp.dispatch cimport CallToWorkerDispatcher
from workers.udp.lease_fence cimport LeaseFence
from workers.udp.loop_io cimport BatchSocket, Poller
from workers.udp.stream_sender cimport StreamSender
from workers.udp.traffic cimport TrafficStats
from workers.system.wakeups cimport ChangeLogNotifier

cdef int DATAGRAMS_FROM_OTHER_WORKERS, WORKER_WAKEUPS_BY_IPC_MESSAGE
cdef int RECEIVED_DATAGRAMS
cdef int SEND_ERRORS, SENT_DATAGRAMS, DATAGRAMS_DROPPED_AFTER_WORKER_STALL, EVENT_LOOP_ITERATIONS
cdef int _MAX_DATAGRAMS_PER_BATCH, _EVENT_COUNT_IF_NOT_POLLED, TRANSPORT_ERROR_STIMULUS
cdef double _TIMER_SLACK_S, _SLEEP_TO_BATCH_KEEPALIVE_RESPONSES_S, _TIMEOUT_CALLBACK_INTERVAL_S
cdef double _PERIODIC_TASK_INTERVAL_S
cdef double _DISCARD_QUEUE_AFTER_STALL_S, _MIN_STALL_S, _TIMER_DELAY_AFTER_STALL_S
cdef double _EPOLL_INTERVAL_UNDER_LOAD_S, _MAX_PROCESSING_TIME_BEFORE_SEND_S, _HEARTBEAT_INTERVAL_S
cdef Py_ssize_t _MIN_DATAGRAMS_PER_BATCH

@cython.final
cdef class WorkerEventLoop:
    cdef readonly ProxyCore proxy_core
    cdef readonly WorkerContext worker
    cdef readonly TransactionLayer transaction_layer
    cdef readonly Counters counters
    cdef readonly list sockets
    cdef public list sockets_being_read
    cdef public Poller poller
    cdef int ready_epoll_event_count
    cdef readonly dict socket_by_listener
    cdef readonly CallToWorkerDispatcher call_dispatcher
    cdef readonly InterProcessQueue ipc_inbox
    cdef readonly int wake_fd
    cdef readonly ChangeLogNotifier waker_for_table_change_readers
    cdef readonly object resolver
    cdef dict active_dns_lookups, waiting_lookups_by_dns_query
    cdef readonly FloodGuard flood_guard
    cdef public LeaseFence lease_fence
    cdef public object cluster_wait
    cdef readonly list timeout_check_callbacks
    cdef double next_timeout_check_at
    cdef readonly list once_per_second_tasks
    cdef double next_once_per_second_run_at
    cdef public double last_iteration_at
    cdef double sockets_emptied_at
    cdef readonly object backlog_monitor
    cdef bint is_monitoring_backlog
    cdef double timers_resume_at
    cdef readonly TrafficStats traffic_stats
    cdef readonly long long queue_delay_ns
    cdef readonly long long oldest_backlog_wait_ns
    cdef readonly double last_received_at
    cdef double last_timers_run_at
    cdef public double max_next_sleep_s
    cdef public StreamSender stream_sender
    cdef public object call_id_publisher_while_draining
    cdef Py_ssize_t pending_keepalive_response_count
    cdef bint must_pause_briefly, has_unread_datagrams
    cdef double next_epoll_under_load_at
    cdef readonly Py_ssize_t batch_size
    cdef double cpu_seconds_after_last_full_batch
    cdef readonly dict read_handler_by_fd
    cdef list ready_read_handlers
    cdef readonly list deferred_callbacks
    cdef readonly dict background_steps
    @cython.locals(other_events=list, now=double)
    cpdef list run_until_heartbeat_or_control_event(self, double last_heartbeat_at)
    @cython.locals(batch=list, count=Py_ssize_t, is_full=bint, inbox_batch=list,
                   received_ns="long long", inbox_received_ns="long long", elapsed_s=double)
    cpdef bint run_iteration(self) except *
    @cython.locals(stalled_s=double)
    cdef bint _begin_iteration(self) except -1
    cdef _run_callbacks(self, list callbacks)
    @cython.locals(response_count=Py_ssize_t)
    cdef _decide_wait_for_keepalive_responses(self, Py_ssize_t count, bint has_backlog)
    @cython.locals(count=Py_ssize_t, received=Py_ssize_t, now=double, max_wait_ns="long long",
                   sock=BatchSocket)
    cdef Py_ssize_t receive_batch(self, long long now_ns, list batch) except -1
    @cython.locals(index=int)
    cdef bint _may_be_readable(self, BatchSocket sock) except -1
    cdef _record_queue_delay(self, long long waited_ns, bint is_full)
    @cython.locals(previous=double, cpu_s=double)
    cdef _adapt_batch_size(self, bint is_full)
    @cython.locals(delay_s=double)
    cdef _report_queue_delay(self, long long now_ns)
    @cython.locals(wall_ns="long long")
    cdef long long _update_clocks(self) except? 0
    @cython.locals(count=Py_ssize_t)
    cdef _discard_stale_datagrams(self, double stalled_s)
    cdef _on_stall(self, double stalled_s)
    cpdef run_timers(self, double now)
    @cython.locals(layer=TransactionLayer, acks=list, outbox=list)
    cpdef send_queued_messages(self)
    @cython.locals(datagrams=list, failed=list, sender=BatchSocket)
    cdef _send_batch(self, list outbox)
    @cython.locals(transaction=Transaction)
    cpdef on_send_failures(self, list failed_entries)
    @cython.locals(other_events=list)
    cpdef list wait_for_events(self)
    @cython.locals(other_events=list, index=int, fd=int)
    cdef list _poll(self, double timeout_s)
    @cython.locals(sock=BatchSocket)
    cdef bint _is_socket_being_read(self, int fd) except -1
    @cython.locals(wait_s=double, now=double)
    cpdef double poll_timeout_s(self) except *

