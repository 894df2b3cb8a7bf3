cimport cython
from proxy.core.context cimport WorkerContext
from proxy.features.media.bencode cimport add_bencoded, bencode_loads
from proxy.gateways.selection cimport GatewaySelector
from proxy.gateways.gateway cimport Gateway
from proxy.shm.gateway_table cimport GatewayTable
from proxy.sip.bytes_builder cimport BytesBuilder
from proxy.transaction.timers cimport TimerOwner

cdef int IS_DOWN_FIELD

cdef class NgCommand(TimerOwner):
    cdef MediaRelayClient client
    cdef str relay_name
    cdef bytes cookie, datagram
    cdef object callback
    cdef int send_count
    cdef double first_retransmission_at
    cdef bint is_error_expected, is_delete_command
    cdef send(self, double now)
    cpdef on_timer(self, int timer, double now)

cdef class MediaRelayClient(TimerOwner):
    cdef readonly WorkerContext worker
    cdef readonly GatewayTable relay_health_table
    cdef public object datagram_sender
    cdef bytes cookie_prefix
    cdef unsigned long long cookie_counter
    cdef BytesBuilder ng_command_builder
    cdef readonly dict pending_commands, relays_by_name, relay_sets_by_number
    cdef public object deletes_for_down_relays
    cdef readonly object liveness
    cdef dict silences
    cdef object unsent_delete_commands
    cdef int deletes_in_flight
    cdef bint is_timer_running
    cdef start_timer(self, double now, double seconds)
    @cython.locals(command=NgCommand)
    cpdef on_timer(self, int timer, double now)
    cpdef GatewaySelector select_relays(self, bytes key, object set_number=*)
    @cython.locals(builder=BytesBuilder, cookie=bytes, command=NgCommand)
    cdef NgCommand _create_command(self, str relay_name, dict fields, object on_response)
    cdef _finish(self, NgCommand command, dict response)
    @cython.locals(command=NgCommand)
    cdef _send_queued_deletes(self)
    @cython.locals(pending=NgCommand)
    cpdef send_command(
        self, str relay_name, dict command, object on_response, bint is_error_expected=*
    )
    @cython.locals(cookie=bytes, body=bytes, command=NgCommand, response=dict)
    cpdef on_datagram(self, bytes datagram)
    cdef on_timeout(self, NgCommand command)
    @cython.locals(member=Gateway)
    cpdef set_relay_health(self, str relay_name, bint is_down)
    @cython.locals(member=Gateway)
    cpdef bint is_relay_down(self, str relay_name) except -1
    @cython.locals(fields=dict, command=NgCommand)
    cpdef delete_session(self, str relay_name, bytes session_id, object on_response, bytes tag=*)

cpdef dict parse_ng_response(bytes body, bint is_for_delete=*)
