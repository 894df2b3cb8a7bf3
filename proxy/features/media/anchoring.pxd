cimport cython
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.media.commands cimport RelayLeg, call_id_at_media_relay, dialog_caller_tag
from proxy.features.media.quality cimport parse_media_relay_quality_stats
from proxy.features.media.relays cimport MediaRelayClient
from proxy.features.media.session cimport MediaSession, decode_media_session, sender_receiver_tags, PartySdp
from proxy.gateways.selection cimport GatewaySelector
from proxy.sip.message cimport Message
from proxy.sip.sdp cimport extract_sdp

cdef unsigned int FLAG_CDR_WRITE_STARTED, FLAG_USES_MEDIA_RELAY

cpdef bint is_media_anchored(Dialog dialog) except -1

@cython.final
cdef class MediaAnchor:
    cdef readonly WorkerContext worker
    cdef readonly MediaRelayClient relay_client
    cdef readonly set session_ids_being_deleted, relays_with_playback_error
    cdef public str music_on_hold_path
    cdef public bint allows_handover
    cdef public object on_move_requested
    cpdef bint anchor_call(self, Dialog dialog, MediaSession session) except -1
    @cython.locals(tracker=DialogTracker, reloaded=Dialog)
    cpdef Dialog reload_dialog(self, Dialog dialog)
    @cython.locals(text=bytes, cached=bytes, current_dialog=Dialog, session=MediaSession,
                   rewrite=PendingSdpRewrite)
    cdef rewrite_sdp(self, Dialog dialog, Message message, RelayLeg receiver, object callback)
    cdef _on_message_without_sdp(self, Dialog dialog, MediaSession session, Message message)
    cdef _delete_session(
        self, Dialog dialog, MediaSession session, str relay_name, bytes session_id, object on_deleted)
    @cython.locals(session=MediaSession, session_id=bytes)
    cpdef release_relay_sessions(self, Dialog dialog)
    @cython.locals(current_dialog=Dialog, stats=dict)
    cpdef on_session_deleted(self, Dialog dialog, bytes session_id, str recording, dict ng_response)

@cython.final
cdef class PendingSdpRewrite:
    cdef MediaAnchor media_anchor
    cdef Dialog dialog
    cdef Message message
    cdef bytes sdp, sdp_for_relay, encoded_stored_session
    cdef MediaSession session
    cdef GatewaySelector relay_selector
    cdef object callback
    cdef RelayLeg receiver
    cdef bint is_subsequent_offer, is_offer_replayed
    cdef str relay_name
    cdef int sent_command_count
    @cython.locals(relay_client=MediaRelayClient, is_offer=bint)
    cdef send_sdp_to_relay(self, MediaSession session)
    cdef bint _select_next_relay(self, MediaSession session) except -1
    cdef _assign_relay(self, str relay_name, MediaSession session)
    @cython.locals(is_answer=bint, command=dict)
    cdef send_command(self, MediaSession session)
    @cython.locals(current_dialog=Dialog, session=MediaSession, rewritten_sdp=bytes, stored=bytes)
    cpdef _on_relay_response(self, dict ng_response)
    cdef bint _retry_or_fail_over(self, MediaSession session, dict ng_response) except -1
    cdef _store_result(self, MediaSession session, dict ng_response, bytes rewritten_sdp)
    cdef _fail(self)

cdef bytes _sdp_for_relay(MediaSession session, bytes sender_tag, bytes sdp)
cpdef MediaSession load_media_session(Dialog dialog)
cpdef store_media_session(Dialog dialog, MediaSession session)
