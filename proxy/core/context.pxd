cimport cython
from proxy.versions.hlc cimport HybridClock
from proxy.dialog.tracker cimport DialogTracker
from proxy.limits.overload cimport LoadShedder
from proxy.registrar.save cimport Registrar
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.emergency cimport EmergencyMatcher
from proxy.core.local_names cimport ServerIdentity
from proxy.core.async_operations cimport RunningAsyncOperations
from proxy.core.registry cimport FeatureRegistry
from proxy.shm.flows cimport FlowTables
from proxy.shm.process_table cimport Counters
from proxy.transaction.layer cimport TransactionLayer

@cython.final
cdef class WorkerContext:
    cdef readonly TransactionLayer transaction_layer
    cdef readonly BranchAndRouteSigner branch_and_route_signer
    cdef public ServerIdentity server_identity
    cdef readonly Registrar registrar
    cdef readonly Counters counters
    cdef readonly object log
    cdef public object next_hop_resolver
    cdef readonly FeatureRegistry features
    cdef public double timer_c_s
    cdef public bint forwards_503
    cdef public double dns_failover_timeout_s
    cdef public double trying_delay_s
    cdef public double invite_timeout_s
    cdef public EmergencyMatcher emergency_call_matcher
    cdef readonly RunningAsyncOperations pending_policy_operations
    cdef readonly object policy_error_counter
    cdef readonly LoadShedder load_shedder
    cdef public object policy_reply_handler
    cdef public object running_policy
    cdef readonly dict internal_message_handlers
    cdef public object hand_over_to_call_id_owner, send_to_anycast_peers
    cdef public object nat_ping_scheduler
    cdef public DialogTracker dialog_tracker
    cdef public FlowTables open_connection_tables
    cdef public object tcp_selector_for_large_requests
    cdef readonly HybridClock record_version_clock
    cdef readonly dict ip_literal_address_cache
    cdef readonly double now
    cdef readonly long long wall
    cdef readonly long long wall_ms
    cpdef set_time(self, double monotonic, long long wall_ms)
