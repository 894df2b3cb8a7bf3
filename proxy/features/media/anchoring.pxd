cimport cython
from proxy.core.context cimport WorkerContext
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.media.commands cimport RelayLeg, call_id_at_media_relay, dialog_caller_tag
from proxy.features.media.quality cimport parse_media_relay_quality_stats
from proxy.features.media.relays cimport MediaRelayClient
from proxy.features.media.session cimport MediaSession, decode_media_session

cdef unsigned int FLAG_CDR_WRITE_STARTED, FLAG_USES_MEDIA_RELAY

cpdef bint is_media_anchored(Dialog dialog) except -1

@cython.final
cdef class MediaAnchor:
    cdef readonly WorkerContext worker
    cdef readonly MediaRelayClient relay_client
    cdef readonly set session_ids_being_deleted, relays_with_playback_error
    cdef public str music_on_hold_path
    cdef public bint allows_handover, has_strict_source
    cdef public object mover
    cdef readonly object link_addresses
    cpdef send_sdp_command(self, Dialog dialog, RelayLeg leg, str relay_name, dict command, object on_done)
    cpdef bint anchor_call(self, Dialog dialog, MediaSession session) except -1
    @cython.locals(tracker=DialogTracker, reloaded=Dialog)
    cpdef Dialog reload_dialog(self, Dialog dialog)
    cdef _delete_session(
        self, Dialog dialog, MediaSession session, str relay_name, bytes session_id, object on_deleted)
    @cython.locals(session=MediaSession, session_id=bytes)
    cpdef release_relay_sessions(self, Dialog dialog)
    @cython.locals(current_dialog=Dialog, stats=dict)
    cpdef on_session_deleted(self, Dialog dialog, bytes session_id, str recording, dict ng_response)

cpdef MediaSession load_media_session(Dialog dialog)
cpdef bint store_media_session(Dialog dialog, MediaSession session, bint retries=*) except -1
