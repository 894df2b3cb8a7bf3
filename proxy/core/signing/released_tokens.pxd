cimport cython

from proxy.core.signing.signer cimport BranchAndRouteSigner
from proxy.core.signing.siphash cimport SipHash
from proxy.shm.packed cimport immutable_copy, mutable_copy

cdef int _MAC_BYTES
cdef unsigned long long _MAC_DOMAIN_SEPARATOR, _KEYSTREAM_DOMAIN_SEPARATOR
cdef SipHash _shared_hasher

@cython.locals(mac=object)
cpdef bytes encrypt_released(BranchAndRouteSigner signer, bytes context, bytes plaintext)
@cython.locals(mac="unsigned long long", plaintext=bytes)
cpdef bytes decrypt_released(BranchAndRouteSigner signer, bytes context, bytes encrypted)
@cython.locals(hasher=SipHash)
cdef unsigned long long _compute_mac(BranchAndRouteSigner signer, bytes context, bytes plaintext) except? 0
@cython.locals(
    hasher=SipHash, buffer=bytearray, p="unsigned char *", offset=Py_ssize_t, i=Py_ssize_t,
    word="unsigned long long",
)
cdef bytes _apply_keystream(BranchAndRouteSigner signer, unsigned long long mac, bytes text)
