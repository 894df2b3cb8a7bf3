from proxy.core.relay cimport Relay
from proxy.sip.message cimport Message, parse

cdef int CSEQ

cpdef Message answered_as(Message message, unsigned int number)
