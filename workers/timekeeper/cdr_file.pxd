cimport cython

from proxy.sip.grammar cimport find_text

@cython.locals(did=bytes)
cdef bytes _cdr_fingerprint(bytes line)
