cimport cython

from proxy.core.signing.signer cimport Signer
from proxy.shm.packed cimport drafted, fixed
from proxy.sip.draft cimport Draft
from proxy.sip.grammar cimport same_text

cdef int LATEST, MAC_BYTES
cdef bytes AS_IT_IS, FROM_URL, ROOM, TO_URL
cdef tuple WORDS
cdef Draft _draft

@cython.locals(text=bytes, mac="unsigned long long", whole=bytearray, made=bytes)
cpdef bytes sealed(Signer signer, bytes bound, list texts, bint packs=*)
@cython.locals(known=tuple, whole=bytearray, found=bytes, mac="unsigned long long", texts=list)
cpdef list opened(Signer signer, bytes bound, bytes text, bint packs=*)
cpdef int remember(dict known, bytes name, object meaning) except -1
@cython.locals(at=Py_ssize_t)
cdef int cover(Signer signer, unsigned long long mac, bytearray whole) except -1
@cython.locals(p="unsigned char *", i=Py_ssize_t)
cdef int blend(bytearray whole, Py_ssize_t at, unsigned long long word) except -1
@cython.locals(p="const unsigned char *", draft=Draft, start=Py_ssize_t, at=Py_ssize_t,
               end=Py_ssize_t, stop=Py_ssize_t, word=bytes, byte=bytes)
cdef bytes packed(bytes text)
@cython.locals(word=bytes, byte=bytes)
cdef bytes unpacked(bytes text)
