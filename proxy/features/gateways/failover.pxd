cimport cython

from proxy.core.branch cimport Branch
from proxy.core.fork cimport Fork
from proxy.core.async_operations cimport AsyncOperation, rounded_timeout_s
from proxy.core.proxy_request cimport ProxyRequest
from proxy.core.forwarding cimport ForwardingState
from proxy.core.relay_future cimport RelayFuture
from proxy.features.gateways.affinity cimport follows_registrations, has_user_affinity
from proxy.features.gateways.channels cimport acquire_channel, release_channel
from proxy.features.gateways.deck_rate cimport order_by_cost
from proxy.features.gateways.gateway_sets cimport FailoverTimeouts
from proxy.features.gateways.gateway_sets cimport Gateways as InstalledGateways
from proxy.features.gateways.related_calls cimport find_gateway_of_related_call
from proxy.features.gateways.results cimport record_gateway_result
from proxy.features.gateways.trunk_auth cimport TrunkAuthentication, can_retry_with_credentials
from proxy.features.spending.admission cimport admit_attempt
from proxy.gateways.selection cimport GatewaySelector, RankedGateways
from proxy.gateways.gateway cimport Gateway, GatewaySet
from proxy.gateways.health cimport postpone_next_probe_call
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri
from proxy.transaction.timers cimport TimerOwner

cdef int STATUS_UNAVAILABLE

cdef class GatewayFailover

cdef class PostDialDelayTimer(TimerOwner):
    cdef GatewayFailover failover
    cdef Branch branch
    cdef double timeout_s
    cdef bint has_expired
    @cython.locals(sent_ms="long long")
    cdef start(self, GatewayFailover failover, Fork fork, double timeout_s)
    @cython.locals(failover=GatewayFailover, fork=Fork, branch=Branch, timed_branch=Branch, target=Target)
    cpdef on_timer(self, int timer, double now)

@cython.final
cdef class GatewayResult:
    cdef public int status
    cdef public Message response
    cdef public Gateway gateway
    cdef public list tried

@cython.final
cdef class GatewayFailover:
    cdef ProxyRequest request
    cdef InstalledGateways gateways
    cdef long long max_attempts
    cdef int first_branch_index
    cdef object failover_statuses, ring_timeout, response_timeout, gateway_set, hash_key
    cdef PostDialDelayTimer post_dial_delay_timer
    cdef object result_converter, budget, refusal
    cdef str load_balancer_resource
    cdef bytes policy_key
    cdef readonly GatewayResult result
    cdef list tried_targets
    cdef bint was_awaited_by_policy, has_failed_on_previous_worker
    cdef int channel_quota_waits
    cdef GatewaySet members
    cdef FailoverTimeouts timeouts
    cdef GatewaySelector selector
    cdef Fork fork
    cdef RelayFuture pending_relay_future
    cdef Gateway gateway, slow_gateway
    cdef bint has_retried_slow_gateway, has_affordable_gateway
    cdef double started_at
    cdef TrunkAuthentication trunk_auth
    cdef init_failover(
        self, ProxyRequest request, long long max_attempts, object failover_statuses,
        object timeout,
        str load_balancer_resource)
    @cython.locals(gateways=InstalledGateways, members=GatewaySet, name=str, resource=str)
    cdef _select_gateway_set(self)
    cdef _create_gateway_selector(self)
    @cython.locals(request=ProxyRequest, tried=list, gateway=Gateway)
    cdef AsyncOperation try_next_gateway(self)
    cdef bint _is_whole_set(self) except -1
    @cython.locals(request=ProxyRequest)
    cdef bint _is_within_budget(self, Gateway gateway) except -1
    cdef bint _is_at_attempt_limit(self) except -1
    @cython.locals(timeout_s=double, timer=PostDialDelayTimer)
    cdef _start_post_dial_delay_timer(self, Fork fork)
    cdef AsyncOperation _continue_after_failure(self, Gateway gateway, Branch branch, bint is_final)
    @cython.locals(wall_ms="long long", gateway=Gateway)
    cdef Gateway _select_gateway(self)
    @cython.locals(request=ProxyRequest, members=GatewaySet, gateway=Gateway)
    cdef Gateway _find_preferred_gateway(self)
    @cython.locals(gateways=InstalledGateways)
    cdef bint _acquire_channel(self, Gateway gateway, bint enforces_limits) except -1
    @cython.locals(request=ProxyRequest, forwarding=ForwardingState, target=Target, entry=list)
    cdef AsyncOperation _start_attempt(self, Gateway gateway)
    @cython.locals(request=ProxyRequest, outcome=RelayFuture, fork=Fork)
    cdef AsyncOperation _send(self, Target target)
    @cython.locals(outcome=RelayFuture, fork=Fork, gateway=Gateway, result=GatewayResult,
                   target=Target, branch=Branch, is_rejected=bint)
    cdef AsyncOperation on_attempt_or_quota_wait_finished(self)
    @cython.locals(accepting_gateway=Gateway, index=Py_ssize_t)
    cdef _on_accepted(self, Fork fork, Gateway current_gateway)

@cython.locals(failover=GatewayFailover)
cpdef object relay_to(
    ProxyRequest request, object gateway_set, object key, long long max_attempts,
    object failover_statuses,
    object timeout, object response_timeout, str load_balancer_resource=*, object convert_result=*,
    object budget=*)
cdef object _default_hash_key(ProxyRequest request, GatewaySet gateway_set)
@cython.locals(request_uri=bytes, uri=Uri, number=bytes, is_rewritten=bint)
cdef Target _build_target_for_gateway(ProxyRequest request, Gateway gateway)
@cython.locals(result_branch=Branch, branch=Branch)
cdef Branch _decisive_branch_for_gateway(Fork fork, Target target)
