cimport cython
from proxy.registrar.lookup cimport Target
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.nat cimport caller_reached_at
from proxy.core.signing.signer cimport Signer
from proxy.core.signing.flow_token cimport contact_at, flow_token, reach_in
from proxy.core.next_hop.flows cimport flow_name
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.next_hop.locate cimport NextHop, known_hop, next_hop, spoken_as
from proxy.core.privacy cimport withholds_identity
from proxy.core.local_names cimport Identity
from proxy.core.context cimport WorkerContext
from proxy.sip.address cimport Address, address_reached
from proxy.sip.draft cimport Draft
from proxy.sip.grammar cimport holds
from proxy.sip.headers cimport Via, contact_uri
from proxy.sip.message cimport Message
from proxy.sip.patching cimport forwarded_request, top_via_fixed
from proxy.sip.uri cimport Uri, parse_uri
from proxy.sip.fast_request cimport sent_on

cdef int DEFAULT_MAX_FORWARDS
cdef int DEFAULT_BREADTH
cdef Py_ssize_t REMEMBERED_BYTES
cdef int LITERALS
cdef int STREAM_LISTENERS
cdef bytes FULL_BREADTH
cdef dict NO_ORIGINALS
cdef list NO_ROUTES
cdef Draft _draft
cdef int CONTACT, FROM, MAX_BREADTH, ROUTE, TO
cdef tuple IDENTITY, REFRESHING
cdef bytes CALLEE, CALLER, CALLER_AT, NAMES

@cython.final
cdef class Relay:
    cdef readonly WorkerContext worker
    cdef public Message message
    cdef readonly int listener
    cdef readonly bint invite
    cdef public bytes request_uri
    cdef public bytes top_via
    cdef public bytes origin
    cdef readonly Address source
    cdef public int drop_routes
    cdef public bint drop_last
    cdef public bint record_route
    cdef public HeaderChanges changes
    cdef readonly dict originals
    cdef public int leave_by
    cdef public long long loop
    cdef public list left
    cdef public bytes did
    cdef public Dialog dialog
    cdef public unsigned int number
    cdef public bytes tokens
    cdef public bint from_caller
    cdef bytes caller_token
    cdef public list brought
    cdef public bint has_media
    cdef public bytes account
    cdef public bytes party_tokens, referred_uri
    cdef public bytes path
    cdef public bint hides_path
    cdef public object hiding
    cpdef begin(self, WorkerContext worker, Message message, Address source, int listener)
    @cython.locals(source=Address)
    cpdef bytes fix_via(self)
    cpdef HeaderChanges amended(self)
    cpdef rename(self, int header, bytes value)
    cpdef redirect(self, bytes uri)
    cdef take_whole_route(self, bytes did, bytes tokens)
    cpdef bytes other_side(self, bytes contact)
    @cython.locals(message=Message, index=int, reach=bytes, contact=bytes)
    cpdef tell_new_address(self)
    @cython.locals(values=list)
    cpdef list routes(self)
    @cython.locals(routes=list, joined=bytes)
    cpdef long long sign(self) except *
    @cython.locals(address=Address, hop=NextHop)
    cpdef Address find(self, Target target, object asking)
    @cython.locals(found=Address)
    cpdef Address known_address(self, Target target)
    @cython.locals(text=bytes)
    cpdef remember(self, Target target, Address address)
    cdef bytes named(self, Target target)
    @cython.locals(routes=list, found=Uri)
    cpdef Uri next_hop(self, Target target)
    @cython.locals(identity=Identity, chosen=int)
    cpdef int way_out(self, Target target, Address address) except -2
    @cython.locals(signer=Signer, aim="unsigned long long")
    cpdef bytes branch(self, Target target, int attempt)
    @cython.locals(identity=Identity, changes=HeaderChanges, insert=Draft, request_uri=bytes,
                   drop=int, edits=tuple, message=Message, hops=int, routes=list, strict=bint,
                   own_lines=bytes, via=bytes, top_via=bytes, lines=bytes, usual=bytes,
                   place=bytes, contact=bytes)
    cpdef bytes build(self, Target target, bytes branch, int listener, int breadth)
    @cython.locals(index=int)
    cdef tuple limit_breadth(self, tuple edits, Draft insert, int breadth)
    @cython.locals(value=bytes)
    cpdef int breadth(self) except -1
    @cython.locals(identity=Identity, message=Message, cookie=bytes, tokens=bytes, called=bytes,
                   route=bytes)
    cdef add_path(self, Draft insert, int listener, Target target)
    cdef add_record_routes(self, Draft insert, int listener, Target target)
    @cython.locals(uri=Uri, name=bytes)
    cdef bytes called_by(self)
    @cython.locals(message=Message)
    cdef bint names_us(self, Target target) except -1
    @cython.locals(uri=Uri)
    cdef find_caller(self)
    @cython.locals(signer=Signer, call_id=bytes, reach=bytes, contact=bytes, tokens=bytes)
    cdef bytes flow_tokens(self, Target target)
    @cython.locals(message=Message, names=list)
    cpdef show_names(self)
    cdef add_own_route(
        self, Draft insert, bytes route, bytes double, bytes tokens, bytes cookie
    )
