cimport cython
from proxy.dialog.dialog cimport Dialog
from proxy.features.media.profiles cimport default_profile, profile_of_sdp
from proxy.features.media.session cimport MediaSession
from proxy.sip.address cimport Address

cdef int UDP

@cython.locals(session_id=bytes, key=bytes)
cpdef bytes call_id_at_media_relay(Dialog dialog, str session_number)
@cython.locals(key=bytes, start=Py_ssize_t)
cpdef bytes dialog_caller_tag(Dialog dialog)
@cython.locals(p="const unsigned char *")
cdef Py_ssize_t _find_separator(bytes key, Py_ssize_t offset) except -1

@cython.final
cdef class RelayLeg:
    cdef readonly bytes tag, sender_tag
    cdef readonly Address address
    cdef readonly object link
    cdef bytes via_branch
    cdef int rejected_offer_count
    cpdef object media_profile(self, Dialog dialog, MediaSession session, bytes sdp)
    @cython.locals(command=dict)
    cpdef dict build_command(self, Dialog dialog, MediaSession session, bytes sdp, bint is_answer)
    cpdef bytes finish_sdp(self, MediaSession session, bytes sdp, bint is_answer)
    cdef _add_offer_options(self, dict command, MediaSession session, bint to_caller)
