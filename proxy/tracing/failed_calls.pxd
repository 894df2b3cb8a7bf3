cimport cython

cdef Py_ssize_t _MAX_BYTES_PER_CALL, _MAX_MESSAGES_PER_CALL, _MAX_PENDING_BYTES, _MAX_REMEMBERED_CALLS
cdef long long _MINUTE_MS

@cython.final
cdef class FailedCallRecorder:
    cdef object _send, _find_listener, _pending, _kept
    cdef Py_ssize_t _pending_bytes
    cdef long long _minute
    cdef dict _calls_by_sender
    @cython.locals(messages=list)
    cpdef note(self, bytes call_id, tuple message)
    @cython.locals(messages=list, message=tuple)
    cpdef list pop_messages(self, bytes call_id)
    cpdef bint admit(self, bytes sender, long long wall_ms) except -1
    @cython.locals(rows=list, size=Py_ssize_t, data=bytes)
    cdef _send_messages(self, bytes call_id, list messages)
