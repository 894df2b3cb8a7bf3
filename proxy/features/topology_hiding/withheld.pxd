cimport cython
from proxy.sip.message cimport Message

@cython.locals(index=int)
cpdef list list_revealing_headers(Message message, list texts)
