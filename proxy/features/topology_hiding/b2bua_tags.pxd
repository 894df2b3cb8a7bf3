cimport cython

from proxy.dialog.topology_hiding cimport Hidden
from proxy.features.topology_hiding.call_ids cimport call_id_meant, call_id_shown
from proxy.core.signing.encryption cimport opened, remember, sealed
from proxy.features.topology_hiding.external_headers cimport rewritten
from proxy.core.signing.signer cimport Signer
from proxy.sip.grammar cimport cut, holds
from proxy.sip.message cimport Message, parse

cdef bytes BEGINNING, BOUND
cdef int CALL_ID, CSEQ, FROM, REPLACES, TAG_BYTES, TO


@cython.final
cdef class Party:
    cdef readonly bytes side, did, tag


@cython.locals(texts=list)
cpdef Party party_of(Signer signer, bytes tag)
@cython.locals(party=Party)
cpdef bytes tag_meant(Signer signer, bytes tag)
@cython.locals(did=bytes, name=bytes, made=bytes)
cpdef bytes tag_shown(Signer signer, Hidden hidden, bytes side, bytes tag)
@cython.locals(changes=dict, caller=bytes)
cpdef dict names_shown(Signer signer, Hidden hidden, bint to_callee, Message message)
@cython.locals(changes=dict, header=int, tag=bytes, shift="long long")
cpdef dict own_names(Signer signer, Hidden hidden, bint to_callee, Message message)
@cython.locals(ways=bytes)
cpdef bytes ways_shown(Hidden hidden, bint to_callee)
@cython.locals(changes=dict, header=int, tag=bytes, shift="long long")
cpdef dict names_meant(Signer signer, Message message, bytes ways)
@cython.locals(changes=dict, header=int, tag=bytes)
cpdef Message as_meant(Signer signer, Message response)
@cython.locals(at="int *", index=int)
cpdef dict retagged(Message message, int header, bytes tag)
@cython.locals(changes=dict, index=int)
cpdef dict renumbered(Message message, long long by)
