cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.request cimport ServerRequest
from proxy.sip.message cimport Message

cdef int REFER_TO, REPLACES

@cython.locals(index=int, letter=int)
cpdef bint may_reference_dialog(Message request) except -1

cdef class DialogReferenceTranslator(Feature):
    @cython.locals(received=ServerRequest)
    cpdef before_relay(self, object request, list targets)
