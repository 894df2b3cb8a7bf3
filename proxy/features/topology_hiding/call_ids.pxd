cimport cython

from proxy.core.signing.encryption cimport decrypt_token, put_in_bounded_cache, encrypt_identifier
from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.dialog.feature_state.topology_hiding cimport TopologyHidingState
from proxy.sip.grammar cimport Bytes, contains_text, find_byte
from proxy.sip.scanner cimport hash_call_id

cdef bytes _CALL_ID_ENCRYPTION_CONTEXT, _WORKER_AFFINITY_SUFFIX_ALPHABET, FLAG_AES_SIV
cdef int MAX_CALL_ID_BYTES, _FIRST_NON_ASCII_CODE
cdef unsigned int _FNV_PRIME_INVERSE, FNV_PRIME, SHARD_COUNT

cpdef TopologyHidingState create_hiding_state(BranchAndRouteSigner signer, bytes flags, bytes call_id_prefix)
cpdef bint has_released_cipher(TopologyHidingState hiding_state) except -1
@cython.locals(prefix=bytes, is_released=bint, cache_key=bytes, cached=bytes, texts=list)
cpdef bytes external_call_id(
    BranchAndRouteSigner signer, TopologyHidingState hiding_state, bytes call_id, bytes caller_tag
)
@cython.locals(
    letters=Bytes, count=int, i=int, j=int, partial_hash="unsigned int",
    third_letter="unsigned int", before_last="unsigned int",
)
cdef bytes _worker_affinity_suffix(unsigned int prefix_hash, unsigned int target_hash)
@cython.locals(offset=Py_ssize_t, texts=list)
cpdef bytes internal_call_id(BranchAndRouteSigner signer, bytes call_id)
