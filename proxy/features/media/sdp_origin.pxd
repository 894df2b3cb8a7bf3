cimport cython
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.tracker cimport DialogTracker
from proxy.features.media.anchoring cimport is_media_anchored, load_media_session
from proxy.features.media.session cimport MediaSession, PartySdp

@cython.final
cdef class _SdpOrigin:
    cdef bytes username_and_session_id, address, sdp_hash
    cdef object version
    cdef bint is_rewritten
    cdef bytes line(self)
    cdef bytes encode(self)

cdef bytes _replace_line(bytes sdp, object line, bytes new_line)
cdef bytes _hash_without_line(bytes sdp, object line)
cdef _SdpOrigin _parse_origin(bytes sdp)
@cython.locals(head=bytes)
cdef _SdpOrigin _decode_origin(bytes stored)
cdef bytes _party_origin_key(object party)
cpdef bint has_server_sent_sdp(Dialog dialog, object party) except -1
@cython.locals(dialog=Dialog)
cpdef bytes rewrite_sdp_origin(DialogTracker tracker, object party, bytes sdp)
@cython.locals(last=_SdpOrigin, origin=_SdpOrigin)
cpdef _put_next_origin(Dialog dialog, object party, object line, bytes sdp_hash, list sent_line)
@cython.locals(following=_SdpOrigin)
cpdef bytes continue_origin_of(bytes previous_sdp, bytes sdp)
@cython.locals(origin=_SdpOrigin, latest=_SdpOrigin)
cpdef bint is_earlier_version(bytes sdp, bytes latest_sdp) except -1
@cython.locals(origin=_SdpOrigin)
cpdef _mark_as_rewritten(Dialog dialog, object party)
cdef _SdpOrigin _last_sdp_origin(Dialog dialog, object party)
cdef _SdpOrigin _initial_sdp_origin(Dialog dialog, object party)
@cython.locals(is_changed=bint, session=MediaSession, sent=PartySdp, origin=_SdpOrigin)
cpdef _put_media_relay_origins(Dialog dialog)
