cimport cython

from proxy.core.signing.encryption cimport opened, remember, sealed
from proxy.core.signing.signer cimport Signer
from proxy.sip.grammar cimport Bytes, find_byte
from proxy.sip.scanner cimport hash_call_id

cdef bytes BOUND, LETTERS
cdef int CALL_ID_BYTES, MOST
cdef unsigned int BACK, FNV_PRIME, SHARDS

@cython.locals(name=bytes, made=bytes, texts=list)
cpdef bytes call_id_shown(Signer signer, bytes prefix, bytes call_id, bytes caller)
@cython.locals(letters=Bytes, count=int, i=int, k=int, one="unsigned int", third="unsigned int",
               before_last="unsigned int")
cdef bytes ending(unsigned int begun, unsigned int wanted)
@cython.locals(at=Py_ssize_t, texts=list)
cpdef bytes call_id_meant(Signer signer, bytes call_id)
