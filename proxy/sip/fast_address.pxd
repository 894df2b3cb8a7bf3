"""Fast-path check for the port and transport that many phones append to their AoR."""

from libc.string cimport memcmp

from proxy.sip.grammar cimport Bytes


cdef inline bint is_port_transport_suffix(Bytes p, int at, int end) noexcept:
    """Return True if only an optional ":5060" and an optional ";transport=" follow the host."""
    if end - at >= 5 and memcmp(p + at, b":5060", 5) == 0:
        at += 5
    if end - at > 11 and memcmp(p + at, b";transport=", 11) == 0:
        at += 11
        while at < end and c"a" <= p[at] | 32 <= c"z":
            at += 1
    return at == end
