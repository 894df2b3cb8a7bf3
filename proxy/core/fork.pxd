cimport cython
from proxy.core.cseq cimport answered_as
from proxy.core.hooks cimport DialogObserver, Feature, topology_of
from proxy.dialog.route_set cimport names_target, target_of
from proxy.registrar.lookup cimport Target
from proxy.core.branch cimport Branch, BranchUser, grouped, still_at, where_is
from proxy.core.signing.flow_token cimport contact_at, tell_caller
from proxy.core.next_hop.flows cimport address_now
from proxy.core.privacy cimport may_withhold
from proxy.core.relay cimport Relay
from proxy.core.targets cimport destination_status
from proxy.core.loop_detection cimport visits
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.message cimport Message, parse
from proxy.sip.patching cimport cancel_for, forwarded_response, response
from proxy.transaction.layer cimport Transaction, TransactionLayer, TransactionUser

cdef Relay SPENT
cdef bytes ELSEWHERE, REFUSED
cdef int BRANCHES, CALLING, CANCEL_PATIENCE, CONTACT, DROP_REPLIES, FINAL, FLOW_FAILED
cdef int FWD_REPLIES, FWD_REQUESTS, LOCATED_TARGETS, LOCATING, MAX_FORWARDS, PROCEEDING, SILENCE
cdef int TM_LOCAL_REPLIES, TM_RELAYED_REPLIES, TM_UAC_TRANSACTIONS, TRANSACTIONS_REFUSED
cdef bytes NOTHING

cdef class ForkUser(TransactionUser):
    cpdef settled(self, Fork context, double now)
    cpdef succeeded(self, Fork context, double now)
    cpdef left(self)

cdef class Fork(BranchUser):
    cdef readonly Transaction server
    cdef public list branches
    cdef public bytes reason
    cdef readonly bint invite
    cdef readonly bint within
    cdef public DialogObserver calls
    cdef public ForkUser user
    cdef public list waiting
    cdef public int turns
    cdef public int open
    cdef public double silence
    cdef public bint rings_on
    cdef public bint hides
    cdef begin(self, ForkUser user, WorkerContext worker, Relay relay, Transaction server)
    @cython.locals(groups=list)
    cpdef start(self, list targets, double now)
    @cython.locals(breadth=int)
    cpdef start_one(self, Target target, double now)
    @cython.locals(breadth=int, group=list)
    cpdef start_next(self, double now)
    @cython.locals(branch=Branch)
    cpdef shut_out(self, Target target, double now)
    @cython.locals(branch=Branch)
    cdef Branch add_branch(self, Target target, int breadth)
    @cython.locals(branch=Branch, address=Address, feature=Feature)
    cpdef start_branch(self, Target target, int breadth, double now)
    cpdef located(self, Branch branch, object located)
    @cython.locals(worker=WorkerContext, relay=Relay, address=Address, listener=int, name=bytes,
                   datagram=bytes, attempt=int, denied=int, call="unsigned int")
    cpdef call(self, Branch branch, double now)
    cdef bint go_by_stream(self, Branch branch, Address address, double now) except *
    @cython.locals(status=int, client=Transaction)
    cpdef receive(self, Branch branch, Message message, double now)
    cpdef spoil(self, Branch branch, Message message, object error, double now)
    cpdef progress(self, Branch branch, int status, Message message, double now)
    @cython.locals(first=bint)
    cpdef succeed(self, Branch branch, int status, Message message, double now)
    cpdef fail(self, Branch branch, int status, double now)
    cpdef bint try_next_address(self, Branch branch, double now) except *
    @cython.locals(other=Target)
    cpdef try_other_flow(self, Branch branch, double now)
    @cython.locals(feature=Feature)
    cpdef close(self, Branch branch, int status, Message message, double now)
    cdef tell_silent(self, Branch branch, Message message)
    @cython.locals(chosen=Branch)
    cpdef forward_best(self, double now)
    cpdef cancel(self, bytes reason, double now)
    cpdef end(self, int status, double now)
    @cython.locals(calls=DialogObserver, heard=list, one=Branch)
    cdef bint leave(self, double now) except *
    @cython.locals(one=Branch)
    cdef list unheard(self)
    @cython.locals(branch=Branch, user=ForkUser)
    cpdef give_away(self, int status, double now)
    @cython.locals(branch=Branch)
    cpdef time_out(self, double now)
    @cython.locals(follows=bint, client=Transaction, successor=Branch)
    cpdef fall_silent(self, Branch branch, double now)
    cdef write_off(self, Branch branch, double now)
    cdef listen_for(self, Branch branch, double seconds, double now)
    @cython.locals(user=ForkUser)
    cpdef exhausted(self, double now)
    cpdef give_up_on(self, Branch branch, double now)
    @cython.locals(branch=Branch, unheard=bint, told=bytes)
    cpdef cancel_open(self, double now)
    cpdef on_timer_c(self, Branch branch, double now)
    @cython.locals(client=Transaction, asked=Message, address=Address)
    cpdef cancel_branch(self, Branch branch, double now)
    @cython.locals(times=int, target=Target, earlier=Target, other=Branch)
    cpdef int tried_before(self, Branch branch) except -1
    @cython.locals(relay=Relay)
    cpdef assure(self, double now)
    @cython.locals(target=Target, reached=bytes, contact=bytes, route=bytes)
    cpdef find_callee(self, Message message, Branch branch, Transaction client)
    @cython.locals(datagram=bytes, sent=bint)
    cpdef forward(self, int status, Message message, Branch branch, double now)
    @cython.locals(message=Message, datagram=bytes)
    cpdef send_failure(self, Branch chosen, double now)
    @cython.locals(branch=Branch)
    cpdef forget_failures(self)
    @cython.locals(branches=list, branch=Branch)
    cpdef Branch chosen(self, int first=*)
    @cython.locals(chosen=Branch)
    cpdef int best_status(self, int first=*) except -1
    cpdef int local_status(self, int status) except -1
    @cython.locals(layer=TransactionLayer, datagram=bytes, key=bytes, way=int)
    cpdef send_cancel(
        self, Transaction client, Message asked, Address address, object owner, double now)
    @cython.locals(relay=Relay)
    cpdef refuse(self, int status, double now)
