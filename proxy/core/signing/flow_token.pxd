cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memcpy

from proxy.core.signing.signer cimport BranchAndRouteSigner, matches_hex16, put_hex16
from proxy.sip.grammar cimport Bytes, slice_bytes, find_byte, find_text, slice_equals, scan_number
from proxy.sip.message cimport Message
from proxy.sip.uri cimport Uri, parse_uri, uri_with

cdef int _MAC_HEX_DIGITS, RECORD_ROUTE, SIP_PORT
cdef bytes ROUTE_SIGNATURE_PARAM

cdef inline char *put_flow_address(char *out, Bytes p, Py_ssize_t size, bint unescape) noexcept:
    """Copy an address, escaping `;` and `=` for a URI parameter, or unescaping if `unescape`."""
    cdef Py_ssize_t i
    cdef unsigned char byte
    for i in range(size):
        byte = p[i]
        if unescape:
            byte = c";" if byte == c"~" else c"=" if byte == c"+" else byte
        else:
            byte = c"~" if byte == c";" else c"+" if byte == c"=" else byte
        out[i] = <char>byte
    return out + size

cdef inline bytes _format_flow_token(
    bytes param_prefix, bytes nat_address, unsigned long long mac
):
    """Build a flow token from its parameter prefix, address and MAC."""
    cdef Py_ssize_t prefix_size = PyBytes_GET_SIZE(param_prefix)
    cdef Py_ssize_t address_size = PyBytes_GET_SIZE(nat_address)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, prefix_size + address_size + 17)
    cdef char *out = PyBytes_AS_STRING(result)
    memcpy(out, PyBytes_AS_STRING(param_prefix), prefix_size)
    out = put_flow_address(out + prefix_size, nat_address, address_size, False)
    out[0] = c"~"
    put_hex16(<unsigned char *>out + 1, mac)
    return result

cdef inline bytes _unescape_flow_address(bytes tokens, Py_ssize_t start, Py_ssize_t end):
    """Return the unescaped address between two offsets of a flow token."""
    cdef bytes result = PyBytes_FromStringAndSize(NULL, end - start)
    put_flow_address(PyBytes_AS_STRING(result), <Bytes>tokens + start, end - start, True)
    return result

cpdef bytes build_flow_token(BranchAndRouteSigner signer, bytes param_prefix, bytes call_id,
    bytes contact, bytes nat_address)
@cython.locals(offset=int, start=int, end=int, nat_address=bytes)
cpdef bytes nat_address_from_flow_tokens(
    BranchAndRouteSigner signer, bytes tokens, bytes param_prefix, bytes call_id, bytes contact
)
@cython.locals(p=Bytes, start=int, end=int, size=int, params_start=int, port=int, uri=Uri)
cdef unsigned long long _flow_token_mac(
    BranchAndRouteSigner signer, bytes call_id, bytes contact, bytes nat_address
) except? 0
@cython.locals(index=int, start=Py_ssize_t, offset=Py_ssize_t, value=bytes, token=bytes)
cpdef tuple build_edits_to_add_callee_flow_token(
    BranchAndRouteSigner signer, bytes own_record_route_prefix, Message response, bytes contact,
    bytes nat_address
)
@cython.locals(hostport=bytes, params=bytes, host=bytes, port=bytes, uri=bytes)
cpdef bytes rewrite_contact_with_nat_address(bytes contact_uri, bytes nat_address)
