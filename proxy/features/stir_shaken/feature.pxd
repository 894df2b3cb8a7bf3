cimport cython

from proxy.core.forwarding cimport ForwardingState
from proxy.core.fork cimport Fork
from proxy.core.header_changes cimport HeaderChanges
from proxy.core.hooks cimport Feature
from proxy.core.proxy_request cimport ProxyRequest
from proxy.features.stir_shaken.numbers cimport calling_number
from proxy.features.stir_shaken.verstat cimport set_verstat
from proxy.transaction.timers cimport TimerOwner

cdef class StirShakenCallState(TimerOwner):
    cdef ProxyRequest request
    cdef dict call_states_by_invite, cdr_fields_stored_in_dialog
    cdef object verification_result, last_marked, signed_uri_and_headers
    cdef str verified_caller, key_name, attestation_level, requested_origid, signed_origid
    cdef long long received_at, signed_at_unix_s
    cdef list added_header_lines
    @cython.locals(request=ProxyRequest, fork=Fork, is_finished=bint)
    cpdef on_timer(self, int timer, double now)
    cdef copy_from(self, StirShakenCallState original)
    cdef bint needs_new_signature(self) except -1
    cdef update_verstat(self, bint prefers_from)
    cdef update_cdr(self)
    @cython.locals(forwarding=ForwardingState, changes=HeaderChanges)
    cdef tuple _current_uri_and_headers(self)

cdef class StirShaken(Feature):
    cdef public dict signers
    cdef public bint prefers_from
    cdef public object verifier
    cdef readonly dict call_states_by_invite
    @cython.locals(call=StirShakenCallState)
    cpdef StirShakenCallState get_or_create_call_state(self, ProxyRequest request)
    @cython.locals(state=StirShakenCallState)
    cpdef copy_call_state(self, ProxyRequest original, ProxyRequest request)
    @cython.locals(call=StirShakenCallState)
    cpdef before_relay(self, object request, list targets)
    @cython.locals(call=StirShakenCallState)
    cpdef object create_fork(self, ForwardingState forwarding_state)

@cython.locals(feature=StirShaken, call=StirShakenCallState)
cpdef bint attest(ProxyRequest request, object level, object origid=*, object key=*) except -1
