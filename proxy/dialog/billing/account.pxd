cimport cython

from proxy.dialog.encoding.fields cimport read_optional_field_value
from proxy.dialog.encoding.header cimport has_flag
from proxy.dialog.encoding.record cimport read_dialog_string
from proxy.sip.grammar cimport find_byte

cdef int FLAG_CALLER_AUTHENTICATED, FROM_URI_INDEX, MAX_BYTES_PER_TEXT_FIELD

@cython.locals(account=bytes)
cpdef bytes read_caller_account(bytes encoded_dialog)
@cython.locals(p="const unsigned char *", offset=Py_ssize_t)
cpdef bytes extract_user_at_host(bytes uri)
@cython.locals(host_end=Py_ssize_t, port_start=Py_ssize_t)
cdef Py_ssize_t _find_end_of_user_at_host(
    const unsigned char *data, Py_ssize_t offset, Py_ssize_t end
) noexcept
