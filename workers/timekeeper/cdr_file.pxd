cimport cython

from proxy.sip.grammar cimport find_text, slice_bytes, slice_equals

@cython.locals(did=bytes, size=int, answer=int)
cdef bytes _cdr_fingerprint(bytes line)
