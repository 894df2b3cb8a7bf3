cimport cython
from proxy.core.forwarding cimport ForwardingState
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.withheld cimport is_withheld
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.sip.grammar cimport contains_text, find_byte
from proxy.sip.message cimport Message

cdef int FROM, P_ASSERTED_IDENTITY
cdef Py_ssize_t MAX_CDR_FIELD_BYTES
cdef BytesBuilder _buffer

@cython.locals(changes=HeaderChanges, message=Message, sender=bytes, asserted=bytes)
cpdef bytes encode_invoice_numbers(ForwardingState forwarding)
@cython.locals(line=bytes, values=list)
cdef bytes _find_asserted_identity(HeaderChanges changes)
@cython.locals(p="const unsigned char *", start=Py_ssize_t, colon=Py_ssize_t, end=Py_ssize_t)
cdef int _add_user_part(bytes address) except -1
