cimport cython

@cython.final
cdef class FeatureRegistry:
    cdef dict _feature_by_class
    # Untyped, because hooks.pxd cimports this file through the context.
    cdef public object dialog_observer, topology_hiding_filter
    cdef public tuple hooks_for_on_unsigned_route_header
    cdef public tuple hooks_for_on_in_dialog_request
    cdef public tuple hooks_for_on_request
    cdef public tuple hooks_for_save_registration
    cdef public tuple hooks_for_delay_register_response
    cdef public tuple hooks_for_serves_realm
    cdef public tuple hooks_for_has_credentials_with_fresh_nonce
    cdef public tuple hooks_for_is_in_trust_domain
    cdef public tuple hooks_for_find_trunk
    cdef public tuple hooks_for_select_contacts
    cdef public tuple hooks_for_method_triggers_push_notification
    cdef public tuple hooks_for_target_from_route_token
    cdef public tuple hooks_for_on_relay_without_explicit_target
    cdef public tuple hooks_for_check_destination
    cdef public tuple hooks_for_before_relay
    cdef public tuple hooks_for_create_fork
    cdef public tuple hooks_for_on_invite_still_ringing
    cdef public tuple hooks_for_on_ringing_ended
    cdef public tuple hooks_for_on_policy_suspended_after_failure
    cdef public tuple hooks_for_on_policy_resumed_after_failure
    cdef public tuple hooks_for_on_all_branches_failed
    cdef public tuple hooks_for_on_fork_succeeded
    cdef public tuple hooks_for_delay_branch
    cdef public tuple hooks_for_on_branch_unreachable
    cdef public tuple hooks_for_delay_stateless_forwarding
    cpdef object get(self, object feature_class)
