cimport cython

@cython.final
cdef class Features:
    cdef dict _feature_by_class
    cdef public object dialogs, topology  # hooks.pxd cimports this file through the context
    cdef public tuple on_foreign_route
    cdef public tuple on_in_dialog_request
    cdef public tuple on_request
    cdef public tuple save_registration
    cdef public tuple delay_register_response
    cdef public tuple serves_realm
    cdef public tuple is_challenge_response
    cdef public tuple is_trusted
    cdef public tuple local_name_for
    cdef public tuple select_contacts
    cdef public tuple triggers_push
    cdef public tuple find_target
    cdef public tuple on_default_target
    cdef public tuple check_destination
    cdef public tuple before_relay
    cdef public tuple create_fork
    cdef public tuple on_long_wait
    cdef public tuple on_wait_ended
    cdef public tuple on_fork_failed
    cdef public tuple on_fork_succeeded
    cdef public tuple delay_branch
    cdef public tuple on_branch_unreachable
    cdef public tuple delay_stateless
    cpdef object get(self, object feature_class)
