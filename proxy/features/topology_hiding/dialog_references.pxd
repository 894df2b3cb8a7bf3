cimport cython
from proxy.core.hooks cimport Feature
from proxy.core.request cimport ServerRequest
from proxy.sip.message cimport Message

cdef int REFER_TO, REPLACES

cpdef bint is_refer(Message request) except -1
@cython.locals(index=int, letter=int)
cpdef bint may_reference_dialog(Message request) except -1

cdef class DialogReferenceTranslator(Feature):
    @cython.locals(received=ServerRequest)
    cpdef before_relay(self, object request, list targets)
