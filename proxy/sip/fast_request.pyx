"""Fast path that builds a typical forwarded request in a single pass.

Usually only three things change: the topmost Via, Max-Forwards, and the single Route, which is ours
and is removed. `fast_forwarded_request` computes the size of the result and copies each piece
directly into it. For any other change it returns None, and the caller uses
`build_forwarded_request`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.string cimport memchr, memcpy

from proxy.sip.message cimport Message

from proxy.sip import header_ids

cdef int MAX_FORWARDS = header_ids.MAX_FORWARDS
cdef int ROUTE = header_ids.ROUTE


cdef struct Change:
    int start
    int end
    const char *text
    Py_ssize_t size


cdef inline void change(Change *all, int *count, int start, int end, const char *text,
                        Py_ssize_t size) noexcept:
    """Insert an edit into the array, keeping it sorted by offset."""
    cdef int at = count[0]
    while at > 0 and all[at - 1].start > start:
        all[at] = all[at - 1]
        at -= 1
    all[at].start = start
    all[at].end = end
    all[at].text = text
    all[at].size = size
    count[0] += 1


cdef inline char *put(char *room, const char *text, Py_ssize_t size) noexcept:
    """Copy `size` bytes to `room` and return the position after them."""
    memcpy(room, text, size)
    return room + size


cdef bytes fast_forwarded_request(
    Message request, bytes request_uri, bytes via, bytes top_via, int max_forwards,
    int drop_routes, bytes insert, bytes branch
):
    """Build the same request as `build_forwarded_request`, or return None if that must be used."""
    cdef const char *p = PyBytes_AS_STRING(request.data)
    cdef Change changes[3]
    cdef char digits[3]
    cdef char *room
    cdef int count = 0
    cdef int index = request._first_line_by_header_id[MAX_FORWARDS] - 1
    cdef int at = 0
    cdef int verb = <int>len(request.method) + 1
    cdef Py_ssize_t size
    cdef bytes made
    if index < 0 or not 0 <= max_forwards <= 255:
        return None
    change(changes, &count, request.via_offsets[14], request.via_offsets[13],
           PyBytes_AS_STRING(top_via), PyBytes_GET_SIZE(top_via))
    if max_forwards >= 100:
        digits[at] = <char>(48 + max_forwards // 100)
        at += 1
    if max_forwards >= 10:
        digits[at] = <char>(48 + max_forwards // 10 % 10)
        at += 1
    digits[at] = <char>(48 + max_forwards % 10)
    change(changes, &count, request.value_start[index], request.value_end[index], digits, at + 1)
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
        change(changes, &count, request.name_start[index], request.name_start[index + 1], NULL, 0)
    size = verb + PyBytes_GET_SIZE(request_uri) + 10 + PyBytes_GET_SIZE(via)
    size += PyBytes_GET_SIZE(branch) + 2 + PyBytes_GET_SIZE(insert)
    size += request.body_end - request.first_line_end
    for at in range(count):
        size += changes[at].size - (changes[at].end - changes[at].start)
    made = PyBytes_FromStringAndSize(NULL, size)
    room = put(PyBytes_AS_STRING(made), p + request.start, verb)
    room = put(room, PyBytes_AS_STRING(request_uri), PyBytes_GET_SIZE(request_uri))
    room = put(room, b" SIP/2.0\r\n", 10)
    room = put(room, PyBytes_AS_STRING(via), PyBytes_GET_SIZE(via))
    room = put(room, PyBytes_AS_STRING(branch), PyBytes_GET_SIZE(branch))
    room = put(room, b"\r\n", 2)
    room = put(room, PyBytes_AS_STRING(insert), PyBytes_GET_SIZE(insert))
    index = request.first_line_end
    for at in range(count):
        room = put(room, p + index, changes[at].start - index)
        if changes[at].size:
            room = put(room, changes[at].text, changes[at].size)
        index = changes[at].end
    put(room, p + index, request.body_end - index)
    return made
