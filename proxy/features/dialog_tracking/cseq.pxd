cimport cython

from proxy.dialog.dialog cimport Dialog
from proxy.dialog.cseq_shift cimport came_as, sent_as
from proxy.dialog.tracker cimport Tracker
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.cseq cimport answered_as
from proxy.core.relay cimport Relay
from proxy.sip.message cimport Message, parse

cdef int CSEQ

@cython.locals(message=Message, number="unsigned int", changes=HeaderChanges)
cpdef renumber(Relay relay, Dialog dialog)
cpdef name_refer(Relay relay, Dialog dialog)
@cython.locals(dialog=Dialog, number="unsigned int")
cpdef Message unshifted(Tracker tracker, Message response)
