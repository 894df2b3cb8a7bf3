cimport cython

from proxy.dialog.record cimport read_dialog_string
from proxy.shm.event_ring cimport EventRing, bucket_for_name_slice
from proxy.shm.packed cimport (
    zeroed_buffer,
    frozen_copy,
    get_u16,
    get_u64,
    put_u16,
    put_u32,
    put_u64,
)
from proxy.sip.draft cimport put_bytes

cdef int AT_ANSWERED, AT_CREATED, AT_ENDED, AT_LENGTHS, FROM_URI, EXTENSIONS, SOURCE, TO_URI
cdef bytes NOTHING
cdef int AT_SIZES, BRACKET, CALL, COLON, EVENT_HEADER_BYTES, MAX_EVENT_TEXT_BYTES, QUESTION_MARK
cdef int SEMICOLON
cdef int SUCCESS
cdef unsigned long long MAX_DURATION_MS

@cython.locals(p="const unsigned char *", q="unsigned char *", made=bytearray, caller=bytes,
               callee=bytes, source=bytes, body=bytes, answered="unsigned long long",
               newest="unsigned long long", talked="unsigned long long", call="unsigned int",
               callers="unsigned int", callees="unsigned int", who=Py_ssize_t, other=Py_ssize_t,
               who_size=Py_ssize_t, other_size=Py_ssize_t, source_size=Py_ssize_t,
               call_size=Py_ssize_t)
cpdef bytes add_answered_call_to_history(
    EventRing ring, bytes key, bytes payload, unsigned int node
)
cdef unsigned int _bucket_of_host(const unsigned char *p, Py_ssize_t end) noexcept
cdef Py_ssize_t _index_of(const unsigned char *p, Py_ssize_t at, Py_ssize_t end, int byte) noexcept
cdef Py_ssize_t _address_at(const unsigned char *p, Py_ssize_t end) noexcept
@cython.locals(stop=Py_ssize_t, port=Py_ssize_t)
cdef Py_ssize_t _end_of_address(const unsigned char *p, Py_ssize_t at, Py_ssize_t end) noexcept
cdef Py_ssize_t _clamp_text_length(Py_ssize_t size) noexcept
@cython.locals(at=Py_ssize_t)
cpdef bytes user_at_host(bytes uri)
