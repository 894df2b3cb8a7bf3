cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.sip.message cimport Message

cdef int FROM, P_ASSERTED_IDENTITY
cdef Py_ssize_t MAX_CDR_FIELD_BYTES

@cython.locals(changes=HeaderChanges, message=Message, caller=bytes, asserted=list)
cpdef bytes encode_invoice_numbers(ForwardingState forwarding)
@cython.locals(start=Py_ssize_t, colon=Py_ssize_t, end=Py_ssize_t, is_only_host=bint)
cdef bytes _user_part(bytes address)
