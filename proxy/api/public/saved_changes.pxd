cimport cython
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.forwarding cimport ForwardingState
from proxy.registrar.lookup cimport Target
from proxy.sip.message cimport Message

@cython.final
cdef class SavedChanges:
    cdef Message _received_message, _message_with_body_set_by_policy
    cdef bytes _request_uri
    cdef list _added_header_lines
    cdef tuple _header_edits

@cython.locals(changes=HeaderChanges, saved=SavedChanges)
cpdef SavedChanges checkpoint_request_changes(
    ForwardingState forwarding_state, Message received_request
)
@cython.locals(changes=HeaderChanges)
cpdef bytes roll_back_request_changes(
    ForwardingState forwarding_state, Message received_request, SavedChanges checkpoint,
    Target target
)
cdef _restore_headers(
    ForwardingState forwarding_state, HeaderChanges changes, SavedChanges saved, bint keeps_from_to
)
cdef _copy_header_changes_to_target(HeaderChanges changes, SavedChanges saved, Target target)
