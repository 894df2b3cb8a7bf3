cimport cython

from proxy.dialog.feature_state.topology_hiding cimport TopologyHidingState, build_topology_hiding_contact
from proxy.core.signing.encryption cimport encrypt_token
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message

cdef int CONTACT
cdef BytesBuilder _message_buffer

@cython.locals(info=bytes)
cpdef bytes _external_contact(BranchAndRouteSigner signer, TopologyHidingState hiding_state,
    bytes party, bytes contact)
@cython.locals(changes=dict, contact=bytes, index=int)
cpdef dict header_changes_to_hide_contacts(
    BranchAndRouteSigner signer, TopologyHidingState hiding_state, bytes party, Message message
)
@cython.locals(data=bytes, draft=BytesBuilder, offset=int, index=int, last_index=int, line=int,
               new_value=bytes)
cpdef bytes rewrite_message(
    Message message, dict header_changes, bytes extra_header_lines=*, bytes new_request_uri=*
)
cpdef remove_header_lines(dict changes, Message message, int first_line)
@cython.locals(index=int, indexes=list)
cpdef list header_line_indexes(Message message, int header)
