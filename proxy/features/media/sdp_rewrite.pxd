cimport cython
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.anchoring cimport MediaAnchor, is_media_anchored, load_media_session, store_media_session
from proxy.features.media.commands cimport RelayLeg, call_id_at_media_relay
from proxy.features.media.relays cimport MediaRelayClient
from proxy.features.media.session cimport MediaSession, decode_media_session, sender_receiver_tags, PartySdp
from proxy.gateways.selection cimport GatewaySelector
from proxy.sip.message cimport Message
from proxy.sip.sdp cimport extract_sdp

cdef unsigned int FLAG_RECORDED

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
    cdef int sent_command_count, failed_write_count
    @cython.locals(relay_client=MediaRelayClient, is_offer=bint)
    cdef send_sdp_to_relay(self, MediaSession session)
    cdef bint _select_next_relay(self, MediaSession session) except -1
    @cython.locals(is_foreign=bint)
    cdef _assign_relay(self, str relay_name, MediaSession session)
    @cython.locals(is_answer=bint, is_new_to_relay=bint, sender_tag=bytes, command=dict)
    cdef send_command(self, MediaSession session)
    @cython.locals(current_dialog=Dialog, session=MediaSession, rewritten_sdp=bytes, stored=bytes, is_answer=bint)
    cpdef _on_relay_response(self, dict ng_response)
    cdef bint _retry_or_fail_over(self, MediaSession session, dict ng_response) except -1
    @cython.locals(is_last_attempt=bint, must_leave=bint)
    cdef bint _store_result(self, MediaSession session, dict ng_response, bytes rewritten_sdp) except -1
    cdef _note_answerer(self, MediaSession session)
    cdef _fail(self)

cdef bint _has_hung_up(Dialog dialog) except -1
cdef bint _may_have_failed_over(Dialog dialog) except -1
cdef bytes _sdp_for_relay(MediaSession session, bytes sender_tag, bytes sdp)
@cython.locals(text=bytes, cached=bytes, current_dialog=Dialog, session=MediaSession,
               rewrite=PendingSdpRewrite)
cpdef rewrite_sdp(MediaAnchor media, Dialog dialog, Message message, RelayLeg receiver, object callback)
cdef _on_message_without_sdp(MediaAnchor media, Dialog dialog, MediaSession session, Message message)
