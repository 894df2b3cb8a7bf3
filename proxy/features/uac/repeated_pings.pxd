cimport cython

from proxy.core.context cimport WorkerContext
from proxy.core.next_hop.moved_phones cimport find_moved_party
from proxy.core.probes cimport PendingProbes, Probe
from proxy.dialog.billing.last_seen cimport decides_billed_time, store_last_seen
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.store cimport DialogStore
from proxy.dialog.timers.ping_round cimport PingRound
from proxy.dialog.tracker cimport DialogTracker
from proxy.dialog.view cimport Party
from proxy.features.uac.dialog_client cimport via_branch_hash_input
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.transaction.layer cimport Transaction

cdef BytesBuilder _builder
cdef bytes _CSEQ_HEADER
cdef long long MAX_CSEQ
cdef int DIALOG_PINGS

cdef class _RepeatedPing(Probe):
    cdef PingRepeater repeater
    cdef bytes dialog_key, callee_tag
    cdef bint is_caller, is_evidence
    cdef long long cseq, sent_cseq
    cdef Py_ssize_t branch_at, cseq_at
    @cython.locals(p="const unsigned char *", cseq_end=Py_ssize_t)
    cdef advance(self, bytes branch)
    @cython.locals(dialog=Dialog)
    cpdef on_final_status(self, int status)
    cpdef on_no_response(self)

@cython.final
cdef class _PingedCall(PingRound):
    cdef long long answered_at, repeats_until
    cdef _RepeatedPing to_caller, to_callee

@cython.final
cdef class PingRepeater:
    cdef WorkerContext worker
    cdef DialogTracker tracker
    cdef object _send_ping, _on_status
    cdef dict _calls, _older_calls
    cdef double _forget_at
    @cython.locals(party=Party, call=_PingedCall, method=str, store=DialogStore)
    cpdef on_round_stored(self, Dialog dialog, list pings)
    @cython.locals(call=_PingedCall, is_evidence=bint, datagram=bytes, ping=_RepeatedPing)
    cpdef on_ping_accepted(self, Party party, long long cseq, Transaction client)
    @cython.locals(call=_PingedCall, now="long long", interval_s="long long", next_check_at="long long")
    cpdef bint repeat_round(self, Dialog dialog) except -1
    @cython.locals(worker=WorkerContext, branch=bytes, probes=PendingProbes)
    cdef _RepeatedPing _ping(self, Party party, long long cseq, _RepeatedPing previous)
    @cython.locals(call=_PingedCall, cas_token="unsigned long long", reload_count="unsigned int")
    cpdef store_last_seen(self, Dialog dialog)
    @cython.locals(dialog=Dialog)
    cpdef store_ping_support(self, Party party)
    cdef _keep_round(self, _PingedCall call, Dialog dialog, unsigned long long cas_token, unsigned int reload_count)
    @cython.locals(call=_PingedCall, dialog=Dialog, party=Party)
    cdef give_up(self, _RepeatedPing ping, int status)
    cdef _PingedCall _find(self, bytes key)
    cdef _remember(self, bytes key, _PingedCall call)
