cimport cython
from proxy.registrar.lookup cimport Target
from proxy.core.header_changes cimport HeaderChanges, contact_uri_set_by_policy
from proxy.core.local_names cimport ServerIdentity
from proxy.core.forwarding cimport ForwardingState
from proxy.sip.message cimport Message
from proxy.sip.patching cimport build_forwarded_response

cdef int FROM, REQUIRE, TO

@cython.final
cdef class Reply:
    cdef readonly Message message, outgoing_message
    cdef readonly Target target
    cdef readonly HeaderChanges changes
    cdef readonly bint dropped
    @cython.locals(required=list)
    cpdef drop(self)

@cython.final
cdef class ReplyRewriter:
    cdef readonly ForwardingState forwarding
    cdef readonly ServerIdentity server_identity
    cdef readonly object on_reply
    cdef readonly bytes contact_set_by_policy
    @cython.locals(reply=Reply, changes=HeaderChanges)
    cpdef bytes rewrite_response(
        self, Message message, Target target, bytes added_header_lines, tuple header_edits
    )
    @cython.locals(message=Message, originals=dict, to_value=bytes)
    cpdef _undo_request_header_changes(self, Reply reply)
