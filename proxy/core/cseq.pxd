from proxy.core.forwarding cimport ForwardingState
from proxy.sip.message cimport Message, parse

cdef int CSEQ

cpdef Message copy_response_with_cseq(Message response, unsigned int cseq)
