from proxy.core.forwarding cimport ForwardingState
from proxy.sip.message cimport Message, parse

cdef int CSEQ

cpdef Message response_with_cseq(Message message, unsigned int cseq)
