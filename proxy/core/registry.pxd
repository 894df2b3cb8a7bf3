cimport cython

@cython.final
cdef class Features:
    cdef dict _feature_by_class
    # Untyped, because hooks.pxd cimports this file through the context.
    cdef public object dialog_observer, topology_filter
    cdef public tuple on_unsigned_route_hooks
    cdef public tuple on_in_dialog_request_hooks
    cdef public tuple on_request_hooks
    cdef public tuple save_registration_hooks
    cdef public tuple delay_register_response_hooks
    cdef public tuple serves_realm_hooks
    cdef public tuple responds_to_recent_challenge_hooks
    cdef public tuple is_in_trust_domain_hooks
    cdef public tuple local_host_name_for_peer_hooks
    cdef public tuple select_contacts_hooks
    cdef public tuple triggers_push_hooks
    cdef public tuple target_from_route_token_hooks
    cdef public tuple on_relay_without_targets_hooks
    cdef public tuple check_destination_hooks
    cdef public tuple before_relay_hooks
    cdef public tuple create_fork_hooks
    cdef public tuple on_invite_still_ringing_hooks
    cdef public tuple on_ringing_ended_hooks
    cdef public tuple on_fork_failed_hooks
    cdef public tuple on_fork_succeeded_hooks
    cdef public tuple delay_branch_hooks
    cdef public tuple on_branch_unreachable_hooks
    cdef public tuple delay_stateless_forwarding_hooks
    cpdef object get(self, object feature_class)
