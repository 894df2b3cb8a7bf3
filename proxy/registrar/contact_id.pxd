cimport cython

from proxy.shm.opensips_hash cimport opensips_hash

cdef long long _CONTACT_HASH_MASK

@cython.locals(bucket="long long", aor_hash="long long", contact_hash="long long")
cpdef long long contact_id(bytes aor, bytes contact, bytes call_id=*) except? 0
