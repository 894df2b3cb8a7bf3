cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memcpy

from proxy.core.signing.signer cimport Signer, matches_hex16, put_digits
from proxy.sip.grammar cimport Bytes, slice_bytes, find_byte, find_text, slice_equals, scan_number
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, uri_with

cdef int MAC_HEX_DIGITS, RECORD_ROUTE, SIP_PORT
cdef bytes ROUTE_SIGNATURE_PARAM

cdef inline char *put_place(char *room, Bytes p, Py_ssize_t size, bint is_read) noexcept:
    """Copy an address, escaping `;` and `=` for a URI parameter, or unescaping if `is_read`."""
    cdef Py_ssize_t i
    cdef unsigned char one
    for i in range(size):
        one = p[i]
        if is_read:
            one = c";" if one == c"~" else c"=" if one == c"+" else one
        else:
            one = c"~" if one == c";" else c"+" if one == c"=" else one
        room[i] = <char>one
    return room + size

cdef inline bytes _format_flow_token(bytes side, bytes reach, unsigned long long mac):
    """Build a flow token from its parameter prefix, address and MAC."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(side)
    cdef Py_ssize_t length = PyBytes_GET_SIZE(reach)
    cdef bytes made = PyBytes_FromStringAndSize(NULL, size + length + 17)
    cdef char *room = PyBytes_AS_STRING(made)
    memcpy(room, PyBytes_AS_STRING(side), size)
    room = put_place(room + size, reach, length, False)
    room[0] = c"~"
    put_digits(<unsigned char *>room + 1, mac)
    return made

cdef inline bytes _unescape_flow_address(bytes tokens, Py_ssize_t start, Py_ssize_t end):
    """Return the unescaped address between two offsets of a flow token."""
    cdef bytes made = PyBytes_FromStringAndSize(NULL, end - start)
    put_place(PyBytes_AS_STRING(made), <Bytes>tokens + start, end - start, True)
    return made

cpdef bytes flow_token(Signer signer, bytes param_prefix, bytes call_id, bytes contact,
    bytes real_address)
@cython.locals(offset=int, start=int, end=int, reach=bytes)
cpdef bytes flow_token_address(
    Signer signer, bytes tokens, bytes param_prefix, bytes call_id, bytes contact
)
@cython.locals(p=Bytes, start=int, end=int, size=int, after=int, port=int, uri=Uri)
cdef unsigned long long _flow_token_mac(
    Signer signer, bytes call_id, bytes contact, bytes real_address
) except? 0
@cython.locals(index=int, start=Py_ssize_t, offset=Py_ssize_t, value=bytes, token=bytes)
cpdef tuple callee_token_edits(
    Signer signer, bytes route, Message response, bytes contact, bytes real_address
)
@cython.locals(hostport=bytes, params=bytes, host=bytes, port=bytes, uri=bytes)
cpdef bytes contact_with_address(bytes contact, bytes real_address)
