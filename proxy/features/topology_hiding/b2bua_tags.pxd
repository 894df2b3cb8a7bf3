cimport cython

from proxy.dialog.feature_state.topology_hiding cimport TopologyHidingState, read_hiding_state
from proxy.features.topology_hiding.call_ids cimport internal_call_id, external_call_id, has_released_cipher
from proxy.core.signing.encryption cimport decrypt_token, put_in_bounded_cache, encrypt_identifier
from proxy.features.topology_hiding.external_headers cimport rewrite_message
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.sip.grammar cimport slice_bytes, contains_text
from proxy.sip.message cimport Message, parse

cdef bytes _B2BUA_TAG_PREFIX, _TAG_ENCRYPTION_CONTEXT
cdef int CALL_ID, CSEQ, FROM, REPLACES, MAX_FROM_TO_TAG_BYTES, TO


@cython.final
cdef class DecodedB2buaTag:
    cdef readonly bytes party, dialog_id, tag


@cython.locals(texts=list)
cpdef DecodedB2buaTag decode_b2bua_tag(BranchAndRouteSigner signer, bytes tag)
@cython.locals(party=DecodedB2buaTag)
cpdef bytes decrypt_tag(BranchAndRouteSigner signer, bytes tag)
@cython.locals(did=bytes, is_released=bint, cache_key=bytes, cached=bytes)
cpdef bytes encrypt_tag(
    BranchAndRouteSigner signer, TopologyHidingState hiding_state, bytes party, bytes tag
)
@cython.locals(changes=dict, caller=bytes)
cpdef dict header_changes_to_mask_dialog_ids(
    BranchAndRouteSigner signer, TopologyHidingState hiding_state, bint to_callee, Message message
)
@cython.locals(changes=dict, header=int, tag=bytes, shift="long long")
cpdef dict _header_changes_for_b2bua_mode(
    BranchAndRouteSigner signer, TopologyHidingState hiding_state, bint to_callee, Message message
)
@cython.locals(translation=bytes)
cpdef bytes encode_masking_flags_and_cseq_offset(TopologyHidingState hiding_state, bint to_callee)
@cython.locals(changes=dict, header=int, tag=bytes, shift="long long")
cpdef dict header_changes_to_restore_dialog_ids(
    BranchAndRouteSigner signer, Message message, bytes encoded_masking
)
@cython.locals(changes=dict, header=int, tag=bytes)
cpdef Message unmask_tags_in_response(BranchAndRouteSigner signer, Message response)
@cython.locals(offsets="int *", index=int)
cpdef dict header_changes_to_set_tag(Message message, int header, bytes tag)
@cython.locals(changes=dict, index=int)
cpdef dict header_changes_for_cseq_shift(Message message, long long shift)
