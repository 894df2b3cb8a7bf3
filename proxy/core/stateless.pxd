cimport cython
from proxy.core.proxy_request cimport ProxyRequest, request_from
from proxy.core.hooks cimport DialogObserver, topology_of
from proxy.dialog.nat cimport reached_at
from proxy.dialog.route_set cimport target_of
from proxy.registrar.lookup cimport Target, target_for
from proxy.core.targets cimport target_within
from proxy.core.signing.flow_token cimport contact_at, tell_caller
from proxy.core.relay cimport Relay
from proxy.core.route cimport took_our_own
from proxy.core.targets cimport destination_status
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address
from proxy.sip.headers cimport Via
from proxy.sip.message cimport Message
from proxy.sip.patching cimport forwarded_response
from proxy.sip.uri cimport parse_uri

cdef int CONTACT, DROP_REPLIES, DROP_REQUESTS, FWD_REPLIES, FWD_REQUESTS, MAX_BREADTH
cdef int OWN_TAG_BYTES, RECORD_ROUTE, ROUTE, SL_RECEIVED_ACKS, STATELESS_REQUESTS
cdef int STATELESS_RESPONSES, VIA

@cython.locals(calls=DialogObserver, top=Via, below=Via, address=Address, towards=int, vias=list)
cpdef send_back(WorkerContext worker, Message message, Address source, int listener)
@cython.locals(calls=DialogObserver)
cpdef pass_back(WorkerContext worker, Address address, int towards, Address source, int listener,
                Message message)
@cython.locals(calls=DialogObserver)
cpdef pass_ack(ProxyRequest request, bint renames)
@cython.locals(status=int)
cdef bint is_wanted(Message response) except *
@cython.locals(upstream=Message)
cdef bint is_overtaken(WorkerContext worker, Message response) except *
@cython.locals(contact=bytes, reached=bytes, route=bytes)
cdef tuple edits_of(WorkerContext worker, Message response, Address source, int listener)
@cython.locals(relay=Relay, calls=DialogObserver, target=Target, address=Address, way=int,
               branch=bytes)
cpdef bint ack_passed_on(WorkerContext worker, Message ack, Address source, int listener) except -1
@cython.locals(worker=WorkerContext, tag=bytes)
cpdef send_ack(ProxyRequest request, bint renames)
@cython.locals(calls=DialogObserver, targets=list, target=Target, breadth=int)
cpdef bint send_on(ProxyRequest request, bint renames) except *
cpdef list targets_of(ProxyRequest request)
@cython.locals(worker=WorkerContext, host=bytes, phones=list, phone=Target, where=bytes)
cpdef bint is_from_phone(ProxyRequest request) except *
@cython.locals(address=Address)
cpdef send_to(ProxyRequest request, Target target, int breadth)
@cython.locals(worker=WorkerContext, relay=Relay, listener=int, branch=bytes)
cpdef send_at(ProxyRequest request, Target target, Address address, int breadth)
