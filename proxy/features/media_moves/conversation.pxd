cimport cython
from proxy.dialog.dialog cimport Dialog
from proxy.dialog.view cimport DialogView, Party
from proxy.features.media.session cimport MediaSession

cpdef bytes leading_key(DialogView call)

@cython.final
cdef class Conversation:
    cdef readonly list calls, parties
    cdef list _sessions, _encoded_sessions
    @cython.locals(call=Dialog, session=MediaSession)
    cdef list _list_sessions(self)
    cdef list _list_sessions_from(self, Party party)
    cdef list _list_parties(self)
    cdef list _list_updatable_callees(self)
    @cython.locals(call=Dialog, session=MediaSession)
    cpdef bytes sdp_from(self, Party party)
    @cython.locals(session=MediaSession)
    cpdef bytes sdp_before_move(self, Party party)
    @cython.locals(call=Dialog, session=MediaSession)
    cdef tuple _find_original_session(self, Party party)
    cdef bytes _tag_in(self, Dialog call, Party party)
