cimport cython
from proxy.dialog.nat cimport reached_at
from proxy.dialog.route_set cimport target_of
from proxy.registrar.lookup cimport Target
from proxy.core.relay cimport Relay
from proxy.core.reply cimport ReplyRewriter
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.headers cimport contact_uri
from proxy.sip.message cimport Message
from proxy.sip.uri cimport names_host, parse_uri
from proxy.transaction.layer cimport Transaction, TransactionLayer, TransactionUser

cdef int BRANCHES, CALLING, CANCEL_PATIENCE, CONTACT, FINAL, LOCATING, PROXY_AUTHENTICATE
cdef int SILENCE, SIP_PORT, TIMER_C, TIMER_C_FIRED, TM_TIMEOUT_FINALRESPONSE_INV
cdef int WWW_AUTHENTICATE

cdef class BranchUser:
    cdef readonly WorkerContext worker
    cdef readonly Relay relay
    cdef public int final_status
    cdef public int unheeded
    cdef public bint cancelled
    cdef readonly unsigned int number
    cdef bytes dialog_key, did
    cdef public ReplyRewriter rewriter
    cpdef receive(self, Branch branch, Message message, double now)
    cpdef spoil(self, Branch branch, Message message, object error, double now)
    cpdef located(self, Branch branch, object located)
    cpdef assure(self, double now)
    cpdef fail(self, Branch branch, int status, double now)
    cpdef fall_silent(self, Branch branch, double now)
    cpdef give_up_on(self, Branch branch, double now)
    cpdef on_timer_c(self, Branch branch, double now)

@cython.final
cdef class Branch(TransactionUser):
    cdef readonly Target target
    cdef public int status
    cdef public unsigned int number
    cdef public Message response
    cdef public bytes datagram
    cdef public bytes reached
    cdef public tuple edits
    cdef public bint heard
    cdef public double rang_at
    cdef public BranchUser context
    cdef readonly int breadth
    cdef public int state
    cdef public Transaction client
    cdef public bint cancel_wanted
    cdef public bint given_up
    cdef public bint written_off
    cdef public double timer_c_at
    cdef public double silent_at
    cdef public Address address
    cdef public tuple addresses
    cdef public int attempt
    cdef begin(self, BranchUser context, Target target, int breadth)
    @cython.locals(context=BranchUser)
    cdef int hear(self, int status, double now) except -1
    @cython.locals(left=double, layer=TransactionLayer)
    cpdef watch(self, WorkerContext worker, double now)

@cython.locals(target=Target, groups=list)
cpdef list grouped(list targets)
@cython.locals(value=bytes)
cpdef bytes where_is(Message response, Target target, Address seen)
cpdef bytes still_at(Message response, Target target, Address seen)
