cimport cython
from proxy.constants cimport reason_phrase
from proxy.registrar.domains cimport Domains
from proxy.registrar.lookup cimport Target, target_for
from proxy.registrar.save cimport RegisterResult
from proxy.features.auth.authentication cimport User
from proxy.features.auth.fast_digest cimport usual_user
from proxy.api.slots cimport known
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.pending cimport Pending
from proxy.core.privacy cimport caller_of, is_nobody, realm_shown
from proxy.core.relay cimport Relay
from proxy.core.runner cimport Server
from proxy.core.request cimport Outcome, ServerRequest
from proxy.features.dialog_tracking.call_tracker cimport CallTracker
from proxy.sip.address cimport Address
from proxy.sip.grammar cimport cut, holds
from proxy.sip.headers cimport NameAddr
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, uri_with

cdef list FORGOTTEN
cdef bytes LIMIT, NO_PHONE, OVERLOAD, PIPE, REQUEST
cdef int FROM, P_ASSERTED_IDENTITY, P_PREFERRED_IDENTITY, REMOTE_PARTY_ID, TO
cdef int REGISTRAR_ACCEPTED_REGS, REGISTRAR_REJECTED_REGS

@cython.locals(target=Target)
cdef check_targets(WorkerContext worker, list targets)

@cython.final
cdef class Request(ServerRequest):
    @cython.locals(worker=WorkerContext, called=Uri)
    cpdef list lookup(self, object uri=*)
    cdef Uri _parsed_uri(self)
    @cython.locals(worker=WorkerContext, domains=Domains, host=bytes, home=bytes, caller=Uri,
                   end=Py_ssize_t)
    cdef bint _is_from_colleague(self) except *
    @cython.locals(calls=CallTracker, relay=Relay)
    cpdef bint create_dialog(self, str flags=*, int timeout=*, object tag=*) except *
    @cython.locals(dialog=Dialog)
    cpdef bint join_profile(self, object name, object value=*, object limit=*) except *
    @cython.locals(dialog=Dialog)
    cpdef bint leave_profile(self, object name, object value=*) except *
    @cython.locals(calls=CallTracker)
    cpdef bint fix_route(self) except *
    cpdef record_route(self)
    @cython.locals(lines=HeaderChanges)
    cpdef add_header(self, object name, object value, Target target=*)
    cpdef int remove_header(self, object name) except -1
    cpdef replace_header(self, object name, object value)
    cpdef change_uri(self, object user=*, object host=*, object port=*)
    cpdef change_from(self, object display=*, object uri=*, object user=*, object host=*)
    cpdef change_to(self, object display=*, object uri=*, object user=*, object host=*)
    @cython.locals(phrase=bytes)
    cpdef reply(self, int status, object reason=*, object headers=*, object body=*)
    @cython.locals(worker=WorkerContext, local=Address, result=RegisterResult, accepted=bint)
    cpdef save(self)
    cpdef drop(self)
    cpdef Outcome relay(self, list targets=*, object timeout=*, object silence=*, bint ring_on=*)
    @cython.locals(calls=CallTracker)
    cdef Dialog _dialog(self)
    cpdef _rename(self, int header, object display, object uri, object user, object host)

@cython.locals(made=Request)
cpdef Request request_from(WorkerContext worker, Message message, Address source, int listener)


@cython.final
cdef class Authorizing:
    cdef Request request
    cdef bytes realm
    cdef object www
    cdef bint own


@cython.locals(made=Authorizing)
cdef Authorizing authorizing(Request request, bytes realm, object www, bint own)
