"""Fast path that builds a typical forwarded request in a single pass.

Usually only three things change: the topmost Via, Max-Forwards, and the single Route, which is ours
and is removed. `build_forwarded_request_fast` computes the size of the result and copies each piece
directly into it. For any other change it returns None, and the caller uses
`build_forwarded_request`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memchr, memcpy

from proxy.sip.message cimport Message

from proxy.sip import header_ids

cdef int MAX_FORWARDS = header_ids.MAX_FORWARDS
cdef int ROUTE = header_ids.ROUTE
cdef int VIA = header_ids.VIA


cdef struct Edit:
    int start
    int end
    const char *text
    Py_ssize_t size


cdef inline void add_edit(Edit *edits, int *count, int start, int end, const char *text,
                        Py_ssize_t size) noexcept:
    """Insert an edit into the array, keeping it sorted by offset."""
    cdef int i = count[0]
    while i > 0 and edits[i - 1].start > start:
        edits[i] = edits[i - 1]
        i -= 1
    edits[i].start = start
    edits[i].end = end
    edits[i].text = text
    edits[i].size = size
    count[0] += 1


cdef inline char *append_bytes(char *out, const char *text, Py_ssize_t size) noexcept:
    """Copy `size` bytes to `out` and return the position after them."""
    memcpy(out, text, size)
    return out + size


cdef bytes build_forwarded_request_fast(
    Message request, bytes request_uri, bytes via, bytes top_via, int max_forwards,
    int drop_routes, bytes insert, bytes branch
):
    """Build the same request as `build_forwarded_request`, or return None if that must be used."""
    cdef const char *p = PyBytes_AS_STRING(request.data)
    cdef Edit edits[4]
    cdef char digits[3]
    cdef char *out
    cdef int count = 0
    cdef int index = request._first_line_by_header_id[MAX_FORWARDS] - 1
    cdef int i = 0
    cdef int method_size = <int>len(request.method) + 1
    cdef Py_ssize_t size
    cdef bytes result
    if index < 0 or not 0 <= max_forwards <= 255:
        return None
    add_edit(edits, &count, request.via_offsets[14], request.via_offsets[13],
           PyBytes_AS_STRING(top_via), PyBytes_GET_SIZE(top_via))
    if max_forwards >= 100:
        digits[i] = <char>(48 + max_forwards // 100)
        i += 1
    if max_forwards >= 10:
        digits[i] = <char>(48 + max_forwards // 10 % 10)
        i += 1
    digits[i] = <char>(48 + max_forwards % 10)
    add_edit(edits, &count, request.value_start[index], request.value_end[index], digits, i + 1)
    if PyBytes_GET_SIZE(insert):
        index = 0
        while request.header_id[index] == VIA:  # Max-Forwards ends the loop at the latest
            index += 1
        add_edit(edits, &count, request.name_start[index], request.name_start[index],
                 PyBytes_AS_STRING(insert), PyBytes_GET_SIZE(insert))
    if drop_routes:
        index = request._first_line_by_header_id[ROUTE] - 1
        if (
            drop_routes != 1
            or index < 0
            or request._next_line_of_same_header[index]
            or memchr(p + request.value_start[index], c",",
                      request.value_end[index] - request.value_start[index]) != NULL
        ):
            return None
        add_edit(edits, &count, request.name_start[index], request.name_start[index + 1], NULL, 0)
    size = method_size + PyBytes_GET_SIZE(request_uri) + 10 + PyBytes_GET_SIZE(via)
    size += PyBytes_GET_SIZE(branch) + 2
    size += request.body_end - request.first_line_end
    for i in range(count):
        size += edits[i].size - (edits[i].end - edits[i].start)
    result = PyBytes_FromStringAndSize(NULL, size)
    out = append_bytes(PyBytes_AS_STRING(result), p + request.start, method_size)
    out = append_bytes(out, PyBytes_AS_STRING(request_uri), PyBytes_GET_SIZE(request_uri))
    out = append_bytes(out, b" SIP/2.0\r\n", 10)
    out = append_bytes(out, PyBytes_AS_STRING(via), PyBytes_GET_SIZE(via))
    out = append_bytes(out, PyBytes_AS_STRING(branch), PyBytes_GET_SIZE(branch))
    out = append_bytes(out, b"\r\n", 2)
    index = request.first_line_end
    for i in range(count):
        out = append_bytes(out, p + index, edits[i].start - index)
        if edits[i].size:
            out = append_bytes(out, edits[i].text, edits[i].size)
        index = edits[i].end
    append_bytes(out, p + index, request.body_end - index)
    return result
