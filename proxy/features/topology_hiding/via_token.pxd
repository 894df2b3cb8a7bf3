cimport cython

from proxy.core.signing.encryption cimport decrypt_token
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding cimport TopologyHidingState, find_parameter_value
from proxy.sip.grammar cimport slice_bytes
from proxy.sip.message cimport Message

cdef int _VIA_TOKEN_FIELD_COUNT


@cython.final
cdef class ViaToken:
    cdef bytes direction_or_initial_marker, dialog_id_translation, hidden_via_values
    cdef bytes sender_remote_target, encoded_session_timer
    cdef TopologyHidingState hiding_state


@cython.locals(offset="int *", text=bytes, texts=list, first_field=bytes, token=ViaToken)
cpdef ViaToken read_via_token(BranchAndRouteSigner signer, Message response)
